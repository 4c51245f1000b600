//! Checks the state of a node after its agent has restarted. The cluster has one node, with one parent VM and one named
//! snapshot of it. Every listed object must be usable, no usable object may be lost, nothing may be left over, and the
//! parent must run.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::Context as _;
use qemu::record::VmRecord;
use serde_json::Value;

use crate::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

/// Processor time of a guest that proves that the guest runs, in nanoseconds.
const CONTINUES: u64 = 5_000_000;

/// File names on a node, by folder.
type Files = BTreeMap<&'static str, BTreeSet<String>>;

/// The initial state of a node. The node must return to this state once everything created later has been deleted.
#[derive(Debug)]
pub struct Ground {
    parent: String,
    kept: String,
    /// Files of the kept snapshot.
    files: Files,
    /// Entries of the data directory and of its folder `run`. Their names do not change.
    fixed: BTreeSet<String>,
}

impl Ground {
    /// Records the current state. The node must have only the VM `parent` and its snapshot `kept`, which was just
    /// created.
    pub fn of(cluster: &Cluster, parent: &str, kept: &str) -> anyhow::Result<Self> {
        let mut ground = Self {
            parent: parent.to_owned(),
            kept: kept.to_owned(),
            files: Files::new(),
            fixed: BTreeSet::new(),
        };
        let data = &cluster.node(1).data;
        let record = record(cluster, &cluster.vm(1, parent)?)?;
        // The snapshot's disk consists of at least the layers below the VM's newest layer.
        let below: BTreeSet<String> = record.layers[1..]
            .iter()
            .map(|layer| format!("{}.qcow2", layer.0))
            .collect();
        // Directly after a capture, the VM builds on the snapshot's memory.
        let memory = record.builds_on().context("the VM was not captured")?;
        ground.files = Files::from([
            (
                "bases",
                memory.files().iter().map(|file| file.0.clone()).collect(),
            ),
            ("streams", names(&data.join("streams"))?),
            ("layers", below),
        ]);
        ground.fixed = fixed(data)?;
        Ok(ground)
    }

    /// Deletes all objects except the parent and the kept snapshot. Waits until none of their files and processes is
    /// left.
    pub fn undo(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let node = cluster.node(1);
        for vm in items(cluster, "vm")? {
            let name = vm["name"].as_str().context("no name")?;
            if name != self.parent {
                node.fp(&["vm", "rm", "--force", name])?.success()?;
            }
        }
        node.fp(&["snapshot", "warm", &self.kept, "-n", "0"])?
            .success()?;
        for snapshot in items(cluster, "snapshot")? {
            let id = snapshot["id"].as_str().context("no id")?;
            if !self.is_kept(&snapshot) {
                let answer = node.fp(&["snapshot", "rm", id])?;
                // A snapshot without a name is deleted with its last fork, so it may be gone already.
                let gone = items(cluster, "snapshot")?
                    .iter()
                    .all(|one| one["id"] != id);
                anyhow::ensure!(answer.code == 0 || gone, "{}", answer.err);
            }
        }
        let mut difference = String::new();
        let same = wait_for("all deleted objects to be cleaned up", TIMEOUT, || {
            difference = self.difference(cluster)?;
            Ok(difference.is_empty().then_some(()))
        });
        same.with_context(|| difference)
    }

    fn is_kept(&self, snapshot: &Value) -> bool {
        Some(&*self.kept)
            == snapshot["name"]
                .as_str()
                .map(|name| format!("@{name}"))
                .as_deref()
    }

    /// Describes the differences between the node's files and processes and those that the parent and the kept snapshot
    /// need. Empty if there are none.
    fn difference(&self, cluster: &Cluster) -> anyhow::Result<String> {
        let data = &cluster.node(1).data;
        let vm = cluster.vm(1, &self.parent)?;
        let record = record(cluster, &vm)?;
        let mut wanted = self.files.clone();
        let mut add = |folder: &'static str, name: String| {
            wanted.entry(folder).or_default().insert(name);
        };
        for map in record.memory_maps() {
            map.files()
                .iter()
                .for_each(|file| add("bases", file.0.clone()));
        }
        for layer in record.layer_files() {
            add("layers", format!("{}.qcow2", layer.0));
        }
        add("layers", format!("{}.qcow2", text(&vm, "id")?));
        add("vms", text(&vm, "id")?);
        let mut problems = Vec::new();
        for (folder, wanted) in wanted {
            let there = names(&data.join(folder))?;
            let surplus: Vec<_> = there.difference(&wanted).collect();
            if !surplus.is_empty() {
                problems.push(format!("left over in {folder}: {surplus:?}"));
            }
            // The VM's first layer has the VM's id as its name. It is deleted when it is merged into another layer.
            let own = format!("{}.qcow2", text(&vm, "id")?);
            let missing: Vec<_> = wanted
                .difference(&there)
                .filter(|name| **name != own)
                .collect();
            if !missing.is_empty() {
                problems.push(format!("missing in {folder}: {missing:?}"));
            }
        }
        let surplus: Vec<_> = fixed(data)?.difference(&self.fixed).cloned().collect();
        if !surplus.is_empty() {
            problems.push(format!("left over: {surplus:?}"));
        }
        let processes = cluster.processes()?;
        if processes
            .iter()
            .map(|pid| u64::from(*pid))
            .ne(vm["pid"].as_u64())
        {
            problems.push(format!(
                "there are the processes {processes:?}, but the parent has the process {}",
                vm["pid"]
            ));
        }
        Ok(problems.join("; "))
    }
}

/// Objects whose creation was acknowledged, and which must not be lost: VMs with their process ids, and named
/// snapshots.
#[derive(Debug, Default)]
pub struct Acknowledged {
    vms: BTreeMap<String, u64>,
    snapshots: BTreeSet<String>,
}

impl Acknowledged {
    /// Returns all objects that are listed now.
    pub fn now(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut all = Self::default();
        for vm in items(cluster, "vm")? {
            let pid = vm["pid"].as_u64().context("no pid")?;
            all.vms.insert(text(&vm, "name")?, pid);
        }
        for snapshot in items(cluster, "snapshot")? {
            // A snapshot without a name is deleted with its last fork.
            let name = text(&snapshot, "name")?;
            if !name.is_empty() {
                all.snapshots.insert(name);
            }
        }
        Ok(all)
    }

    /// Stops expecting a VM, because it is being deleted.
    pub fn forget_vm(&mut self, name: &str) {
        self.vms.remove(name);
    }

    /// Stops expecting a snapshot, because it is being deleted.
    pub fn forget_snapshot(&mut self, name: &str) {
        self.snapshots.remove(name);
    }

    /// Expects a snapshot from now on, because its creation was acknowledged.
    pub fn note_snapshot(&mut self, name: &str) {
        self.snapshots.insert(name.to_owned());
    }

    /// Fails if an expected object is missing, or if a VM has another process than before.
    pub fn is_there(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let now = Self::now(cluster)?;
        for (name, pid) in &self.vms {
            let found = now.vms.get(name);
            anyhow::ensure!(
                found == Some(pid),
                "VM {name} had the process {pid}, and has {found:?} now"
            );
        }
        let lost: Vec<_> = self.snapshots.difference(&now.snapshots).collect();
        anyhow::ensure!(lost.is_empty(), "snapshots are lost: {lost:?}");
        Ok(())
    }
}

/// Waits until a VM runs.
pub fn continues(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let mut last = Value::Null;
    let mut before = None;
    let on = wait_for(&format!("{vm} to run"), TIMEOUT, || {
        last = cluster.vm(1, vm)?;
        let pid = last["pid"].as_u64().context("no pid")?;
        // The process id is missing until the agent has found the process again.
        if last["state"] != "running" || pid == 0 {
            return Ok(None);
        }
        let now = guest_time(pid)?;
        let (begun, first) = *before.get_or_insert((pid, now));
        Ok((begun == pid && now >= first + CONTINUES).then_some(()))
    });
    on.with_context(|| format!("last known state of the VM: {last}"))
}

/// Waits until no operation is open and the state of every VM is known, with no start pending or under way.
pub fn settled(cluster: &Cluster) -> anyhow::Result<()> {
    let mut open = Vec::new();
    let settled = wait_for("all operations and VM starts to end", TIMEOUT, || {
        let of = |kind, still: &[&str]| -> anyhow::Result<Vec<Value>> {
            let all = items(cluster, kind)?;
            let still = |one: &Value| still.iter().any(|state| one["state"] == **state);
            Ok(all.into_iter().filter(still).collect())
        };
        open = of("op", &["open"])?;
        open.extend(of("vm", &["unknown", "pending", "starting"])?);
        Ok(open.is_empty().then_some(()))
    });
    settled.with_context(|| format!("{open:?}"))
}

/// Checks that every listed object is usable: every VM is running or paused, running VMs make progress, and every
/// snapshot can be forked.
pub fn usable(cluster: &Cluster) -> anyhow::Result<()> {
    listed_well(cluster)?;
    let node = cluster.node(1);
    for snapshot in items(cluster, "snapshot")? {
        let id = text(&snapshot, "id")?;
        node.fp(&["fork", &format!("@{id}"), "--paused", "--name", "probe"])?
            .success()
            .with_context(|| format!("a fork of {snapshot}"))?;
        node.fp(&["vm", "rm", "--force", "probe"])?.success()?;
    }
    for vm in items(cluster, "vm")? {
        if vm["state"] == "running" {
            continues(cluster, &text(&vm, "name")?)?;
        }
    }
    Ok(())
}

/// Checks the states of all listed objects without starting anything: every VM is running or paused and has a process,
/// and every snapshot is ready.
pub fn listed_well(cluster: &Cluster) -> anyhow::Result<()> {
    for vm in items(cluster, "vm")? {
        let well = vm["state"] == "running" || vm["state"] == "paused";
        anyhow::ensure!(well && vm["pid"] != 0, "this VM cannot be used: {vm}");
    }
    for snapshot in items(cluster, "snapshot")? {
        anyhow::ensure!(
            snapshot["state"] == "ready",
            "this snapshot cannot be used: {snapshot}"
        );
    }
    Ok(())
}

/// Returns the processor time of all threads of a QEMU process except the first, in nanoseconds. These threads include
/// the virtual processors, which sleep while the guest is paused. The first thread may work even then.
fn guest_time(pid: u64) -> anyhow::Result<u64> {
    let mut time = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?;
        // A thread may end during the loop.
        let Ok(stat) = fs::read_to_string(task.path().join("schedstat")) else {
            continue;
        };
        if task.file_name().to_str() != Some(&pid.to_string()) {
            let spent = stat.split(' ').next().context("an empty schedstat")?;
            time += spent.parse::<u64>()?;
        }
    }
    Ok(time)
}

/// Reads a VM's record from its node's data directory.
pub fn record(cluster: &Cluster, vm: &Value) -> anyhow::Result<VmRecord> {
    let data = cluster.data_of(&vm["node"])?;
    let path = data.join("vms").join(text(vm, "id")?).join("vm.json");
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// Returns the objects that `fpagent KIND ls` lists on the first node.
pub fn items(cluster: &Cluster, kind: &str) -> anyhow::Result<Vec<Value>> {
    let list = cluster.node(1).json(&[kind, "ls"])?;
    Ok(list["items"].as_array().context("no items")?.clone())
}

fn text(value: &Value, key: &str) -> anyhow::Result<String> {
    Ok(value[key]
        .as_str()
        .with_context(|| format!("no {key}"))?
        .to_owned())
}

fn names(folder: &Path) -> anyhow::Result<BTreeSet<String>> {
    fs::read_dir(folder)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Lists the entries of a data directory and of its folder `run`.
fn fixed(data: &Path) -> anyhow::Result<BTreeSet<String>> {
    let mut all = names(data)?;
    // The agent first writes this file at a time of its own choice.
    all.remove("used.json");
    all.extend(
        names(&data.join("run"))?
            .into_iter()
            .map(|name| format!("run/{name}")),
    );
    Ok(all)
}

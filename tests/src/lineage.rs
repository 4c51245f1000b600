//! Forks VMs that write records, and compares the records of parents and children.

use anyhow::Context as _;
use os::privileges::Privilege;
use serde_json::Value;
use test_guest::{history::common_prefix, record::Record};

use crate::{cluster::Cluster, pulse};

/// Stops VMs and returns their records. Reads a VM's memory while the VM is paused, and its disk after its process has
/// ended. Fails if the two differ by more than one record. Without `CAP_SYS_PTRACE`, as in a container, reads only the disk.
pub fn histories(cluster: &Cluster, names: &[String]) -> anyhow::Result<Vec<Vec<Record>>> {
    let mut all = Vec::new();
    for name in names {
        cluster.node(1).fp(&["vm", "pause", name])?.success()?;
        let vm = cluster.vm(2.min(cluster.agents.len()), name)?;
        assert_eq!(vm["state"], "paused");
        let memory = Privilege::SysPtrace
            .is_held()
            .then(|| pulse::in_memory(&vm))
            .transpose()?;
        cluster
            .node(1)
            .fp(&["vm", "stop", "--force", name])?
            .success()?;
        let disk = pulse::on_disk(cluster.data_of(&vm["node"])?, &vm)?;
        let Some(memory) = memory else {
            all.push(disk);
            continue;
        };

        let run = disk[0].run;
        let memory = memory
            .into_iter()
            .find(|records| records[0].run == run)
            .context("the records of the last boot are not in memory")?;
        // The guest writes a record to memory first, so the disk may lack the last record.
        let (m, d) = (memory.len(), disk.len());
        assert!(
            d == m || d + 1 == m,
            "{name}: {m} records in memory, {d} on the disk"
        );
        assert_eq!(
            common_prefix(&memory, &disk),
            d,
            "{name}: memory and disk differ"
        );
        all.push(memory);
    }
    Ok(all)
}

/// Checks each pair of VMs: both have the same records up to a fork, and different records after it.
pub fn share_then_differ(histories: &[Vec<Record>]) {
    for (i, a) in histories.iter().enumerate() {
        for b in &histories[i + 1..] {
            let shared = common_prefix(a, b);
            assert!(shared > 0, "two VMs of one lineage have no common records");
            assert!(
                shared < a.len() && shared < b.len(),
                "a VM wrote no records after the fork: {} and {} records, {shared} in common",
                a.len(),
                b.len()
            );
        }
    }
}

/// Starts a cluster of three nodes with the VM `parent` on the first. Its guest writes records. `words` are added to
/// the kernel's command line and may make the guest do more.
pub fn with_parent(words: &str) -> anyhow::Result<Cluster> {
    add_parent(Cluster::start(3)?.with_single_copies()?, words)
}

/// Does the same as [`with_parent`], in a cluster of three that runs already.
pub fn add_parent(cluster: Cluster, words: &str) -> anyhow::Result<Cluster> {
    cluster.import("tiny", &format!("fp.pulse {words}"))?;
    create_parent(cluster, "tiny")
}

/// Does the same as [`with_parent`], with the minimal guest.
pub fn with_minimal_parent() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import_minimal("fp.pulse")?;
    create_parent(cluster, "minimal")
}

fn create_parent(cluster: Cluster, image: &str) -> anyhow::Result<Cluster> {
    let create = [
        "vm", "create", "parent", "--image", image, "--node", "node1", "--wait",
    ];
    cluster.node(2).fp(&create)?.success()?;
    cluster.wait_pulses("parent", 3)?;
    Ok(cluster)
}

/// Runs `fpagent fork` and checks that every child runs.
pub fn fork(cluster: &Cluster, through: usize, args: &[&str]) -> anyhow::Result<Value> {
    let fork = cluster.node(through).json(&[&["fork"], args].concat())?;
    for child in fork["children"].as_array().context("no children")? {
        assert_eq!(
            (&child["state"], &child["error"]),
            (&"running".into(), &"".into()),
            "{child}"
        );
    }
    Ok(fork)
}

/// Returns the names of a fork's children.
pub fn names(fork: &Value) -> Vec<String> {
    let children = fork["children"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    children
        .iter()
        .filter_map(|child| Some(child["name"].as_str()?.to_owned()))
        .collect()
}

/// Lists all files that the nodes store for VMs, snapshots and images.
pub fn files(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for agent in &cluster.agents {
        for folder in ["images", "bases", "layers", "streams", "vms"] {
            for entry in std::fs::read_dir(agent.data.join(folder))? {
                found.push(entry?.path().display().to_string());
            }
        }
    }
    Ok(found)
}

//! What must hold after every step, and what must hold once the faults have ended. The models of guests check more: see
//! `Processes::run` and `Machine`.

use std::{collections::BTreeMap, fs, io::IoSlice, path::Path, sync::Arc, time::Duration};

use domain::{
    NodeId, OperationState, Phase, Power, Published, Safety, Snapshot, SnapshotId, State, VmId,
};
use qemu::{checksum, layout::Layout, record::VmRecord};
use sha2::{Digest as _, Sha256};
use storage::{blobs::hex, files::FileSet, names::stream_name, snapshots::files_of};

use crate::{
    host::{Host, Hosts},
    model::{
        disk::FILE_FOLDERS,
        processes::{Process, Processes},
    },
    runtime::{time, trace},
};

pub fn check_state(state: &State) {
    if let Err(violation) = domain::check(state) {
        trace::violate(violation);
    }
}

/// When each snapshot has appeared in the state.
#[derive(Default)]
pub struct Births(BTreeMap<SnapshotId, Duration>);

/// Only the loss of a host destroys a synced file. Only a power failure destroys others, if they exist by then.
pub fn check_losses(before: &State, state: &State, hosts: &Hosts, births: &mut Births) {
    for (id, then, now) in state.snapshots.differences(&before.snapshots) {
        let born = *births.0.entry(*id).or_insert_with(time::now);
        let Some((then, now)) = then.zip(now) else {
            continue;
        };
        let Some(content) = &then.content else {
            continue;
        };

        let has_lost_power = |node: &NodeId| hosts[node].power_failure >= Some(born);
        let is_doomed = then.nodes.iter().any(|node| hosts[node].is_doomed);
        let is_excused =
            is_doomed || content.safety == Safety::Memory && then.nodes.iter().any(has_lost_power);
        if now.is_lost() && !then.is_lost() && !is_excused {
            trace::violate(format!("snapshot {id} is lost: {}", now.lost));
        }
    }
}

/// The first state that any node has had at each index of the log.
#[derive(Default)]
pub struct Replicas(BTreeMap<u64, (NodeId, Arc<State>)>);

impl Replicas {
    pub fn compare(&mut self, node: NodeId, published: &Published) {
        let Published { index, view } = published;
        let (first, state) = self.0.entry(*index).or_insert((node, Arc::clone(view)));
        if state != view {
            trace::violate(format!(
                "node{first} and node{node} have different states at entry {index}"
            ));
        }
    }
}

pub fn check_places(state: &State, processes: &Processes) {
    processes.for_each(|_, process| {
        if process.executes() {
            check_place(state, process);
        }
    });
}

pub fn check_files(state: &State, hosts: &Hosts, processes: &Processes, births: &Births) {
    processes.for_each(|_, process| {
        let is_wanted = id_of(process).is_some_and(|id| state.vms.contains_key(&id));
        if process.executes() && is_wanted {
            check_files_of_process(hosts[&process.host].disk.root(), process);
        }
    });
    for snapshot in state.snapshots.values() {
        check_holders(state, snapshot, hosts, births);
    }
    for host in hosts.values().filter(|host| host.power_failure.is_some()) {
        check_images(host);
    }
}

/// Nothing verifies an image after a reboot, so a file that is named by a hash must have that content.
fn check_images(host: &Host) {
    for name in host.disk.list("images").unwrap_or_default() {
        let content = fs::read(host.disk.root().join("images").join(&name)).unwrap_or_default();
        let hash = hex(&Sha256::digest(content));
        if name.len() == hash.len() && name != hash {
            trace::violate(format!(
                "the image file {name} is damaged on node{}",
                host.id
            ));
        }
    }
}

fn id_of(process: &Process) -> Option<VmId> {
    process.name.0.parse().ok()
}

/// A VM runs only on the node that the state names.
fn check_place(state: &State, process: &Process) {
    if let Some(vm) = id_of(process).and_then(|id| state.vms.get(&id))
        && vm.node != process.host
    {
        let Process { name, host, .. } = process;
        let home = vm.node;
        trace::violate(format!("{name} of node{home} runs on node{host}"));
    }
}

/// A running guest keeps the pages that it maps, and the files that its next capture will name.
fn check_files_of_process(data: &Path, process: &Process) {
    let name = &process.name;
    if let Some(Err(problem)) = process.guest.as_ref().map(|guest| guest.check_memory()) {
        trace::violate(format!("the memory of {name} was damaged: {problem}"));
    }

    let layout = Layout::at(data);
    let Ok(Some(record)) = VmRecord::load(&layout.vm(name)) else {
        return trace::violate(format!("{name} runs without a record"));
    };
    let mut files = FileSet::default();
    files.add_record(&record);
    let bases = files.bases.iter().map(|base| layout.bases().join(base));
    let layers = record.layers.iter().map(|layer| layout.layer(layer));
    if let Some(missing) = bases.chain(layers).find(|file| !file.exists()) {
        trace::violate(format!("{name} has lost {}", missing.display()));
    }
}

/// A node that the state lists as a holder has the files of a snapshot that is on disk.
fn check_holders(state: &State, snapshot: &Snapshot, hosts: &Hosts, births: &Births) {
    let Some(content) = &snapshot.content else {
        return;
    };
    if content.safety == Safety::Memory {
        return;
    }

    let id = snapshot.id;
    let born = births.0.get(&id).copied().unwrap_or_default();
    let capturer = state
        .operations
        .get(&snapshot.operation)
        .map(|capture| capture.node);
    for holder in &snapshot.nodes {
        let host = &hosts[holder];
        // Another node may have synced the snapshot before the one that captured it. That one verifies it after a reboot.
        let lost_power_before_sync = host.power_failure >= Some(born) && !host.synced.contains(&id);
        if lost_power_before_sync && capturer == Some(*holder) && snapshot.nodes.len() > 1 {
            continue;
        }

        let layout = Layout::at(host.disk.root());
        let mut paths = files_of(content).map(|file| file.path(&layout));
        if let Some(missing) = paths.find(|path| !path.exists()) {
            return trace::violate(format!("snapshot {id} has lost {}", missing.display()));
        }

        // After a reboot, a node verifies its files before it uses them.
        if host.power_failure.is_some() {
            continue;
        }
        let stream = fs::read(layout.stream(&stream_name(content.stream))).unwrap_or_default();
        if checksum::of_parts(&[IoSlice::new(&stream)]) != content.stream_checksum {
            trace::violate(format!("snapshot {id} has another stream on node{holder}"));
        }
    }
}

/// Describes something that a cluster without clients and faults still has to do. `None` once it is at rest.
pub fn unfinished_work(state: &State, processes: &Processes) -> Option<String> {
    let mut operations = state.operations.values();
    if let Some(open) = operations.find(|operation| operation.state == OperationState::Open) {
        return Some(format!("an operation is open: {open:?}"));
    }
    if let Some((object, tombstone)) = state.tombstones.iter().next() {
        return Some(format!("{object:?} is not collected: {tombstone:?}"));
    }

    let mut running = BTreeMap::<VmId, NodeId>::new();
    processes.for_each(|_, process| {
        if process.executes() {
            running.extend(id_of(process).map(|id| (id, process.host)));
        }
    });
    if let Some((id, host)) = running.iter().find(|(id, _)| !state.vms.contains_key(id)) {
        return Some(format!("{id} runs on node{host}, but is not in the state"));
    }

    state.vms.values().find_map(|vm| {
        let runs = running.contains_key(&vm.id);
        let is_settled = match (vm.phase, vm.power) {
            (Phase::Running, Power::Running) => runs,
            (Phase::Paused, Power::Paused)
            | (Phase::Suspended, Power::Suspended)
            | (Phase::Stopped | Phase::Failed, _) => !runs,
            // Its restart policy keeps trying.
            (Phase::Restarting, _) => state
                .images
                .get(&vm.spec.image)
                .is_some_and(|image| image.is_lost()),
            _ => false,
        };
        (!is_settled).then(|| format!("a VM whose guest runs ({runs}) is not settled: {vm:?}"))
    })
}

/// Describes something that is left after all VMs and snapshots were deleted. `None` if nothing is.
pub fn leftover(hosts: &Hosts, processes: &Processes) -> anyhow::Result<Option<String>> {
    let mut left = None;
    processes.for_each(|pid, process| {
        let Process { name, host, .. } = process;
        left = Some(format!("process {pid} of {name} is left on node{host}"));
    });

    for host in hosts.values().filter(|host| !host.is_gone) {
        for folder in FILE_FOLDERS.into_iter().chain(["vms"]) {
            if let Some(name) = host.disk.list(folder)?.first() {
                left.get_or_insert(format!("{folder}/{name} is left on node{}", host.id));
            }
        }
    }
    Ok(left)
}

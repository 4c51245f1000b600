//! What must hold after every step, and what must hold once the faults have ended. The models of guests check more: see
//! `Processes::run` and `Machine`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::IoSlice,
    path::Path,
    sync::Arc,
    time::Duration,
};

use domain::{
    Life, NodeId, OperationState, Phase, Power, Published, SecondCopies, Snapshot, State, Vm, VmId,
};
use qemu::{checksum, layout::Layout, record::VmRecord};
use sha2::{Digest as _, Sha256};
use storage::{
    blobs::hex,
    files::FileSet,
    names::{layer_name, stream_name},
    snapshots::files_of,
};

use crate::{
    coverage::Mark,
    host::{Host, Hosts},
    model::{
        disk::FILE_FOLDERS,
        guest,
        processes::{Process, Processes},
    },
    runtime::{time, trace},
};

/// How long a node may take to see its removal, and to halt its guests. They must not run twice meanwhile.
const HALT_TIME: Duration = Duration::from_secs(1);

pub fn check_state(state: &State) {
    if let Err(violation) = domain::check(state) {
        trace::violate(violation);
    }
}

/// Each copy that the state counts as durable survives a power failure, by the model of its disk.
pub fn check_durability(snapshot: &Snapshot, hosts: &Hosts) {
    let Some(content) = &snapshot.content else {
        return;
    };
    let id = snapshot.id;
    let layers = Vec::from_iter(content.layers.iter().copied().map(layer_name));
    for node in snapshot.durable_nodes() {
        Mark::DurableCopy.count();
        let layout = Layout::at(hosts[&node].disk.root());
        if let Err(problem) = guest::check_durable(&layout, &stream_name(content.stream), &layers) {
            trace::violate(format!(
                "snapshot {id} is not durable on node{node}: {problem}"
            ));
        }
    }

    let durable = snapshot.durable_nodes().count();
    if snapshot.copies_on_disk() as usize > durable || snapshot.is_replicated() && durable < 2 {
        trace::violate(format!(
            "snapshot {id} counts more than its {durable} durable copies"
        ));
    }
}

/// The first state that any node has had at each index of the log.
#[derive(Default)]
pub struct Replicas(BTreeMap<u64, (NodeId, Arc<State>)>);

impl Replicas {
    pub fn compare(&mut self, node: NodeId, published: &Published) {
        let Published { index, view } = published;
        let (first, state) = self.0.entry(*index).or_insert((node, Arc::clone(view)));
        Mark::Replica.count_if(*first != node);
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

pub fn check_files(state: &State, hosts: &Hosts, processes: &Processes) {
    processes.for_each(|_, process| {
        let is_wanted = id_of(process).is_some_and(|id| state.vms.contains_key(&id));
        if process.executes() && is_wanted {
            check_files_of_process(hosts[&process.host].disk.root(), process);
        }
    });
    for snapshot in state.snapshots.values() {
        check_holders(snapshot, hosts);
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
    let removal = state.removed.get(&process.host);
    if removal.is_some_and(|removal| {
        time::wall_clock() < Duration::from_millis(removal.removed_at) + HALT_TIME
    }) {
        return;
    }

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
fn check_holders(snapshot: &Snapshot, hosts: &Hosts) {
    let Some(content) = &snapshot.content else {
        return;
    };

    let id = snapshot.id;
    for holder in snapshot.durable_nodes() {
        let layout = Layout::at(hosts[&holder].disk.root());
        let mut paths = files_of(content).map(|file| file.path(&layout));
        if let Some(missing) = paths.find(|path| !path.exists()) {
            return trace::violate(format!("snapshot {id} has lost {}", missing.display()));
        }

        let stream = fs::read(layout.stream(&stream_name(content.stream))).unwrap_or_default();
        if checksum::of_parts(&[IoSlice::new(&stream)]) != content.stream_checksum {
            trace::violate(format!("snapshot {id} has another stream on node{holder}"));
        }
    }
}

/// True for a snapshot that a user would miss: one with a name, or the state of a suspended VM.
fn is_saved_work(state: &State, snapshot: &Snapshot) -> bool {
    let is_suspension = state.vms.get(&snapshot.vm.vm).is_some_and(|vm| {
        vm.power == Power::Suspended && vm.source.snapshot() == Some(snapshot.id)
    });
    is_suspension || snapshot.name.is_some() && !snapshot.is_build_cache()
}

/// How many nodes must have a snapshot, by the manual. 0 if nothing was promised.
pub fn promised_copies(state: &State, snapshot: &Snapshot) -> usize {
    let wants_second = state.second_copies == SecondCopies::All && is_saved_work(state, snapshot);
    match snapshot.replicas {
        0 if wants_second && !snapshot.is_in_bucket => 2,
        1 if snapshot.is_in_bucket => 0,
        replicas => replicas as usize,
    }
}

/// Describes a sync or a copy that a snapshot was promised, and lacks.
fn missing_copy(state: &State, snapshot: &Snapshot) -> Option<String> {
    let image = state.images.get(&snapshot.spec.image)?;
    if snapshot.content.is_none() || snapshot.is_lost() || image.is_lost() {
        return None;
    }

    let possible = state
        .nodes
        .values()
        .filter(|node| node.drain.is_none())
        .count();
    let expected = promised_copies(state, snapshot)
        .min(possible)
        .max(snapshot.nodes.len());
    let lacks_copy = snapshot.durable_nodes().count() < expected;
    let lacks_upload =
        is_saved_work(state, snapshot) && state.bucket.is_some() && !snapshot.is_in_bucket;
    if !lacks_copy && !lacks_upload {
        return None;
    }

    let Snapshot {
        id, nodes, copies, ..
    } = snapshot;
    Some(format!(
        "snapshot {id} lacks a sync, a copy or its upload: it is on {nodes:?}, and meant for {copies:?}"
    ))
}

/// True if a VM should have been deleted by now.
fn is_overdue(state: &State, vm: &Vm) -> bool {
    let end = match vm.life {
        Life::Unbounded => u64::MAX,
        Life::Until(end) => end,
        Life::Leased(lease) => state.leases.get(&lease).map_or(0, |lease| lease.expires_at),
    };
    u128::from(end) < time::wall_clock().as_millis() && !state.review.kept_vms.contains(&vm.id)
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

    if let Some(missing) = state
        .snapshots
        .values()
        .find_map(|one| missing_copy(state, one))
    {
        return Some(missing);
    }
    if let Some(vm) = state.vms.values().find(|vm| is_overdue(state, vm)) {
        return Some(format!("{} has outlived its lifetime", vm.id));
    }

    let mut running = BTreeMap::<VmId, NodeId>::new();
    let mut with_process = BTreeSet::new();
    processes.for_each(|_, process| {
        with_process.extend(id_of(process));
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
            (Phase::Paused, Power::Paused) => !runs,
            (Phase::Suspended, Power::Suspended) | (Phase::Stopped | Phase::Failed, _) => {
                !with_process.contains(&vm.id)
            }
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

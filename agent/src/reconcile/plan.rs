//! Plans what a node must do to reach the desired state. Pure: takes the replicated state and the observations, and
//! returns actions. After these actions have been carried out, the next plan is empty.
//!
//! The plan ignores a VM while an action on it is running. VMs that are being forked belong to their operation; the
//! plan only decides when operations start and when they are given up.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod operations;
mod snapshots;
mod vm;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use raft::state::{
    ImageId, Millis, NodeId, ObjectId, OperationId, OperationState, SnapshotId, State, Vm, VmId,
    VmReport,
};

use self::{
    operations::{plan_operations, taken_by_operations},
    snapshots::{Missing, is_elsewhere, missing_copies, plan_snapshots},
    vm::plan_vm,
};
use crate::vms::status::{VmPhase, VmStatus};

/// What a node observes of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// All VMs with files or processes on this node, including VMs that the state does not contain.
    pub vms: BTreeMap<VmId, VmStatus>,
    /// True once this agent's state has been up to date. The state that it starts with may be older than work that was
    /// already done.
    pub caught_up: bool,
    /// Operations that are running.
    pub operations: BTreeSet<OperationId>,
    /// Images of which all files are here.
    pub images: BTreeSet<ImageId>,
    /// Images that are being fetched.
    pub fetching: BTreeSet<ImageId>,
    /// Snapshots whose files may be open in prepared forks.
    pub held: BTreeSet<SnapshotId>,
    /// Condition of snapshots' files. Missing for snapshots that were not checked.
    pub snapshots: BTreeMap<SnapshotId, Files>,
    /// True while a snapshot is being synced to disk or verified.
    pub storing: bool,
    /// Snapshots whose files are being fetched, or have arrived but were not reported yet.
    pub coming: BTreeSet<SnapshotId>,
    /// VMs whose processes are connected to their groups' networks, or are just being connected.
    pub plugged: BTreeSet<VmId>,
}

/// Condition of a snapshot's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Files {
    /// Usable.
    Good,
    /// The host was rebooted since the files were written, so they must be verified with their checksums first.
    Unverified,
    /// A file's content is wrong.
    Damaged(String),
    /// A file is missing.
    Gone,
}

impl Observed {
    /// True unless the snapshot must be verified first or is damaged. If its files are missing, the start may go ahead
    /// and fail.
    fn is_usable(&self, snapshot: SnapshotId) -> bool {
        !matches!(
            self.snapshots.get(&snapshot),
            Some(Files::Unverified | Files::Damaged(_))
        )
    }
}

/// An action for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Fetch an image's files from another node.
    FetchImage(ImageId),
    /// Fetch a snapshot's files from nodes that have them.
    FetchSnapshot(SnapshotId),
    /// Boot a VM from its disk, for the first time in this boot or after a failure.
    Boot {
        /// The VM.
        vm: VmId,
        /// Number of the boot.
        boot: u64,
    },
    /// Start a fork that has never run from its snapshot.
    Restore {
        /// The VM.
        vm: VmId,
        /// Number of the boot.
        boot: u64,
        /// The snapshot.
        snapshot: SnapshotId,
        /// True if the VM stays paused after the start.
        paused: bool,
    },
    /// Pause a running VM.
    Pause(VmId),
    /// Resume a paused VM.
    Resume(VmId),
    /// Shut down a VM: send a power button event, and kill the process if the guest does not react for a while.
    Stop(VmId),
    /// Kill the VM's process. The disk is kept.
    Kill(VmId),
    /// Kill the VM's process, and delete all files of the VM on this node.
    Destroy(VmId),
    /// Connect a VM's process to its group's network.
    Plug(VmId),
    /// Start an operation.
    Run(OperationId),
    /// Give up an operation that is running, or that can no longer be started.
    GiveUp {
        /// The operation.
        operation: OperationId,
        /// The reason.
        reason: String,
        /// True if a user cancelled the operation.
        cancelled: bool,
        /// True if the operation is running on this node.
        running: bool,
    },
    /// Report the condition of VMs to the cluster.
    Report(Vec<VmReport>),
    /// Report that this node has lost the files of a snapshot.
    ReportLost {
        /// The snapshot.
        snapshot: SnapshotId,
        /// The reason.
        reason: String,
    },
    /// Sync a snapshot's files to disk.
    Secure(SnapshotId),
    /// Verify a snapshot's files with their checksums.
    Verify(SnapshotId),
    /// Remove files that nothing refers to, then report that these objects are gone from this node.
    Collect(Vec<ObjectId>),
}

/// The current time, by two clocks.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Cluster time. Operations expire by this clock.
    pub cluster: Millis,
    /// The host's clock. Start and end times of processes are by this clock.
    pub host: Millis,
}

/// Returns the actions for `node`.
pub fn plan(state: &State, node: NodeId, now: Now, observed: &Observed) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut reports = Vec::new();
    // What this node lacks: images, verified files of its snapshots, and snapshots that only other nodes have.
    let mut wanted_images = BTreeSet::new();
    let mut wanted_snapshots = BTreeSet::new();
    let mut far_snapshots = BTreeSet::new();

    let taken = taken_by_operations(state, node);
    let is_free = |vm: &&Arc<Vm>| !taken.contains(&vm.id);
    for vm in state.vms.of(node).filter(is_free) {
        let missing = vm
            .spec
            .images()
            .find(|image| !observed.images.contains(image));
        let seen = observed.vms.get(&vm.id);
        if !observed.caught_up && seen.is_none_or(|seen| seen.held) {
            // The VM may live on another node by now.
            continue;
        }
        // This includes VMs that have left their group: `Plug` then disconnects the card.
        let is_plugged = observed.plugged.contains(&vm.id);
        if !is_plugged && seen.is_some_and(|seen| seen.has_group_card && has_process(seen)) {
            actions.push(Action::Plug(vm.id));
        }
        let step = plan_vm(state, vm, seen, now.host);
        reports.extend(step.report);
        match step.action {
            Some(Action::Boot { .. } | Action::Restore { .. }) if missing.is_some() => {
                wanted_images.extend(missing);
            }
            Some(Action::Boot { .. }) if state.lacks_devices(vm) => {}
            // An outdated state may name devices that another VM or the host has by now.
            Some(Action::Boot { .. }) if vm.spec.has_devices() && !observed.caught_up => {}
            Some(Action::Restore { snapshot, .. }) if is_elsewhere(state, node, snapshot) => {
                far_snapshots.insert(snapshot);
            }
            Some(Action::Restore { snapshot, .. }) if !observed.is_usable(snapshot) => {
                wanted_snapshots.insert(snapshot);
            }
            Some(action) => actions.push(action),
            None => {}
        }
    }
    for (id, seen) in observed.vms.iter().filter(|(_, seen)| !seen.busy) {
        // A VM that the state does not contain may be newer than a restored state. So it is destroyed only if there is
        // a tombstone.
        let is_left = || {
            let left = state.tombstones.get(&ObjectId::Left(*id));
            left.is_some_and(|left| left.nodes.contains(&node))
        };
        let is_gone = state.tombstones.contains_key(&ObjectId::Vm(*id)) || is_left();
        if is_gone && seen.phase != VmPhase::Unknown {
            actions.push(Action::Destroy(*id));
        }
    }
    for missing in missing_copies(state, node, observed) {
        match missing {
            Missing::Image(image) => wanted_images.insert(image),
            Missing::Snapshot(snapshot) => far_snapshots.insert(snapshot),
        };
    }
    for image in wanted_images.difference(&observed.fetching) {
        actions.push(Action::FetchImage(*image));
    }
    for snapshot in far_snapshots.difference(&observed.coming) {
        actions.push(Action::FetchSnapshot(*snapshot));
    }
    actions.extend(plan_operations(state, node, now.cluster, observed));
    wanted_snapshots.extend(
        state
            .operations
            .values()
            .filter(|operation| operation.state == OperationState::Open)
            .filter(|operation| state.has_part(operation, node))
            .map(|operation| operation.snapshot),
    );
    actions.extend(plan_snapshots(state, node, observed, &wanted_snapshots));
    if !reports.is_empty() {
        actions.push(Action::Report(reports));
    }
    let gone: Vec<ObjectId> = state
        .tombstones
        .iter()
        .filter(|(id, tombstone)| tombstone.nodes.contains(&node) && !is_in_use(**id, observed))
        .map(|(id, _)| *id)
        .collect();
    if !gone.is_empty() {
        actions.push(Action::Collect(gone));
    }
    actions
}

/// True if a VM has a process, and no action on the VM is running.
fn has_process(seen: &VmStatus) -> bool {
    !seen.busy
        && matches!(
            seen.phase,
            VmPhase::Booting { .. } | VmPhase::Running { .. } | VmPhase::Paused { .. }
        )
}

/// True if a deleted object is still in use here, so that its files cannot be removed yet.
fn is_in_use(id: ObjectId, observed: &Observed) -> bool {
    match id {
        ObjectId::Vm(vm) | ObjectId::Left(vm) => observed.vms.contains_key(&vm),
        ObjectId::Image(image) => observed.fetching.contains(&image),
        ObjectId::Snapshot(snapshot) => {
            observed.held.contains(&snapshot) || observed.coming.contains(&snapshot)
        }
    }
}

#[cfg(test)]
mod tests;

//! Plans what a node must do to reach the desired state. Pure: takes the replicated state and the observations, and
//! returns actions. After these actions have been carried out, the next plan is empty.
//!
//! The plan ignores a VM while an action on it is running. VMs that are being forked belong to their operation; the
//! plan only decides when operations start and when they are given up.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod actions;
mod operations;
mod snapshots;
mod vm;

use std::{collections::BTreeSet, sync::Arc};

use domain::{Millis, NodeId, ObjectId, OperationState, State, Vm};

use self::{
    operations::{plan_operations, taken_by_operations},
    snapshots::{Missing, is_elsewhere, missing_copies, plan_snapshots},
    vm::plan_vm,
};
use crate::vms::status::{VmPhase, VmStatus};

pub use self::actions::{Action, FilesStatus, Observed, Scope};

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
    for vm in observed
        .scope
        .vms_of(state, node)
        .into_iter()
        .filter(is_free)
    {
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
        ObjectId::Vm(vm) | ObjectId::Left(vm) => {
            observed.vms.contains_key(&vm) || !observed.scope.contains(vm)
        }
        ObjectId::Image(image) => observed.fetching.contains(&image),
        ObjectId::Snapshot(snapshot) => {
            observed.held.contains(&snapshot) || observed.coming.contains(&snapshot)
        }
    }
}

#[cfg(test)]
mod tests;

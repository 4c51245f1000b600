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

use std::collections::BTreeSet;

use domain::{
    ImageId, Millis, NodeId, ObjectId, OperationState, SnapshotId, State, Vm, VmId, VmReport,
};
use vms::status::{VmPhase, VmStatus};

use self::{
    operations::{belongs_to_fork, plan_operations, taken_by_operations, with_unreported_capture},
    snapshots::{Missing, is_elsewhere, missing_copies, plan_snapshots},
    vm::plan_vm,
};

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
    if state.awaits_report(node) {
        return Vec::new();
    }

    let mut planner = Planner {
        state,
        node,
        observed,
        actions: Vec::new(),
        reports: Vec::new(),
        claims: Vec::new(),
        captured: with_unreported_capture(state, node),
        missing_images: BTreeSet::new(),
        missing_snapshots: BTreeSet::new(),
        awaited_snapshots: BTreeSet::new(),
    };

    let taken = taken_by_operations(state, node);
    for vm in observed.scope.vms_of(state, node) {
        if !taken.contains(&vm.id) && !belongs_to_fork(state, vm) && !state.is_unconfirmed(vm.id) {
            planner.advance_vm(vm, now.host);
        }
    }
    planner.destroy_deleted_vms();
    planner.fetch_missing();
    planner.run_operations(now.cluster);
    planner.plan_snapshots();
    planner.claim_vms();
    planner.report_vms();
    planner.collect_deleted();
    planner.actions
}

/// A plan in the making. Its first steps note what they lack, and later steps provide it.
struct Planner<'a> {
    state: &'a State,
    node: NodeId,
    observed: &'a Observed,
    actions: Vec<Action>,
    reports: Vec<VmReport>,
    claims: Vec<VmId>,
    /// The VMs whose records must stay as they are: see [`with_unreported_capture`].
    captured: BTreeSet<VmId>,
    missing_images: BTreeSet<ImageId>,
    /// Needed snapshots that only other nodes have.
    missing_snapshots: BTreeSet<SnapshotId>,
    /// Snapshots that a VM or an operation waits for. They are verified or synced first.
    awaited_snapshots: BTreeSet<SnapshotId>,
}

impl Planner<'_> {
    /// Plans the next step of a VM. `now` is the host's time.
    fn advance_vm(&mut self, vm: &Vm, now: Millis) {
        let status = self.observed.vms.get(&vm.id);
        if !self.observed.caught_up && status.is_none_or(|status| status.stays_paused) {
            // The VM may live on another node by now.
            return;
        }

        // This includes VMs that have left their group: `Plug` then disconnects the card.
        let is_plugged = self.observed.plugged.contains(&vm.id);
        if !is_plugged && status.is_some_and(|status| status.has_group_card && has_process(status))
        {
            self.actions.push(Action::Plug(vm.id));
        }

        let step = plan_vm(self.state, vm, status, now);
        self.reports.extend(step.report);
        if let Some(action) = step.action {
            self.add_if_ready(vm, action);
        }
    }

    /// Adds an action on a VM, unless it is a start that must wait for files or devices.
    fn add_if_ready(&mut self, vm: &Vm, action: Action) {
        let missing_image = vm
            .spec
            .images()
            .find(|image| !self.observed.images.contains(image));
        if let (Action::Boot { boot, .. } | Action::Restore { boot, .. }, Some(image)) =
            (&action, missing_image)
        {
            return self.await_image(vm.id, *boot, image);
        }

        match action {
            Action::Boot { .. } if vm.tentative.is_some() => self.claims.push(vm.id),
            Action::Boot { .. } if self.captured.contains(&vm.id) => {}
            Action::Boot { .. } if self.state.lacks_devices(vm) => {}
            // An outdated state may name devices that another VM or the host has by now.
            Action::Boot { .. } if vm.spec.has_devices() && !self.observed.caught_up => {}
            Action::Restore { snapshot, .. } if is_elsewhere(self.state, self.node, snapshot) => {
                self.missing_snapshots.insert(snapshot);
            }
            Action::Restore { snapshot, .. } if !self.observed.is_usable(snapshot) => {
                self.awaited_snapshots.insert(snapshot);
            }
            Action::FetchSnapshot(snapshot) => {
                self.missing_snapshots.insert(snapshot);
            }
            action => self.actions.push(action),
        }
    }

    /// Fetches the image that a start waits for, unless it can never arrive.
    fn await_image(&mut self, vm: VmId, boot: u64, image: ImageId) {
        let is_lost = self
            .state
            .images
            .get(&image)
            .is_some_and(|image| image.is_lost());
        if is_lost && self.observed.caught_up {
            self.actions.push(Action::FailStart { vm, boot, image });
        } else {
            self.missing_images.insert(image);
        }
    }

    /// Destroys only VMs with a tombstone: a VM that the state does not contain may be newer than a restored state.
    fn destroy_deleted_vms(&mut self) {
        let tombstones = &self.state.tombstones;
        for (id, status) in &self.observed.vms {
            let is_unidentified = status.phase == VmPhase::Unknown && !status.is_unresponsive();
            if status.busy || is_unidentified || self.captured.contains(id) {
                continue;
            }
            let has_left =
                self.state.has_remains(self.node, *id) && !self.state.is_unconfirmed(*id);
            if has_left || tombstones.contains_key(&ObjectId::Vm(*id)) {
                self.actions.push(Action::Destroy(*id));
            }
        }
    }

    /// Fetches what VMs and copies of snapshots need, unless it is already being fetched.
    fn fetch_missing(&mut self) {
        for missing in missing_copies(self.state, self.node, self.observed) {
            match missing {
                Missing::Image(image) => self.missing_images.insert(image),
                Missing::Snapshot(snapshot) => self.missing_snapshots.insert(snapshot),
            };
        }

        for image in self.missing_images.difference(&self.observed.fetching) {
            self.actions.push(Action::FetchImage(*image));
        }
        for snapshot in self.missing_snapshots.difference(&self.observed.coming) {
            self.actions.push(Action::FetchSnapshot(*snapshot));
        }
    }

    /// Starts and gives up operations. `now` is the cluster time.
    fn run_operations(&mut self, now: Millis) {
        let actions = plan_operations(self.state, self.node, now, self.observed);
        self.actions.extend(actions);

        for operation in self.state.operations.values() {
            if operation.state == OperationState::Open && self.state.has_part(operation, self.node)
            {
                self.awaited_snapshots.insert(operation.snapshot);
            }
        }
    }

    fn plan_snapshots(&mut self) {
        let awaited = &self.awaited_snapshots;
        let actions = plan_snapshots(self.state, self.node, self.observed, awaited);
        self.actions.extend(actions);
    }

    fn claim_vms(&mut self) {
        let claims = std::mem::take(&mut self.claims);
        if !claims.is_empty() {
            self.actions.push(Action::Claim(claims));
        }
    }

    fn report_vms(&mut self) {
        let reports = std::mem::take(&mut self.reports);
        if !reports.is_empty() {
            self.actions.push(Action::Report(reports));
        }
    }

    fn collect_deleted(&mut self) {
        let mut unused = Vec::new();
        for (id, tombstone) in self.state.tombstones.iter() {
            if tombstone.nodes.contains(&self.node) && !is_in_use(*id, self.observed) {
                unused.push(*id);
            }
        }
        if !unused.is_empty() {
            self.actions.push(Action::Collect(unused));
        }
    }
}

/// True if a VM has a process, and no action on the VM is running.
fn has_process(status: &VmStatus) -> bool {
    !status.busy
        && matches!(
            status.phase,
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
        // `volumes::VolumeReconciler` deletes and reports these.
        ObjectId::Volume(_) => true,
        ObjectId::Snapshot(snapshot) => observed.pinned.contains(&snapshot),
    }
}

#[cfg(test)]
mod tests;

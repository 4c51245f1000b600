//! Observes this node: the VMs' tasks, running operations, and files.
//!
//! Most rounds look only at what can need work, so that dormant VMs and their snapshots cost nothing. A full round
//! follows from time to time, and finds what changes without notice, such as a deleted file.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use domain::{
    Holding, ImageId, Millis, ObjectId, OperationState, Safety, Snapshot, SnapshotId, State, VmId,
    VmSource,
};
use os::sizing::Sizing;
use storage::snapshots::{Integrity, files_of};

use super::plan::{FilesStatus, Observed, Scope};
use crate::node::Node;

/// Shortest time between two full rounds.
const FULL_ROUND_PAUSE: Duration = Duration::from_millis(500);
/// Each VM and snapshot of the node adds this time, so that full rounds take a fixed small share of a processor.
const PAUSE_PER_OBJECT: Duration = Duration::from_millis(3);
/// A full round also looks at all snapshots of the cluster, each of which adds this time.
const PAUSE_PER_SNAPSHOT: Duration = Duration::from_micros(50);
/// Linux writes dirty pages within about half a minute. An earlier agent's older snapshots therefore need no sync.
const WRITE_BACK: Millis = 60_000;

/// What the reconciler remembers between its rounds.
pub struct Observer {
    next_full_round: Instant,
    /// This agent syncs the snapshots from this time on, even if the state says that they are on disk.
    syncs_since: Millis,
    /// Snapshots whose files were not usable in the last round.
    unusable: Vec<SnapshotId>,
}

impl Observer {
    pub fn new(node: &Node) -> Self {
        Self {
            next_full_round: Instant::now(),
            syncs_since: node.cluster.now().saturating_sub(WRITE_BACK),
            unusable: Vec::new(),
        }
    }

    /// Observes what planning needs, and returns it with the state for the plan.
    pub fn observe(&mut self, node: &Node) -> (Arc<State>, Observed) {
        let active = active_vms(node);
        let (vms, scope) = if self.next_full_round <= Instant::now() {
            (node.vms.observe(), Scope::All)
        } else {
            let vms = active
                .iter()
                .filter_map(|vm| Some((*vm, node.vms.get(*vm)?.seen())));
            (vms.collect(), Scope::Only(active))
        };
        let mut observed = Observed {
            scope,
            vms,
            operations: node.operations.running(),
            pinned: node.storage.pins.snapshots(),
            fetching: node.storage.fetching(),
            storing: node.storage.snapshots.storing(),
            sizing: *Sizing::here(),
            coming: node.storage.transfers.coming(),
            plugged: node.networks.plugged(&node.cluster.state()),
            caught_up: node.cluster.has_caught_up(),
            ..Observed::default()
        };

        // The state must be read after the work. With an older state, work that has already begun for a newer one would
        // look like work that was never requested.
        let state = node.cluster.state();
        observed.images = images(node, &state, &observed.scope);
        let snapshots = self.snapshots_in(node, &state, &observed.scope);
        observed.unsynced = self.unsynced(node, &snapshots);
        observed.snapshots = files(node, snapshots);

        let unusable = observed
            .snapshots
            .iter()
            .filter(|(_, files)| **files != FilesStatus::Good);
        self.unusable = unusable.map(|(id, _)| *id).collect();
        if observed.scope == Scope::All && observed.caught_up {
            let objects = observed.vms.len() + observed.snapshots.len();
            self.next_full_round = Instant::now()
                + FULL_ROUND_PAUSE
                + PAUSE_PER_OBJECT * objects as u32
                + PAUSE_PER_SNAPSHOT * state.snapshots.len() as u32;
        }
        (state, observed)
    }

    fn unsynced(&self, node: &Node, snapshots: &[&Arc<Snapshot>]) -> BTreeSet<SnapshotId> {
        snapshots
            .iter()
            .filter(|snapshot| snapshot.nodes.contains(&node.cluster.here()))
            .filter(|snapshot| snapshot.created_at >= self.syncs_since)
            .map(|snapshot| snapshot.id)
            .filter(|id| !node.storage.snapshots.has_synced(*id))
            .collect()
    }

    /// The snapshots to check: all, or those that are needed now or need work.
    fn snapshots_in<'a>(
        &self,
        node: &Node,
        state: &'a State,
        scope: &Scope,
    ) -> Vec<&'a Arc<Snapshot>> {
        if *scope == Scope::All {
            return state.snapshots.values().collect();
        }

        let mut ids = BTreeSet::from_iter(self.unusable.iter().copied());
        for snapshot in state.snapshots.managed() {
            if snapshot
                .content
                .as_ref()
                .is_some_and(|content| content.safety == Safety::Memory)
                || snapshot.has_unsynced_holder()
            {
                ids.insert(snapshot.id);
            }
        }
        for operation in state.operations.values() {
            if operation.state == OperationState::Open {
                ids.insert(operation.snapshot);
            }
        }
        for vm in scope.vms_of(state, node.cluster.here()) {
            if let VmSource::Snapshot(source) = vm.source
                && node.vms.pid_of(vm.id) == 0
            {
                ids.insert(source);
            }
        }
        ids.iter()
            .filter_map(|id| state.snapshots.get(id))
            .collect()
    }
}

/// The VMs that can need work: those that are active on this node or in the state, and deleted ones.
fn active_vms(node: &Node) -> BTreeSet<VmId> {
    let state = node.cluster.state();
    let mut vms = node.vms.take_active();
    vms.extend(state.vms.active_of(node.cluster.here()).map(|vm| vm.id));
    for object in state.tombstones.keys() {
        if let ObjectId::Vm(vm) | ObjectId::Left(vm) = object {
            vms.insert(*vm);
        }
    }
    vms
}

/// The images that are here, among those that VMs and missing copies of snapshots need.
fn images(node: &Node, state: &State, scope: &Scope) -> BTreeSet<ImageId> {
    let here = node.cluster.here();
    let copies = state
        .snapshots
        .managed()
        .filter(|snapshot| state.must_hold(snapshot, here) && !snapshot.nodes.contains(&here));

    let mut images: BTreeSet<_> = copies.flat_map(|snapshot| snapshot.spec.images()).collect();
    for vm in scope.vms_of(state, here) {
        images.extend(vm.spec.images());
    }
    // A running sweep may remove the files of an image that is neither listed here nor pinned by its fetch.
    let fetching = node.storage.fetching();
    images
        .retain(|image| state.is_held_by(Holding::Image(*image), here) || fetching.contains(image));
    images.retain(|image| node.storage.has_image(state, *image));
    images
}

/// Condition of the files of those `snapshots` that this node holds.
fn files(node: &Node, snapshots: Vec<&Arc<Snapshot>>) -> BTreeMap<SnapshotId, FilesStatus> {
    let layout = &node.vms.engine().layout;
    let mut exists = BTreeMap::new();
    let ours = snapshots
        .into_iter()
        .filter(|snapshot| snapshot.nodes.contains(&node.cluster.here()));
    ours.filter_map(|snapshot| {
        let content = snapshot.content.as_ref()?;
        // Snapshots of one history have most files in common.
        let whole = files_of(content).all(|file| {
            *exists
                .entry(file)
                .or_insert_with_key(|file| file.path(layout).exists())
        });
        let files = match node.storage.snapshots.inspect(content) {
            _ if !whole => FilesStatus::Gone,
            Integrity::Good => FilesStatus::Good,
            Integrity::Unverified if node.storage.snapshots.was_lost_in_reboot(content) => {
                let reason = "its node's host was restarted before its files were on disk";
                FilesStatus::Damaged(reason.to_owned())
            }
            Integrity::Unverified => FilesStatus::Unverified,
            Integrity::Damaged(reason) => FilesStatus::Damaged(reason),
        };
        Some((snapshot.id, files))
    })
    .collect()
}

//! Says which images and snapshots would be lost with a node, and which of them get another copy without a request.
//! The nodes that hold them arrange these copies, so the state has no record of a copy until it is complete.

use std::{collections::BTreeSet, iter, sync::Arc};

use crate::{
    command::Holding,
    features::{RELEASE_0_8, SECOND_COPIES},
    ids::{NodeId, SnapshotId},
    model::{Ha, Image, Power, SecondCopies, Snapshot, State, Vm, VmSource},
    retention::BUILD_PREFIX,
};

/// The number of copies of a template for which nobody has chosen one.
pub(crate) const TEMPLATE_COPIES: u32 = 2;

impl Snapshot {
    /// True for a template whose copies only save time: no user asked for more, and the bucket has it.
    pub(crate) fn has_optional_copies(&self) -> bool {
        self.is_in_bucket && (1..=TEMPLATE_COPIES).contains(&self.template.max_copies)
    }
}

impl State {
    /// The nodes that hold an object. `None` if it does not exist.
    pub fn holders_of(&self, object: Holding) -> Option<&BTreeSet<NodeId>> {
        match object {
            Holding::Image(id) => self.images.get(&id).map(|image| &image.nodes),
            Holding::Snapshot(id) => self.snapshots.get(&id).map(|snapshot| &snapshot.nodes),
        }
    }

    pub fn is_held_by(&self, object: Holding, node: NodeId) -> bool {
        self.holders_of(object)
            .is_some_and(|holders| holders.contains(&node))
    }

    /// The holders of an object that depends on them. `None` if it is in the bucket, lost, or deleted.
    fn vital_holders(&self, object: Holding) -> Option<&BTreeSet<NodeId>> {
        let is_in_bucket = match object {
            Holding::Image(id) => self.images.get(&id)?.is_in_bucket,
            Holding::Snapshot(id) => self.snapshots.get(&id)?.is_in_bucket,
        };
        self.holders_of(object)
            .filter(|holders| !is_in_bucket && !holders.is_empty())
    }

    /// The images that an object needs, and then the object itself.
    pub fn with_images(&self, object: Holding) -> impl Iterator<Item = Holding> {
        let snapshot = match object {
            Holding::Image(_) => None,
            Holding::Snapshot(id) => self.snapshots.get(&id),
        };
        let images = snapshot
            .into_iter()
            .flat_map(|snapshot| snapshot.spec.images());
        images.map(Holding::Image).chain(iter::once(object))
    }

    /// True if the loss of one node would lose an object, or an image that it needs.
    pub fn has_single_copy(&self, object: Holding) -> bool {
        self.with_images(object)
            .any(|part| self.vital_holders(part).is_some() && self.synced_holders(part).count() < 2)
    }

    /// The holders of an object, apart from one that has [yet to sync it](Snapshot::unsynced).
    fn synced_holders(&self, object: Holding) -> impl Iterator<Item = NodeId> {
        let unsynced = match object {
            Holding::Image(_) => None,
            Holding::Snapshot(id) => self.snapshots.get(&id).and_then(|found| found.unsynced),
        };
        let holders = self.holders_of(object).into_iter().flatten().copied();
        holders.filter(move |node| Some(*node) != unsynced)
    }

    /// The nodes that have all that the bucket lacks of an object and its images. `None` if no node is needed.
    pub fn complete_holders(&self, object: Holding) -> Option<BTreeSet<NodeId>> {
        self.with_images(object)
            .filter_map(|part| self.vital_holders(part).cloned())
            .reduce(|common, holders| &common & &holders)
    }

    /// A node that must return before an object can be used. `None` if the nodes `online` and the bucket suffice.
    pub fn awaited_holder(&self, object: Holding, online: &BTreeSet<NodeId>) -> Option<NodeId> {
        self.with_images(object)
            .filter_map(|part| self.vital_holders(part))
            .find(|holders| holders.is_disjoint(online))
            .and_then(|holders| holders.first().copied())
    }

    /// True if neither the bucket nor a node for which `stays` is true has an object that some node has.
    pub fn is_stranded(&self, object: Holding, stays: impl Fn(NodeId) -> bool) -> bool {
        self.vital_holders(object).is_some() && !self.synced_holders(object).any(stays)
    }

    /// All images and finished snapshots on a node. Visits those of all nodes.
    pub fn holdings_of(&self, node: NodeId) -> impl Iterator<Item = Holding> {
        let images = self
            .images
            .values()
            .filter(move |image| image.nodes.contains(&node));
        let snapshots = self
            .snapshots
            .values()
            .filter(move |snapshot| snapshot.nodes.contains(&node) && snapshot.content.is_some());
        images
            .map(|image| Holding::Image(image.id))
            .chain(snapshots.map(|snapshot| Holding::Snapshot(snapshot.id)))
    }

    /// The snapshot from which a suspended VM resumes.
    pub fn suspension_of(&self, vm: &Vm) -> Option<&Arc<Snapshot>> {
        match (vm.power, vm.source) {
            (Power::Suspended, VmSource::Snapshot(id)) => self.snapshots.get(&id),
            _ => None,
        }
    }

    /// True if a VM is suspended, and needs nothing on its node because the bucket has all of it.
    pub fn rests_in_bucket(&self, vm: &Vm) -> bool {
        self.suspension_of(vm).is_some_and(|snapshot| {
            !vm.is_going_back && vm.rests_from.is_none() && self.is_whole_in_bucket(snapshot)
        })
    }

    /// True if a snapshot gets a second copy without a request.
    pub fn wants_second_copy(&self, snapshot: &Snapshot) -> bool {
        self.is_covered_by_setting(snapshot) || self.is_needed_for_restore(snapshot)
    }

    /// True if a VM with high availability continues from a snapshot that would have only one copy. After a reset, the VM
    /// may have no other one to be restored from.
    fn is_needed_for_restore(&self, snapshot: &Snapshot) -> bool {
        self.has_feature(RELEASE_0_8)
            && snapshot.replicas < 2
            && !snapshot.template.follows_nodes()
            && self.vms.made_from(snapshot.id).any(|vm| vm.ha != Ha::Off)
    }

    /// True if the cluster's setting covers a snapshot, and nobody has chosen a number of copies for it.
    ///
    /// A VM's last suspension stays covered while the VM runs again: the next one has most files in common with it.
    fn is_covered_by_setting(&self, snapshot: &Snapshot) -> bool {
        let vm = self.vms.get(&snapshot.vm.vm);
        let is_in_scope = match self.second_copies {
            SecondCopies::Off => false,
            // An older snapshot whose VM is gone may be a sandbox's.
            SecondCopies::Sandboxes => snapshot
                .was_sandbox
                .unwrap_or_else(|| vm.is_none_or(|vm| vm.serving.sandbox.is_some())),
            SecondCopies::All => true,
        };
        let is_suspension = vm.is_some_and(|vm| vm.source == VmSource::Snapshot(snapshot.id));
        let is_of_build = snapshot.is_build_cache()
            || snapshot.is_of_open_build() && self.has_feature(RELEASE_0_8);
        let is_saved_work =
            is_suspension || snapshot.is_scheduled || snapshot.is_named() && !is_of_build;
        let has_own_rule = snapshot.replicas > 0 || snapshot.template.follows_nodes();

        is_in_scope && is_saved_work && !has_own_rule && self.has_feature(SECOND_COPIES)
    }

    /// Like [`Self::wants_second_copy`]. The images that builds make for themselves are copied only with a snapshot.
    pub(crate) fn wants_second_copy_of_image(&self, image: &Image) -> bool {
        self.second_copies == SecondCopies::All
            && self.has_feature(RELEASE_0_8)
            && image.copies.is_empty()
            && !image.name.starts_with(BUILD_PREFIX)
    }

    /// True if an object should have a second copy and has none. Only nodes for which `counts` is true count.
    pub fn lacks_second_copy(&self, object: Holding, counts: impl Fn(NodeId) -> bool) -> bool {
        let is_wanted = match object {
            Holding::Image(id) => {
                (self.images.get(&id)).is_some_and(|image| self.wants_second_copy_of_image(image))
            }
            Holding::Snapshot(id) => (self.snapshots.get(&id))
                .is_some_and(|snapshot| self.wants_second_copy(snapshot) && !snapshot.is_lost()),
        };
        is_wanted
            && self
                .complete_holders(object)
                .is_some_and(|holders| holders.into_iter().filter(|node| counts(*node)).count() < 2)
    }

    /// The snapshots that have changed since `before`, or have become the source of a VM or of a protected one.
    pub fn snapshots_touched_since(&self, before: &Self) -> BTreeSet<SnapshotId> {
        let mut touched: BTreeSet<_> = self
            .snapshots
            .differences(&before.snapshots)
            .map(|(id, ..)| *id)
            .collect();
        for (_, then, now) in self.vms.all().differences(before.vms.all()) {
            if let Some(now) = now
                && let VmSource::Snapshot(id) = now.source
                && then.is_none_or(|then| then.source != now.source || then.ha != now.ha)
            {
                touched.insert(id);
            }
        }
        touched
    }
}

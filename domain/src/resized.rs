//! Resized snapshots and warm copies, which releases up to 0.8.0 made. These rules replay their logs.
//!
//! Such a copy is an unnamed child of a template, captured from a fork that ran for a few seconds. A *resized snapshot* has
//! another size than its template, and a *warm copy* the same. Its owner's forks started from it in place of the template, and
//! so shared whatever the template's programs had done in those seconds.
//!
//! With [`RELEASE_0_9`], a fork starts from the snapshot that it names. A stored copy ends when its lifetime is over and
//! nothing depends on it.

use std::sync::Arc;

use crate::{
    auxiliary::is_auxiliary_fork,
    command::{Candidate, Fork},
    features::{RELEASE_0_8, RELEASE_0_9, RESIZING_FORKS},
    ids::{NodeId, SnapshotId},
    model::{Millis, Size, Snapshot, State, Vm},
};

/// Marks a fork that resizes its template, in a cluster without [`RESIZING_FORKS`].
const LEGACY_LABEL: &str = "forkypig/resizes-template";
/// Milliseconds for which a resized snapshot stays without being forked.
pub(crate) const RESIZED_TTL: Millis = 24 * 3_600_000;

impl Snapshot {
    /// True for a template that may have copies, whose forks then start from them.
    pub(crate) fn can_run_ahead(&self, state: &State) -> bool {
        if state.has_feature(RELEASE_0_9) {
            return false;
        }

        let tag_suffices = !state.has_feature(RELEASE_0_8) && !self.template.tags.is_empty();
        let is_template = self.is_named() && (self.template.build.is_some() || tag_suffices);
        is_template && !self.spec.has_volumes() && self.spec.self_fork == 0
    }

    pub(crate) fn can_be_resized_ahead(&self, state: &State) -> bool {
        self.can_run_ahead(state) && self.spec.maxima.is_some()
    }
}

impl State {
    /// True for a fork that exists only to be captured. It gets neither an identity nor connections.
    pub fn resizes_template(&self, vm: &Vm) -> bool {
        if self.has_feature(RESIZING_FORKS) {
            return vm.is_resizing_fork;
        }
        vm.spec.maxima.is_some() && vm.labels.contains_key(LEGACY_LABEL)
    }

    /// The resized snapshots of a template, of all owners.
    pub(crate) fn resized_of(&self, template: SnapshotId) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.snapshots
            .managed()
            .filter(move |one| one.template.is_resized && one.parent == Some(template))
    }

    /// Returns the snapshot that an owner's forks of `template` load instead of it. `requested` may leave out a field.
    pub(crate) fn resized_for(
        &self,
        template: &Snapshot,
        owner: &str,
        requested: Size,
        candidates: &[Candidate],
    ) -> Option<&Arc<Snapshot>> {
        let size = requested.or(template.spec.size());
        let is_former_template = self.has_feature(RELEASE_0_8) && !template.can_run_ahead(self);
        if size == template.spec.size() || is_former_template {
            return None;
        }

        self.resized_of(template.id).find(|one| {
            let mut holders = candidates
                .iter()
                .filter(|candidate| one.nodes.contains(&candidate.node));
            one.ownership.owner == owner
                && one.spec.size() == size
                && one.content.is_some()
                && holders.any(|holder| {
                    self.nodes
                        .get(&holder.node)
                        .is_some_and(|node| node.schedulable)
                })
        })
    }

    /// The template of a warm copy. `None` for any other snapshot.
    pub(crate) fn template_of_warm(&self, id: SnapshotId) -> Option<&Arc<Snapshot>> {
        let copy = self
            .snapshots
            .get(&id)
            .filter(|one| one.template.is_resized)?;
        let template = self.snapshots.get(&copy.parent?)?;
        (self.has_feature(RELEASE_0_8) && template.spec.size() == copy.spec.size())
            .then_some(template)
    }

    /// An owner's warm copies of a template on one node.
    pub(crate) fn warm_copies(
        &self,
        template: SnapshotId,
        owner: &str,
        node: NodeId,
    ) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.resized_of(template).filter(move |one| {
            one.ownership.owner == owner
                && one.nodes.iter().eq([&node])
                && self.template_of_warm(one.id).is_some()
        })
    }

    /// Returns the snapshot that the children of `fork` load instead of `template`, if all their `places` are one node.
    pub(crate) fn warm_copy_for(
        &self,
        fork: &Fork,
        template: SnapshotId,
        owner: &str,
        places: &[NodeId],
    ) -> Option<SnapshotId> {
        if fork.boots_disk || fork.resizes_template || is_auxiliary_fork(&fork.settings) {
            return None;
        }

        self.snapshots
            .get(&template)
            .filter(|one| one.can_run_ahead(self))?;
        let node = *places
            .first()
            .filter(|first| places.iter().all(|node| node == *first))?;
        let ready = self
            .warm_copies(template, owner, node)
            .filter(|one| one.content.is_some());
        ready.map(|one| one.id).max()
    }

    /// False if `owner` reaches `template` only as an administrator, or no longer.
    pub(crate) fn may_keep_copy(&self, template: &Snapshot, owner: &str) -> bool {
        !self.has_feature(RELEASE_0_8) || template.ownership.is_seen_by(&crate::Actor::user(owner))
    }
}

//! Resized snapshots: copies of a template whose guest already has another size, so that forks of that size need not
//! change it. Each is an unnamed child of its template, and serves only its own owner.
//!
//! A *warm copy* is such a snapshot in the template's own size. It exists for its fork server: an emulating node that has not
//! captured a template has none of its translated code, and gets it by running the guest for a moment and capturing it again.
//!
//! The guest's programs run meanwhile, without a network or an identity, and all later forks share what they do. So only the
//! results of builds get such copies: their programs are at rest. Any other snapshot may have caught one in the middle of its work.
//!
//! The API makes one with an ordinary fork and capture. See [`State::resizes_template`].

use std::sync::Arc;

use crate::{
    auxiliary::is_auxiliary_fork,
    command::{Candidate, Fork},
    features::{RELEASE_0_8, RESIZING_FORKS},
    ids::{NodeId, SnapshotId},
    model::{Millis, Size, Snapshot, State, Vm},
    quotas::Usage,
};

/// Marks a fork that resizes its template, in a cluster without [`RESIZING_FORKS`].
const LEGACY_LABEL: &str = "forkypig/resizes-template";
/// Milliseconds for which a resized snapshot stays without being forked.
pub const RESIZED_TTL: Millis = 24 * 3_600_000;

/// Maximum number of an owner's resized snapshots of one template.
const MAX_RESIZED: usize = 8;
/// The owner's quota must have room for this many further forks and snapshots, so that no request fails for a cache.
const QUOTA_HEADROOM: u32 = 8;

impl Snapshot {
    /// True for a template whose guest may run for a moment without any effect outside. Users expect all other
    /// snapshots to continue at their exact instant.
    pub(crate) fn can_run_ahead(&self, state: &State) -> bool {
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
    pub fn resized_for(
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
    pub fn template_of_warm(&self, id: SnapshotId) -> Option<&Arc<Snapshot>> {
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
    pub fn warm_copy_for(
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

    /// True if an owner whose forks of `template` are loaded without translated code should get a warm copy.
    pub fn wants_warm_copy(&self, template: &Snapshot, owner: &str) -> bool {
        self.has_feature(RELEASE_0_8)
            && template.can_run_ahead(self)
            && self.has_headroom(template, owner, template.spec.size())
    }

    /// True if an owner who has forked `template` at `size` should get a resized snapshot.
    pub fn wants_resized(&self, template: &Snapshot, owner: &str, size: Size) -> bool {
        if size == template.spec.size()
            || !template.can_be_resized_ahead(self)
            || !self.may_keep_copy(template, owner)
        {
            return false;
        }

        let own: Vec<_> = self
            .resized_of(template.id)
            .filter(|one| one.ownership.owner == owner && one.spec.size() != template.spec.size())
            .collect();
        own.len() < MAX_RESIZED
            && own
                .iter()
                .all(|one| one.spec.size() != size || one.is_lost())
            && self.has_headroom(template, owner, size)
    }

    /// False if `owner` reaches `template` only as an administrator, or no longer.
    pub(crate) fn may_keep_copy(&self, template: &Snapshot, owner: &str) -> bool {
        !self.has_feature(RELEASE_0_8) || template.ownership.is_seen_by(&crate::Actor::user(owner))
    }

    fn has_headroom(&self, template: &Snapshot, owner: &str, size: Size) -> bool {
        let usage = Usage {
            vms: 1,
            cpus: u64::from(size.cpus),
            memory_bytes: size.memory_bytes,
            disk_bytes: template.spec.disk_bytes,
            ..Usage::of_snapshot()
        };
        self.check_quota(owner, usage.times(QUOTA_HEADROOM)).is_ok()
    }
}

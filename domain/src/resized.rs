//! Resized snapshots: copies of a template whose guest already has another size, so that forks of that size need not
//! change it. Each is an unnamed child of its template, and serves only its own owner.
//!
//! The API makes one with an ordinary fork and capture. See [`State::resizes_template`].

use std::sync::Arc;

use crate::{
    command::Candidate,
    features::RESIZING_FORKS,
    ids::SnapshotId,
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
    pub(crate) fn can_be_resized_ahead(&self) -> bool {
        let is_template =
            self.is_named() && (self.template.build.is_some() || !self.template.tags.is_empty());
        is_template
            && self.spec.maxima.is_some()
            && !self.spec.has_volumes()
            && self.spec.self_fork == 0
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
        if size == template.spec.size() {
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

    /// True if an owner who has forked `template` at `size` should get a resized snapshot.
    pub fn wants_resized(&self, template: &Snapshot, owner: &str, size: Size) -> bool {
        if size == template.spec.size() || !template.can_be_resized_ahead() {
            return false;
        }

        let own: Vec<_> = self
            .resized_of(template.id)
            .filter(|one| one.ownership.owner == owner)
            .collect();
        let usage = Usage {
            vms: 1,
            cpus: u64::from(size.cpus),
            memory_bytes: size.memory_bytes,
            disk_bytes: template.spec.disk_bytes,
            ..Usage::of_snapshot()
        };
        own.len() < MAX_RESIZED
            && own
                .iter()
                .all(|one| one.spec.size() != size || one.is_lost())
            && self.check_quota(owner, usage.times(QUOTA_HEADROOM)).is_ok()
    }
}

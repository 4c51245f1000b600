//! Says which copies of images and snapshots a node must keep. The node plans its evictions with these rules, and
//! `apply` checks them again.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
};

use crate::{
    command::{EvictionGround, Holding},
    features::RELEASE_0_9,
    ids::{ImageId, NodeId, SnapshotId},
    model::{Ha, Image, Life, OperationState, Snapshot, State, Vm, VmSpec},
};

/// Start of the names of the snapshots and images that builds create for themselves.
pub const BUILD_PREFIX: &str = "fpbuild-";
/// Marks the images of builds on their kernel's command line.
pub const BUILD_MARK: &str = "fp.built";

/// Why a copy stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Retained {
    #[error("needed by a VM")]
    Vm,
    #[error("needed by an operation")]
    Operation,
    #[error("needed by a snapshot")]
    Snapshot,
    #[error("needed by a build")]
    Build,
    #[error("needed by ready forks")]
    ReadyForks,
    #[error("requested copy")]
    Requested,
    #[error("other copies are not on disk yet")]
    CopiesPending,
    #[error("not complete here")]
    Incomplete,
    #[error("last copy")]
    LastCopy,
    #[error("other holders are offline or cordoned")]
    NoOtherHolder,
    #[error("one of two copies")]
    SecondCopy,
    #[error("the store has not confirmed its copy")]
    BucketUnconfirmed,
}

impl Image {
    pub fn is_build_cache(&self) -> bool {
        self.name.starts_with(BUILD_PREFIX)
            && self.cmdline.split(' ').any(|word| word == BUILD_MARK)
    }
}

impl Snapshot {
    /// True for a step of a build, unless a user has named or tagged it, or keeps it for ever.
    pub fn is_build_cache(&self) -> bool {
        self.has_name_of_build() && matches!(self.life, Life::Until(_))
    }

    /// True for a snapshot that ends with the build that has taken it.
    pub(crate) fn is_of_open_build(&self) -> bool {
        self.has_name_of_build() && matches!(self.life, Life::Leased(_))
    }

    fn has_name_of_build(&self) -> bool {
        self.name
            .as_ref()
            .is_some_and(|name| name.starts_with(BUILD_PREFIX))
            && self.template.tags.is_empty()
    }
}

/// What keeps the copies on one node. Creating it visits all snapshots and VMs, but no image.
#[derive(Debug)]
pub struct Retention<'a> {
    state: &'a State,
    node: NodeId,
    /// The objects that work on this node needs, each with the reason.
    needed: BTreeMap<Holding, Retained>,
    /// The objects of which some node or the store must keep a copy.
    referenced: BTreeMap<Holding, Retained>,
    /// The snapshots, on any node, that have an image or a parent.
    dependents: BTreeMap<Holding, Vec<&'a Snapshot>>,
}

/// The permission to evict a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evictable {
    pub ground: EvictionGround,
    /// Snapshots that the node must evict first.
    pub after: Vec<SnapshotId>,
}

impl<'a> Retention<'a> {
    pub fn of(state: &'a State, node: NodeId) -> Self {
        let mut retention = Self {
            state,
            node,
            needed: BTreeMap::new(),
            referenced: BTreeMap::new(),
            dependents: BTreeMap::new(),
        };

        for vm in state.vms.values() {
            retention.add_vm(vm);
        }
        retention.add_operations();
        for snapshot in state.snapshots.values() {
            retention.add_snapshot(snapshot);
        }
        retention
    }

    fn add_vm(&mut self, vm: &Vm) {
        let snapshots = &self.state.snapshots;
        self.referenced
            .extend(used_by(vm).map(|object| (object, Retained::Vm)));
        if self.state.rests_in_bucket(vm) {
            return;
        }
        // Other nodes restore a VM with high availability from their own copies.
        if vm.node != self.node && vm.ha == Ha::Off {
            return;
        }

        // A reset should not have to wait for files.
        let source = vm.source.snapshot().and_then(|id| snapshots.get(&id));
        let ancestors = iter::successors(source, |child| snapshots.get(&child.parent?));
        let history = ancestors.chain(snapshots.captured_from(vm.id));
        self.need(history.map(|one| Holding::Snapshot(one.id)), Retained::Vm);
        if vm.node == self.node {
            self.need(images_of(&vm.spec), Retained::Vm);
        }
    }

    fn add_operations(&mut self) {
        let state = self.state;
        for map in state.maps.values().filter(|map| map.is_running()) {
            self.referenced
                .insert(Holding::Snapshot(map.snapshot), Retained::Operation);
        }

        for operation in state
            .operations
            .values()
            .filter(|one| one.state == OperationState::Open)
        {
            let snapshot = Holding::Snapshot(operation.snapshot);
            self.referenced.insert(snapshot, Retained::Operation);
            if operation.node != self.node && !state.has_part(operation, self.node) {
                continue;
            }

            self.need([snapshot], Retained::Operation);
            if let Some(snapshot) = state.snapshots.get(&operation.snapshot) {
                self.need(images_of(&snapshot.spec), Retained::Operation);
            }
            if let Some(vm) = operation.vm.and_then(|vm| state.vms.get(&vm)) {
                self.need(used_by(vm), Retained::Operation);
            }
        }
    }

    fn add_snapshot(&mut self, snapshot: &'a Snapshot) {
        for object in images_of(&snapshot.spec).chain(snapshot.parent.map(Holding::Snapshot)) {
            self.dependents.entry(object).or_default().push(snapshot);
        }
        let may_go = snapshot.has_optional_copies() && snapshot.nodes.contains(&self.node);
        if snapshot.copies.contains(&self.node) && !may_go {
            self.need(images_of(&snapshot.spec), Retained::Snapshot);
        }
    }

    fn need(&mut self, objects: impl IntoIterator<Item = Holding>, reason: Retained) {
        for object in objects {
            self.needed.entry(object).or_insert(reason);
        }
    }

    fn dependents_of(&self, object: Holding) -> impl Iterator<Item = &'a Snapshot> {
        self.dependents.get(&object).into_iter().flatten().copied()
    }

    /// The snapshots on this node that cannot run without an image.
    fn held_with(&self, image: ImageId) -> impl Iterator<Item = SnapshotId> {
        self.dependents_of(Holding::Image(image))
            .filter(|snapshot| snapshot.nodes.contains(&self.node))
            .map(|snapshot| snapshot.id)
    }

    /// True if the node must keep what it has of an image's files, even if it is not listed as a holder.
    pub fn keeps_files_of(&self, image: &Image) -> bool {
        image.nodes.contains(&self.node)
            || image.is_lost()
            || image.copies.contains(&self.node)
            || self.needed.contains_key(&Holding::Image(image.id))
            || self.held_with(image.id).next().is_some()
    }

    /// Says whether the node may evict its copy of an image. `has_files` is true for holders that can send the files.
    pub fn of_image(
        &self,
        image: &Image,
        has_files: impl Fn(NodeId) -> bool,
    ) -> Result<Evictable, Retained> {
        let object = Holding::Image(image.id);
        self.check_unneeded(object, image.copies.contains(&self.node))?;

        if image.is_build_cache() && image.nodes.len() == 1 {
            self.check_unlocked(&image.ownership.owner, Some(&image.name))?;
            let deletion = self.deletion(object, Life::Unbounded);
            if deletion.is_ok() || !image.is_in_bucket {
                return deletion;
            }
        }
        let by_nodes = self
            .other_holder(&image.nodes, &has_files)
            .and_then(|ground| {
                if self.state.wants_second_copy_of_image(image) {
                    self.check_two_remain(&image.nodes, &has_files)?;
                }
                Ok(ground)
            });
        Ok(Evictable {
            ground: self.or_bucket(by_nodes, image.is_in_bucket)?,
            after: self.held_with(image.id).collect(),
        })
    }

    /// Like [`Self::of_image`], for a snapshot.
    pub fn of_snapshot(
        &self,
        snapshot: &Snapshot,
        has_files: impl Fn(NodeId) -> bool,
    ) -> Result<Evictable, Retained> {
        let object = Holding::Snapshot(snapshot.id);
        let is_requested = snapshot.copies.contains(&self.node) && !snapshot.has_optional_copies();
        self.check_unneeded(object, is_requested)?;
        if snapshot.warm > 0 {
            return Err(Retained::ReadyForks);
        }

        if snapshot.is_build_cache() && snapshot.nodes.len() == 1 {
            self.check_unlocked(&snapshot.ownership.owner, snapshot.name.as_deref())?;
            let deletion = self.deletion(object, snapshot.life);
            if deletion.is_ok() || !snapshot.is_in_bucket {
                return deletion;
            }
        }
        Ok(Evictable {
            ground: self.or_bucket(
                self.spare_copy(snapshot, has_files),
                self.state.is_whole_in_bucket(snapshot),
            )?,
            after: Vec::new(),
        })
    }

    /// Allows the eviction of a snapshot of which other nodes have enough copies.
    fn spare_copy(
        &self,
        snapshot: &Snapshot,
        has_files: impl Fn(NodeId) -> bool,
    ) -> Result<EvictionGround, Retained> {
        if snapshot.copies.contains(&self.node) {
            return Err(Retained::Requested);
        }
        let ground = self.other_holder(&snapshot.nodes, &has_files)?;
        if !snapshot.is_held_as_asked() || snapshot.has_unsynced_holder() {
            return Err(Retained::CopiesPending);
        }

        if self.state.wants_second_copy(snapshot) {
            self.check_two_remain(&snapshot.nodes, has_files)?;
        }
        Ok(ground)
    }

    fn check_two_remain(
        &self,
        holders: &BTreeSet<NodeId>,
        has_files: impl Fn(NodeId) -> bool,
    ) -> Result<(), Retained> {
        let others = holders
            .iter()
            .filter(|node| self.relies_on(**node) && has_files(**node));
        if others.count() < 2 {
            return Err(Retained::SecondCopy);
        }
        Ok(())
    }

    /// A bucket that this cluster may only read is another cluster's, which can delete its files. A restored state may name
    /// files that are gone, until the leader has compared it with the bucket.
    fn or_bucket(
        &self,
        by_nodes: Result<EvictionGround, Retained>,
        is_in_bucket: bool,
    ) -> Result<EvictionGround, Retained> {
        let is_own = self
            .state
            .bucket
            .as_ref()
            .is_some_and(|bucket| !bucket.settings.is_read_only && bucket.backups.is_adopted);
        if is_in_bucket && is_own {
            by_nodes.or(Ok(EvictionGround::InBucket))
        } else {
            by_nodes
        }
    }

    fn check_unneeded(&self, object: Holding, is_requested: bool) -> Result<(), Retained> {
        if is_requested {
            return Err(Retained::Requested);
        }
        self.needed.get(&object).copied().map_or(Ok(()), Err)
    }

    fn check_unlocked(&self, owner: &str, name: Option<&str>) -> Result<(), Retained> {
        let mut leases = self.state.leases.values();
        if leases.any(|lease| lease.owner == owner && lease.lock.as_deref() == name) {
            return Err(Retained::Build);
        }
        Ok(())
    }

    /// Copies on cordoned or draining nodes do not count: these nodes may leave.
    fn relies_on(&self, holder: NodeId) -> bool {
        holder != self.node
            && self
                .state
                .nodes
                .get(&holder)
                .is_some_and(|node| node.schedulable)
    }

    fn other_holder(
        &self,
        holders: &BTreeSet<NodeId>,
        has_files: impl Fn(NodeId) -> bool,
    ) -> Result<EvictionGround, Retained> {
        if holders.len() < 2 {
            return Err(Retained::LastCopy);
        }
        holders
            .iter()
            .copied()
            .find(|holder| self.relies_on(*holder) && has_files(*holder))
            .map(EvictionGround::HeldBy)
            .ok_or(Retained::NoOtherHolder)
    }

    /// Allows the deletion of a build's cache, if its dependents can only go by being deleted, too.
    fn deletion(&self, object: Holding, life: Life) -> Result<Evictable, Retained> {
        if let Some(reason) = self.referenced.get(&object) {
            return Err(*reason);
        }

        let mut after = Vec::new();
        for snapshot in self.dependents_of(object) {
            if !self.can_only_be_deleted(snapshot) {
                return Err(Retained::Snapshot);
            }
            after.push(snapshot.id);
        }
        Ok(Evictable {
            ground: EvictionGround::BuildCache(life),
            after,
        })
    }

    /// True if an eviction of this snapshot deletes it. A cache that must exist can instead leave the node for the bucket,
    /// and then still needs its parent and its images.
    fn can_only_be_deleted(&self, snapshot: &Snapshot) -> bool {
        let object = Holding::Snapshot(snapshot.id);
        snapshot.is_build_cache()
            && snapshot.nodes.iter().eq([&self.node])
            && (!self.state.has_feature(RELEASE_0_9)
                || self.deletion(object, snapshot.life).is_ok())
    }
}

fn images_of(spec: &VmSpec) -> impl Iterator<Item = Holding> {
    spec.images().map(Holding::Image)
}

fn used_by(vm: &Vm) -> impl Iterator<Item = Holding> {
    images_of(&vm.spec).chain(vm.source.snapshot().map(Holding::Snapshot))
}

impl State {
    /// What was used on `node` since the state `before`: by a VM, by a build, or by arriving there.
    pub fn used_since(&self, before: &Self, node: NodeId) -> BTreeSet<Holding> {
        let mut used = BTreeSet::new();
        for (_, then, now) in self.vms.all().differences(before.vms.all()) {
            let here = then.into_iter().chain(now).filter(|vm| vm.node == node);
            used.extend(here.flat_map(|vm| used_by(vm)));
        }

        for (id, ..) in self.images.differences(&before.images) {
            let image = Holding::Image(*id);
            if self.is_held_by(image, node) && !before.is_held_by(image, node) {
                used.insert(image);
            }
        }
        for (id, then, now) in self.snapshots.differences(&before.snapshots) {
            if let Some(now) = now.filter(|now| now.nodes.contains(&node))
                && then.is_none_or(|then| !then.nodes.contains(&node) || then.life != now.life)
            {
                used.insert(Holding::Snapshot(*id));
                used.extend(images_of(&now.spec));
            }
        }

        // A build locks the name of its base image before it looks for the image.
        for (id, lease) in &self.leases {
            if let Some(lock) = &lease.lock
                && before
                    .leases
                    .get(id)
                    .is_none_or(|then| then.lock != lease.lock)
            {
                let mut images = self.images.values();
                let image = images
                    .find(|image| image.name == *lock && image.ownership.owner == lease.owner);
                used.extend(image.map(|image| Holding::Image(image.id)));
            }
        }
        used
    }
}

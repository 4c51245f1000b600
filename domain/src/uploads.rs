//! Says which images and snapshots belong in the bucket, and which nodes have their files.

use std::{collections::BTreeSet, iter};

use crate::{Bucket, BucketFile, Holding, NodeId, Snapshot, State, VmSource, holders::HeldFile};

impl State {
    /// The cluster's bucket, unless it may only be read.
    pub fn writable_bucket(&self) -> Option<&Bucket> {
        self.bucket
            .as_ref()
            .filter(|bucket| !bucket.settings.is_read_only)
    }

    /// True for named and scheduled snapshots, and for each VM's latest suspension.
    pub fn belongs_in_bucket(&self, snapshot: &Snapshot) -> bool {
        let is_suspension = self
            .vms
            .get(&snapshot.vm.vm)
            .is_some_and(|vm| vm.source == VmSource::Snapshot(snapshot.id));
        is_suspension || snapshot.is_scheduled || snapshot.is_named() && !snapshot.is_build_cache()
    }

    /// The ancestors that are uploaded only for the sake of `snapshot`: steps of builds, and snapshots of forks. They have
    /// most files in common with it, and would keep these on a node's disk.
    fn hidden_ancestors(&self, snapshot: &Snapshot) -> impl Iterator<Item = &Snapshot> {
        let parent = |child: &Snapshot| self.snapshots.get(&child.parent?).map(AsRef::as_ref);

        iter::successors(parent(snapshot), move |child| parent(child))
            .take_while(|ancestor| !self.belongs_in_bucket(ancestor))
            .filter(|ancestor| !ancestor.is_lost())
    }

    /// A snapshot's images and the snapshot itself, as far as the bucket lacks them.
    fn lacking_for(&self, snapshot: &Snapshot) -> impl Iterator<Item = Holding> {
        snapshot
            .spec
            .images()
            .filter(|id| self.images.get(id).is_some_and(|image| !image.is_in_bucket))
            .map(Holding::Image)
            .chain((!snapshot.is_in_bucket).then_some(Holding::Snapshot(snapshot.id)))
    }

    /// What the bucket still lacks for the sake of `object`: the object itself, and the images and hidden ancestors of a
    /// snapshot. The image of a build is uploaded only for a snapshot.
    pub fn lacking_in_bucket(&self, object: Holding) -> Vec<Holding> {
        match object {
            Holding::Image(id) => {
                let image = self
                    .images
                    .get(&id)
                    .filter(|image| !image.is_in_bucket && !image.is_build_cache());
                image.map(|_| object).into_iter().collect()
            }
            Holding::Snapshot(id) => {
                let Some(snapshot) = self
                    .snapshots
                    .get(&id)
                    .filter(|one| self.belongs_in_bucket(one))
                else {
                    return Vec::new();
                };

                self.hidden_ancestors(snapshot)
                    .chain([snapshot.as_ref()])
                    .flat_map(|one| self.lacking_for(one))
                    .collect()
            }
        }
    }

    /// The objects that nodes hold and have yet to upload. Visits all images and snapshots.
    pub fn awaiting_upload(&self) -> impl Iterator<Item = Holding> {
        let mut lacking = BTreeSet::new();
        if self.writable_bucket().is_some() {
            let images = self.images.keys().copied().map(Holding::Image);
            let snapshots = self.snapshots.keys().copied().map(Holding::Snapshot);
            lacking.extend(
                images
                    .chain(snapshots)
                    .flat_map(|object| self.lacking_in_bucket(object)),
            );
        }
        lacking.into_iter().filter(|object| {
            self.holders_of(*object)
                .is_some_and(|nodes| !nodes.is_empty())
        })
    }

    /// The nodes that hold any object with this file. Empty for the files that belong to only one snapshot.
    pub fn holders_of_shared_file(&self, file: BucketFile) -> BTreeSet<NodeId> {
        match file {
            BucketFile::Base(id) => self.snapshots.holders_of(HeldFile::Memory(id)),
            BucketFile::Layer(id) => self.snapshots.holders_of(HeldFile::Disk(id)),
            BucketFile::Image(sha256) => self.holders_of_blob(&sha256),
            BucketFile::Stream(_) | BucketFile::WorkingSet(_) => BTreeSet::new(),
        }
    }
}

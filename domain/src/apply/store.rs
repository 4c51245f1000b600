//! Configures the bucket, and records its files. Reports about uploads are never refused: the bucket or the upload may
//! be gone.

use std::{collections::BTreeSet, sync::Arc};

use super::{backups, removal, suspensions};
use crate::{
    Actor, BeginUploads, Bucket, BucketFile, BucketSettings, FinishUploads, Holding, Millis,
    NodeId, ObjectKind, Outcome, Problem, Rejection, Response, Safety, Snapshot, State, Upload,
    UploadIds, features::STORE_MOVES,
};

pub(super) fn set(state: &mut State, settings: &BucketSettings) -> Outcome {
    let settings = Arc::new(settings.clone());
    let checks_moves = state.has_feature(STORE_MOVES);

    let Some(bucket) = &mut state.bucket else {
        state.bucket = Some(Bucket {
            settings,
            files: Default::default(),
            uploads: Default::default(),
            backups: Default::default(),
        });
        return Ok(Response::Done);
    };

    if bucket.settings.key_id != settings.key_id || bucket.settings.owner != settings.owner {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Bucket,
            name: bucket.settings.location.url.clone(),
            problem: Problem::OtherBucket,
        });
    }

    if checks_moves && bucket.settings.location != settings.location {
        // Open uploads have written to the old place, and so have the files and backups that ended after the copy was taken.
        bucket.uploads = Default::default();
        bucket.backups = Default::default();
    }
    bucket.settings = settings;
    Ok(Response::Done)
}

pub(super) fn unset(state: &mut State, by: &Actor, force: bool) -> Outcome {
    if let Some(bucket) = &state.bucket
        && !force
    {
        removal::refuse_dependents(
            ObjectKind::Bucket,
            &bucket.settings.location.url,
            only_in_bucket(state, by),
        )?;
    }

    state.bucket = None;
    unmark_incomplete(state, "the store was removed from the cluster");
    Ok(Response::Done)
}

fn only_in_bucket(state: &State, by: &Actor) -> Vec<Problem> {
    let images = state
        .images
        .values()
        .filter(|image| image.is_in_bucket && image.nodes.is_empty())
        .map(|image| removal::dependent(image, by));
    let snapshots = state
        .snapshots
        .values()
        .filter(|snapshot| snapshot.is_in_bucket && snapshot.nodes.is_empty())
        .map(|snapshot| removal::dependent(snapshot, by));

    images.chain(snapshots).collect()
}

pub(super) fn begin_uploads(state: &mut State, now: Millis, command: &BeginUploads) -> Outcome {
    let node = command.node;

    if let Some(bucket) = &mut state.bucket
        && !bucket.settings.is_read_only
        && state.nodes.contains_key(&node)
    {
        for (&file, &id) in &command.uploads {
            let is_free = bucket
                .uploads
                .get(&file)
                .is_none_or(|open| open.node == node);
            if is_free && !bucket.files.contains_key(&file) {
                bucket.uploads.insert(
                    file,
                    Upload {
                        id,
                        node,
                        begun_at: now,
                    },
                );
            }
        }
    }

    Ok(Response::Done)
}

pub(super) fn finish_uploads(state: &mut State, now: Millis, command: &FinishUploads) -> Outcome {
    if let Some(bucket) = &mut state.bucket {
        for (file, uploaded) in &command.files {
            if bucket
                .uploads
                .get(file)
                .is_some_and(|open| open.id == uploaded.id)
            {
                bucket.uploads.remove(file);
                bucket.files.insert(*file, *uploaded);
            }
        }
    }

    for object in &command.objects {
        if state.bucket_has_files_of(*object) {
            mark(state, now, *object);
        }
    }

    Ok(Response::Done)
}

pub(super) fn abandon_uploads(state: &mut State, uploads: &UploadIds) -> Outcome {
    if let Some(bucket) = &mut state.bucket {
        for (file, id) in uploads {
            if bucket.uploads.get(file).is_some_and(|open| open.id == *id) {
                bucket.uploads.remove(file);
            }
        }
    }

    Ok(Response::Done)
}

/// Closes the uploads of a node that left the cluster.
pub(super) fn forget_node(state: &mut State, node: NodeId) {
    if let Some(bucket) = &mut state.bucket {
        let of_others = bucket.uploads.iter().filter(|(_, open)| open.node != node);
        bucket.uploads = of_others.map(|(file, open)| (*file, *open)).collect();
    }
}

pub(super) fn lose_uploads(state: &mut State, uploads: &UploadIds) -> Outcome {
    if let Some(bucket) = &mut state.bucket {
        for (file, id) in uploads {
            if bucket
                .files
                .get(file)
                .is_some_and(|uploaded| uploaded.id == *id)
            {
                backups::forget_file(bucket, file);
            }
        }
    }

    unmark_incomplete(state, "one of its files is missing or damaged in the store");
    Ok(Response::Done)
}

pub(super) fn release_files(state: &mut State) -> Outcome {
    let unneeded = state.unneeded_bucket_files();

    if let Some(bucket) = &mut state.bucket {
        for file in unneeded {
            backups::forget_file(bucket, &file);
            bucket.uploads.remove(&file);
        }
    }

    Ok(Response::Done)
}

fn mark(state: &mut State, now: Millis, object: Holding) {
    match object {
        Holding::Image(id) => {
            if let Some(image) = state.images.get_mut(&id) {
                Arc::make_mut(image).is_in_bucket = true;
            }
        }
        Holding::Snapshot(id) => {
            if let Some(snapshot) = state.snapshots.get_mut(&id) {
                Arc::make_mut(snapshot).is_in_bucket = true;
            }
            suspensions::note_copy(state, now, id);
        }
    }
}

/// Removes the marks of the objects whose files the bucket no longer has. Snapshots without a node are lost for `reason`.
fn unmark_incomplete(state: &mut State, reason: &str) {
    let before = state.clone();

    for image in before.images.values().filter(|image| image.is_in_bucket) {
        if !before.bucket_has_files_of(Holding::Image(image.id))
            && let Some(image) = state.images.get_mut(&image.id)
        {
            Arc::make_mut(image).is_in_bucket = false;
        }
    }

    for snapshot in before
        .snapshots
        .values()
        .filter(|snapshot| snapshot.is_in_bucket)
    {
        if !before.bucket_has_files_of(Holding::Snapshot(snapshot.id))
            && let Some(snapshot) = state.snapshots.get_mut(&snapshot.id).map(Arc::make_mut)
        {
            snapshot.is_in_bucket = false;
            if snapshot.is_lost() {
                reason.clone_into(&mut snapshot.lost);
            }
        }
    }
}

fn has_snapshot(bucket: &Bucket, snapshot: &Snapshot) -> bool {
    snapshot.content.as_ref().is_some_and(|content| {
        matches!(content.safety, Safety::Disk(_)) && bucket.has_all(content.bucket_files())
    })
}

impl State {
    /// True if the bucket has all files of an object. Those of a snapshot's images do not count: they may be lost there
    /// and uploaded again while only the bucket has the snapshot.
    pub fn bucket_has_files_of(&self, object: Holding) -> bool {
        let Some(bucket) = &self.bucket else {
            return false;
        };

        match object {
            Holding::Image(id) => self
                .images
                .get(&id)
                .is_some_and(|image| bucket.has_all(image.bucket_files())),
            Holding::Snapshot(id) => self
                .snapshots
                .get(&id)
                .is_some_and(|snapshot| has_snapshot(bucket, snapshot)),
        }
    }

    /// True if a snapshot can be loaded from the bucket alone.
    pub fn is_whole_in_bucket(&self, snapshot: &Snapshot) -> bool {
        let mut images = snapshot.spec.images().map(|id| self.images.get(&id));
        snapshot.is_in_bucket && images.all(|image| image.is_some_and(|image| image.is_in_bucket))
    }

    /// The complete and open uploads of files that no image or snapshot has, and on which no VM's next capture builds.
    /// Visits the whole state.
    pub fn unneeded_bucket_files(&self) -> BTreeSet<BucketFile> {
        let Some(bucket) = &self.bucket else {
            return BTreeSet::new();
        };

        let mut unneeded: BTreeSet<_> = bucket
            .files
            .keys()
            .chain(bucket.uploads.keys())
            .copied()
            .collect();
        for file in self.files_in_use() {
            unneeded.remove(&file);
        }
        unneeded
    }

    fn files_in_use(&self) -> impl Iterator<Item = BucketFile> {
        let of_images = self.images.values().flat_map(|image| image.bucket_files());

        let of_snapshots = self
            .snapshots
            .values()
            .filter_map(|snapshot| snapshot.content.as_ref())
            .flat_map(|content| {
                content
                    .bucket_files()
                    .chain([BucketFile::WorkingSet(content.stream)])
            });

        let of_captures = self
            .vms
            .values()
            .filter_map(|vm| vm.builds_on())
            .flat_map(|last| {
                let memory = last
                    .files
                    .memory
                    .iter()
                    .map(|used| BucketFile::Base(used.file));
                let disk = last
                    .files
                    .disk
                    .iter()
                    .map(|used| BucketFile::Layer(used.file));
                memory.chain(disk)
            });
        let of_disks = self
            .vms
            .values()
            .flat_map(|vm| vm.disk.iter().flatten().copied())
            .map(BucketFile::Layer);

        of_images
            .chain(of_snapshots)
            .chain(of_captures)
            .chain(of_disks)
    }
}

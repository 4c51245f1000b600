//! Decides which objects of the bucket may be deleted. The agent lists, reads and deletes them.
//!
//! The state records each id before its first object exists, and an id that it has dropped never returns. So garbage
//! stays garbage: any node may delete it, however late.

use std::collections::{BTreeMap, BTreeSet};

use crate::{BackupId, Bucket, State, UploadId};

/// Backups and uploads that may have objects in the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketIds {
    pub backups: BTreeSet<BackupId>,
    pub uploads: BTreeSet<UploadId>,
}

/// What one agent knows about the objects of a bucket under one owner.
#[derive(Debug, Default)]
pub struct Collector {
    /// The ids from states, backups and listings. The caller adds what it lists, and removes what it has deleted.
    pub seen: BucketIds,
    /// The uploads that each backup needs.
    needs: BTreeMap<BackupId, Vec<UploadId>>,
}

impl Bucket {
    /// The uploads that the state or a backup under way needs.
    fn live_uploads(&self) -> impl Iterator<Item = UploadId> {
        let complete = self.files.values().map(|uploaded| uploaded.id);
        let open = self.uploads.values().map(|upload| upload.id);
        complete
            .chain(open)
            .chain(self.backups.held.keys().copied())
    }
}

impl Collector {
    /// Remembers the ids of a state, so that their objects are found later without a listing.
    pub fn note_state(&mut self, bucket: &Bucket) {
        let backups = &bucket.backups;
        self.seen.uploads.extend(bucket.live_uploads());
        self.seen
            .backups
            .extend(backups.kept.keys().chain(&backups.open));
        self.needs.retain(|id, _| backups.kept.contains_key(id));
    }

    /// Remembers what the backup of `state` needs.
    pub fn note_backup(&mut self, id: BackupId, state: &State) {
        let files = state.bucket.iter().flat_map(|bucket| bucket.files.values());
        let uploads: Vec<UploadId> = files.map(|uploaded| uploaded.id).collect();

        self.seen.uploads.extend(&uploads);
        self.seen.backups.insert(id);
        self.needs.insert(id, uploads);
    }

    /// The uploads that each noted backup needs.
    pub fn needs(&self) -> &BTreeMap<BackupId, Vec<UploadId>> {
        &self.needs
    }

    /// The kept backups whose needs are unknown.
    pub fn unread(&self, bucket: &Bucket) -> Vec<BackupId> {
        let kept = bucket.backups.kept.keys().copied();
        kept.filter(|id| !self.needs.contains_key(id)).collect()
    }

    /// Returns what nothing needs, or `None` while a backup is unknown or unread. `bucket` must be from after a read
    /// barrier that followed the last listing. Delete the backups first, so that those in the bucket stay whole.
    pub fn garbage(&self, bucket: &Bucket) -> Option<BucketIds> {
        let backups = &bucket.backups;
        if !backups.is_adopted {
            return None;
        }

        let mut garbage = self.seen.clone();
        garbage
            .backups
            .retain(|id| Some(*id) < backups.newest_id() && !backups.kept.contains_key(id));

        for upload in bucket.live_uploads() {
            garbage.uploads.remove(&upload);
        }
        for id in backups.kept.keys() {
            for upload in self.needs.get(id)? {
                garbage.uploads.remove(upload);
            }
        }
        Some(garbage)
    }
}

impl State {
    /// True if a backup of `earlier` serves as well as one of this state.
    pub fn is_backed_up_by(&self, earlier: &State) -> bool {
        let mut earlier = earlier.clone();
        if let (Some(then), Some(now)) = (&mut earlier.bucket, &self.bucket) {
            then.backups = now.backups.clone();
            // Only a complete backup frees what a broken one holds.
            then.backups.open = None;
            then.uploads = now.uploads.clone();
        }

        *self == earlier
    }
}

//! The backups of the state that are in the bucket, and how long they stay.

use std::collections::BTreeMap;

use super::values::Millis;
use crate::{
    ids::{BackupId, UploadId},
    layout::layouts,
    shared_map::SharedMap,
};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backups {
    /// False from `store set`, a move or a restore until the leader has compared the state with the bucket. Meanwhile the state
    /// may name objects that are gone, and the bucket may have other backups.
    pub is_adopted: bool,
    /// The complete backups. A later one has a greater id, whatever the clocks say.
    pub kept: BTreeMap<BackupId, KeptBackup>,
    /// The latest backup that was begun, unless it is complete.
    pub open: Option<BackupId>,
    /// The uploads that the state has forgotten while a backup was open. That backup may need them.
    /// Each has its size in bytes.
    pub held: SharedMap<UploadId, u64>,
    /// Why the leader cannot write backups or delete objects. Empty if it can.
    pub problem: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptBackup {
    pub taken_at: Millis,
    /// When the next backup was complete. The age counts from then: the last backup of an idle month is not old.
    pub replaced_at: Option<Millis>,
    pub stored_bytes: u64,
    /// True if the backup was found in the bucket. It may have what a restore has dropped, so it is not thinned out.
    pub is_inherited: bool,
}

impl BackupId {
    /// The time in the id.
    pub fn time(self) -> Millis {
        ulid::Ulid(self.0).timestamp_ms()
    }
}

impl Backups {
    pub fn newest(&self) -> Option<(BackupId, &KeptBackup)> {
        self.kept.last_key_value().map(|(id, kept)| (*id, kept))
    }

    pub(crate) fn newest_id(&self) -> Option<BackupId> {
        self.newest().map(|(id, _)| id)
    }

    /// Returns an id that is greater than those of all backups so far.
    pub fn next_id(&self, now: Millis, random: u128) -> BackupId {
        let earliest = self
            .open
            .max(self.newest_id())
            .map_or(0, |id| id.time() + 1);
        BackupId(ulid::Ulid::from_parts(now.max(earliest), random).0)
    }

    /// The backups that are older than `keep`, or too close to others for their age.
    pub fn expired(&self, now: Millis, keep: Millis) -> Vec<BackupId> {
        let expired = self
            .kept
            .iter()
            .filter(|(_, kept)| kept.is_expired(now, keep));
        expired.map(|(id, _)| *id).collect()
    }
}

impl KeptBackup {
    /// A backup stays if it was the newest one at a multiple of a step that doubles with its age. So about two stay for
    /// each doubling of the age.
    fn is_expired(&self, now: Millis, keep: Millis) -> bool {
        let Some(replaced_at) = self.replaced_at else {
            return false;
        };

        let age = now.saturating_sub(replaced_at);
        let step = (age / 4).next_power_of_two();
        let is_spare = !self.is_inherited && self.taken_at / step == replaced_at / step;
        age >= keep || is_spare
    }
}

layouts! {
    struct Backups { is_adopted, kept, open, held, problem }
    struct KeptBackup { taken_at, replaced_at, stored_bytes, is_inherited }
}

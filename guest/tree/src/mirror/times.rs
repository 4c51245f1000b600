//! Dates changes, so that the client can tell the work after an undo from the old state that the undo has restored.
//!
//! Events may be read only after the undo, so all times come from inodes. In doubt a time is too late: the change then comes back.
//!
//! After a boot or an overflow, events are missing, and nothing dates a deletion or the move of a directory. Such a change gets
//! the earliest possible time, just after the last status without changes. That is late enough unless an undo has taken back a
//! later status, and in that case the client asks the user.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::time::{ClockId, clock_gettime};

use super::{Nanos, Status};
use crate::names;

const SECOND: Nanos = 1_000_000_000;

#[derive(Default)]
pub struct Times {
    /// When each path was last changed, moved or deleted. The time of a directory also holds for all below it.
    paths: BTreeMap<Vec<u8>, Nanos>,
    /// The times in the last status. They hold until the next change, in case the client asks again.
    reported: BTreeMap<Vec<u8>, Nanos>,
    latest: Nanos,
    /// All changes are later than this, even if the clock was set back.
    floor: Nanos,
    /// Has the floor of the last status without changes, for the next boot.
    file: PathBuf,
    saved_floor: Nanos,
    /// See [`Status::has_missed_events`].
    pub has_missed_events: bool,
}

impl Times {
    pub fn load(file: PathBuf) -> Self {
        let bytes = fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
        let floor = bytes.map_or(0, Nanos::from_le_bytes);
        Self {
            latest: floor,
            floor,
            file,
            saved_floor: floor,
            has_missed_events: true,
            ..Self::default()
        }
    }

    /// Dates `path` by the inode of `witness`, or of the nearest directory above that.
    pub fn note(&mut self, top: &Path, path: &[u8], witness: &[u8]) {
        let time = inode_time(top, witness);
        let known = self.paths.entry(path.to_vec()).or_default();
        *known = time.max(*known);
        self.latest = self.latest.max(time);
    }

    /// Dates a directory that has had no watch. After missed events it need not be new, so its time says nothing about its files.
    pub fn note_unwatched(&mut self, top: &Path, directory: &[u8]) {
        if self.has_missed_events {
            self.latest = self.latest.max(inode_time(top, directory));
        } else {
            self.note(top, directory, directory);
        }
    }

    /// Adds the times to a `status` that has its changes.
    pub fn report(&mut self, status: &mut Status) {
        for path in status.changes.keys() {
            let noted =
                names::with_ancestors(path).filter_map(|part| self.paths.get(part).copied());
            let time = match (noted.max(), self.reported.get(path)) {
                (noted, Some(&reported)) if noted <= Some(reported) => reported,
                (noted, _) => noted.unwrap_or(0).max(self.floor.saturating_add(1)),
            };
            status.times.insert(path.clone(), time);
            self.latest = self.latest.max(time);
        }
        status.latest = self.latest;
        status.now = now();
        status.has_missed_events = self.has_missed_events;

        // The client acts only on a status without unknown paths.
        if status.unknown.is_empty() {
            self.floor = self.floor.max(self.latest);
            self.paths.clear();
            self.reported.clone_from(&status.times);
            if status.changes.is_empty() {
                self.has_missed_events = false;
                self.save_floor();
            }
        }
    }

    /// If this fails, or a power cut loses it, the client at worst asks about a change.
    fn save_floor(&mut self) {
        if self.floor > self.saved_floor && fs::write(&self.file, self.floor.to_le_bytes()).is_ok()
        {
            self.saved_floor = self.floor;
        }
    }
}

fn inode_time(top: &Path, path: &[u8]) -> Nanos {
    let mut parts = names::with_ancestors(path).chain([&b""[..]]);
    let inode = parts.find_map(|part| top.join(OsStr::from_bytes(part)).symlink_metadata().ok());
    inode.map_or_else(now, |inode| {
        inode
            .ctime()
            .saturating_mul(SECOND)
            .saturating_add(inode.ctime_nsec())
    })
}

fn now() -> Nanos {
    let time = clock_gettime(ClockId::Realtime);
    time.tv_sec * SECOND + time.tv_nsec
}

//! Dates changes, so that the client can tell the work after an undo from the old state that the undo has restored.
//!
//! Events may be read only after the undo, so all times come from inodes. In doubt a time is too late: the change then comes back.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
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
}

impl Times {
    /// Dates `path` by the inode of `witness`, or of the nearest directory above that.
    pub fn note(&mut self, top: &Path, path: &[u8], witness: &[u8]) {
        let mut parts = names::with_ancestors(witness).chain([&b""[..]]);
        let inode =
            parts.find_map(|part| top.join(OsStr::from_bytes(part)).symlink_metadata().ok());
        let time = inode.map_or_else(now, |inode| {
            inode
                .ctime()
                .saturating_mul(SECOND)
                .saturating_add(inode.ctime_nsec())
        });
        let known = self.paths.entry(path.to_vec()).or_default();
        *known = time.max(*known);
        self.latest = self.latest.max(time);
    }

    /// Must be called if events were missed.
    pub fn assume_all_changed(&mut self) {
        self.floor = self.floor.max(now());
        self.reported.clear();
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

        // The client acts only on a status without unknown paths.
        if status.unknown.is_empty() {
            self.floor = self.floor.max(self.latest);
            self.paths.clear();
            self.reported.clone_from(&status.times);
        }
    }
}

fn now() -> Nanos {
    let time = clock_gettime(ClockId::Realtime);
    time.tv_sec * SECOND + time.tv_nsec
}

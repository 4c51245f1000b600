//! Watches new directories until the client has said whether Git ignores them.
//!
//! Without that, their files would have no events, and nobody could tell whether they were written before or after an undo.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::Path,
};

use rustix::fs::inotify::{self, WatchFlags};

use crate::names;

const EVENTS: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::ONLYDIR)
    .union(WatchFlags::DONT_FOLLOW)
    .union(WatchFlags::MASK_ADD);

/// The directory of each watch.
#[derive(Default)]
pub(super) struct NewDirectories(BTreeMap<i32, Vec<u8>>);

impl NewDirectories {
    pub fn path(&self, watch: i32) -> Option<&[u8]> {
        self.0.get(&watch).map(Vec::as_slice)
    }

    /// Watches `path` and the directories below it. Returns the entries that they already have.
    pub fn add(&mut self, events: &OwnedFd, top: &Path, path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut found = Vec::new();
        let mut left = vec![path.to_vec()];
        while let Some(directory) = left.pop() {
            let real = top.join(OsStr::from_bytes(&directory));
            let watch = inotify::add_watch(events, &real, EVENTS)?;
            self.0.insert(watch, directory.clone());

            for entry in fs::read_dir(real)? {
                let entry = entry?;
                let path = names::join(&directory, entry.file_name().as_bytes());
                if entry.file_type()?.is_dir() {
                    left.push(path.clone());
                }
                found.push(path);
            }
        }
        Ok(found)
    }

    /// Ends the watches, except those that the sync itself now uses.
    pub fn clear(&mut self, events: &OwnedFd, is_used: impl Fn(i32) -> bool) {
        for (watch, _) in self.0.extract_if(.., |_, _| true) {
            if !is_used(watch) {
                // A deleted directory has lost its watch already.
                inotify::remove_watch(events, watch).ok();
            }
        }
    }
}

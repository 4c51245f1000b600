//! The files that one client has open.

use std::{
    collections::HashMap,
    io, mem,
    time::{Duration, Instant},
};

use guest::volume::FileId;
use rustix::io::Errno;

use crate::files::tree::Anchor;

const MAX_OPEN: usize = 65_536;
/// In a host folder, each open file takes a descriptor.
const MAX_ANCHORED: usize = 4096;
/// How long a client may take to open its files again on a new connection.
const REOPEN_TIME: Duration = Duration::from_mins(1);

#[derive(Default)]
pub struct OpenFiles {
    /// Opened on this connection.
    current: HashMap<FileId, Option<Anchor>>,
    /// Opened on earlier connections, and not yet on this one.
    earlier: HashMap<FileId, Option<Anchor>>,
    /// `None` without a connection.
    connected_at: Option<Instant>,
    is_changed: bool,
}

impl OpenFiles {
    /// `published` is what the client had open at its last server.
    pub fn connect(&mut self, published: Vec<FileId>) {
        let mut known = mem::take(&mut self.earlier);
        known.extend(self.current.drain());
        self.earlier = published
            .into_iter()
            .map(|id| (id, known.remove(&id).flatten()))
            .collect();
        self.connected_at = Some(Instant::now());
    }

    pub fn disconnect(&mut self) {
        self.connected_at = None;
    }

    pub fn is_connected(&self) -> bool {
        self.connected_at.is_some()
    }

    /// Fails with `ENFILE` if no further file can be opened.
    pub fn check_room(&self, is_host_folder: bool) -> io::Result<()> {
        let limit = if is_host_folder {
            MAX_ANCHORED
        } else {
            MAX_OPEN
        };
        if self.current.len() + self.earlier.len() >= limit {
            return Err(Errno::NFILE.into());
        }
        Ok(())
    }

    pub fn contains(&self, id: FileId) -> bool {
        self.current.contains_key(&id) || self.earlier.contains_key(&id)
    }

    pub fn open(&mut self, id: FileId, anchor: Option<Anchor>) {
        self.close(id);
        self.current.insert(id, anchor);
    }

    pub fn close(&mut self, id: FileId) {
        self.current.remove(&id);
        self.earlier.remove(&id);
        self.is_changed = true;
    }

    pub fn ids(&self) -> Vec<FileId> {
        self.current
            .keys()
            .chain(self.earlier.keys())
            .copied()
            .collect()
    }

    /// Passes the open files to `write` if they have changed.
    pub fn publish(&mut self, write: impl FnOnce(Vec<FileId>) -> io::Result<()>) -> io::Result<()> {
        // A paused guest has a connection, but has not begun to open its files.
        let has_reopened = !self.current.is_empty()
            && self
                .connected_at
                .is_some_and(|at| at.elapsed() > REOPEN_TIME);
        if has_reopened && !self.earlier.is_empty() {
            self.earlier.clear();
            self.is_changed = true;
        }
        if self.is_changed {
            write(self.ids())?;
            self.is_changed = false;
        }
        Ok(())
    }
}

//! Protects files from the sweep while neither the state nor a VM's record refers to them on this node.
//!
//! Downloads, imports, exports, starters and ready forks take a [`FilePin`]. The sweep removes and trims files only
//! through a [`PinWatch`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use domain::{Blob, SnapshotId};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use crate::{files::FileSet, hexadecimal::hex};

/// The pins of a node.
#[derive(Debug, Clone, Default)]
pub struct Pins(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    table: Mutex<Table>,
    /// Locked while the sweep changes [`Table::changing`]. The table stays free, because a disk may take long.
    change: Mutex<()>,
}

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    /// The files of each [`FilePin`].
    pins: BTreeMap<u64, FileSet>,
    /// The snapshot of each pin that has one.
    snapshots: BTreeMap<u64, SnapshotId>,
    /// The files that each [`PinWatch`] has seen pinned.
    watches: BTreeMap<u64, FileSet>,
    /// The file that the sweep has last begun to remove or trim, relative to the data directory.
    changing: Option<String>,
}

impl Pins {
    /// Returns a pin without files.
    pub fn pin(&self) -> FilePin {
        FilePin(Arc::new(self.entry()))
    }

    /// Returns a pin without files. While it exists, the node does not report that a deleted `snapshot` is gone.
    pub fn pin_for(&self, snapshot: SnapshotId) -> FilePin {
        let pin = self.pin();
        self.0.table.lock().snapshots.insert(pin.0.id, snapshot);
        pin
    }

    /// The snapshots that have a pin.
    pub fn snapshots(&self) -> BTreeSet<SnapshotId> {
        self.0.table.lock().snapshots.values().copied().collect()
    }

    /// Starts to note the pinned files. The sweep calls this before it reads the state: a file whose pin ends later
    /// may be needed by a state that the sweep has not seen.
    pub fn watch(&self) -> PinWatch {
        let entry = self.entry();

        let mut table = self.0.table.lock();
        let mut pinned = FileSet::default();
        for files in table.pins.values() {
            pinned.add(files);
        }
        table.watches.insert(entry.id, pinned);
        PinWatch(entry)
    }

    fn entry(&self) -> Entry {
        let mut table = self.0.table.lock();
        table.last_id += 1;
        Entry {
            pins: Arc::clone(&self.0),
            id: table.last_id,
        }
    }
}

/// Removes a pin or a watch from the table when it is dropped.
#[derive(Debug)]
struct Entry {
    pins: Arc<Shared>,
    id: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut table = self.pins.table.lock();
        table.pins.remove(&self.id);
        table.snapshots.remove(&self.id);
        table.watches.remove(&self.id);
    }
}

/// Keeps files unchanged until its last clone is dropped. Pin a file first, and then look whether it exists.
#[derive(Debug, Clone)]
pub struct FilePin(Arc<Entry>);

impl FilePin {
    /// Adds files. Blocks while the sweep removes one of them, which is brief. Files of snapshots may also be trimmed,
    /// which is not: see [`Self::announce`].
    pub fn add(&self, files: &FileSet) {
        self.announce(files);
        if self.may_be_changing() {
            drop(self.0.pins.change.lock());
        }
    }

    /// Adds files, of which the sweep may be changing one. Await [`Self::until_unchanged`] before looking at them.
    pub(crate) fn announce(&self, files: &FileSet) {
        let mut table = self.0.pins.table.lock();
        table.pins.entry(self.0.id).or_default().add(files);
        for seen in table.watches.values_mut() {
            seen.add(files);
        }
    }

    /// Waits until the sweep has completed a change of a file that it began before the file was pinned.
    pub(crate) async fn until_unchanged(&self) {
        if self.may_be_changing() {
            let pins = Arc::clone(&self.0.pins);
            // Fails only if the agent ends.
            let _ending = spawn_blocking(move || drop(pins.change.lock())).await;
        }
    }

    fn may_be_changing(&self) -> bool {
        let table = self.0.pins.table.lock();
        let files = table.pins.get(&self.0.id);
        files
            .zip(table.changing.as_ref())
            .is_some_and(|(files, path)| files.contains(path))
    }

    pub fn files(&self) -> FileSet {
        let table = self.0.pins.table.lock();
        table.pins.get(&self.0.id).cloned().unwrap_or_default()
    }

    /// Adds a file of an image.
    pub fn add_blob(&self, sha256: [u8; 32]) {
        self.add(&FileSet {
            images: [hex(&sha256)].into(),
            ..FileSet::default()
        });
    }

    pub fn add_blobs<'a>(&self, blobs: impl IntoIterator<Item = &'a Blob>) {
        for blob in blobs {
            self.add_blob(blob.sha256);
        }
    }
}

/// See [`Pins::watch`].
#[derive(Debug)]
pub struct PinWatch(Entry);

impl PinWatch {
    /// The files that have been pinned at some time since the watch began.
    pub fn seen(&self) -> FileSet {
        self.0.pins.table.lock().watches[&self.0.id].clone()
    }

    /// Calls `change`, unless the file at the relative `path` is among those [seen](Self::seen). New pins of this file
    /// wait meanwhile.
    pub fn unless_pinned<T>(&self, path: &str, change: impl FnOnce() -> T) -> Option<T> {
        let Entry { pins, id } = &self.0;
        let _change = pins.change.lock();

        let mut table = pins.table.lock();
        if table.watches[id].contains(path) {
            return None;
        }
        table.changing = Some(path.to_owned());
        drop(table);

        Some(change())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        thread,
    };

    use super::*;

    fn base(name: &str) -> FileSet {
        FileSet {
            bases: [name.to_owned()].into(),
            ..FileSet::default()
        }
    }

    #[test]
    fn a_sweep_spares_what_was_pinned_at_any_time_while_it_ran() {
        let pins = Pins::default();
        pins.pin().add(&base("before"));
        let earlier = pins.pin();
        earlier.add(&base("at-start"));

        let watch = pins.watch();
        drop(earlier);
        pins.pin().add(&base("meanwhile"));

        let removed = ["bases/before", "bases/at-start", "bases/meanwhile"]
            .map(|path| watch.unless_pinned(path, || ()).is_some());
        assert_eq!(removed, [true, false, false]);
        assert_eq!(pins.watch().seen(), FileSet::default());
    }

    #[test]
    fn only_a_pin_of_the_file_that_is_being_changed_waits() {
        let pins = Pins::default();
        let watch = pins.watch();
        let is_changed = AtomicBool::new(false);

        thread::scope(|scope| {
            watch.unless_pinned("bases/trimmed", || {
                pins.pin().add(&base("other"));
                scope.spawn(|| {
                    pins.pin().add(&base("trimmed"));
                    assert!(is_changed.load(Ordering::SeqCst));
                });
                while !watch.seen().contains("bases/trimmed") {
                    thread::yield_now();
                }
                is_changed.store(true, Ordering::SeqCst);
            });
        });
    }

    #[test]
    fn a_snapshot_is_pinned_until_its_last_pin_is_dropped() {
        let pins = Pins::default();
        let first = pins.pin_for(SnapshotId(1));
        let second = pins.pin_for(SnapshotId(1));

        drop(first);
        assert_eq!(pins.snapshots(), BTreeSet::from([SnapshotId(1)]));
        drop(second);
        assert_eq!(pins.snapshots(), BTreeSet::new());
    }
}

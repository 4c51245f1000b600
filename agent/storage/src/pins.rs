//! Protects files of images from the collector while the state does not refer to them on this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use domain::Blob;
use parking_lot::Mutex;

type Hashes = BTreeSet<[u8; 32]>;

/// The pins of a node.
#[derive(Debug, Clone, Default)]
pub struct Pins(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    /// The files of each [`BlobPin`].
    pins: BTreeMap<u64, Hashes>,
    /// The files that each [`PinWatch`] has seen pinned.
    watches: BTreeMap<u64, Hashes>,
}

impl Table {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Pins {
    /// Returns a pin without files.
    pub fn pin(&self) -> BlobPin {
        let id = self.0.lock().next_id();
        BlobPin(Arc::new(Entry {
            pins: self.clone(),
            id,
        }))
    }

    /// Starts to note the pinned files. A collection calls this before it reads the state: a file whose pin ends later
    /// may be needed by a state that the collection has not seen.
    pub fn watch(&self) -> PinWatch {
        let mut table = self.0.lock();
        let id = table.next_id();
        let pinned = table.pins.values().flatten().copied().collect();
        table.watches.insert(id, pinned);
        PinWatch(Entry {
            pins: self.clone(),
            id,
        })
    }
}

/// Removes a pin or a watch from the table when it is dropped.
#[derive(Debug)]
struct Entry {
    pins: Pins,
    id: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut table = self.pins.0.lock();
        table.pins.remove(&self.id);
        table.watches.remove(&self.id);
    }
}

/// Keeps files until its last clone is dropped. Pin a file first, and then look whether it exists.
#[derive(Debug, Clone)]
pub struct BlobPin(Arc<Entry>);

impl BlobPin {
    pub fn add(&self, sha256: [u8; 32]) {
        let mut table = self.0.pins.0.lock();
        table.pins.entry(self.0.id).or_default().insert(sha256);
        for seen in table.watches.values_mut() {
            seen.insert(sha256);
        }
    }

    pub fn add_all<'a>(&self, blobs: impl IntoIterator<Item = &'a Blob>) {
        for blob in blobs {
            self.add(blob.sha256);
        }
    }
}

/// See [`Pins::watch`].
#[derive(Debug)]
pub struct PinWatch(Entry);

impl PinWatch {
    /// Calls `remove`, unless the file has been pinned at some time since the watch began. New pins wait meanwhile.
    pub fn unless_pinned<T>(&self, sha256: &[u8; 32], remove: impl FnOnce() -> T) -> Option<T> {
        let table = self.0.pins.0.lock();
        let seen = table.watches.get(&self.0.id)?;
        (!seen.contains(sha256)).then(remove)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_spares_what_was_pinned_at_any_time_while_it_ran() {
        let pins = Pins::default();
        pins.pin().add([1; 32]);
        let earlier = pins.pin();
        earlier.add([2; 32]);

        let watch = pins.watch();
        drop(earlier);
        pins.pin().add([3; 32]);

        let removed = [1, 2, 3].map(|file| watch.unless_pinned(&[file; 32], || file));
        assert_eq!(removed, [Some(1), None, None]);
        assert!(pins.watch().unless_pinned(&[3; 32], || ()).is_some());
    }
}

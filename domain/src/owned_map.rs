//! A map of owned objects by id, with a count for each owner and an index of their files.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    sync::Arc,
};

use crate::{
    holders::{Held, HeldFile, HolderIndex},
    ids::NodeId,
    layout::{LayoutError, Reader, Stored, Writer},
    owners::Owned,
    shared_map::{Iter, SharedMap},
};

/// A map of owned objects. Copies are cheap: see [`SharedMap`], whose read access it provides.
#[derive(Debug, Clone)]
pub struct OwnedMap<I, T> {
    all: SharedMap<I, Arc<T>>,
    /// Number of objects by owner; only owners that have any. Derived from `all`.
    counts: BTreeMap<String, u64>,
    /// Derived from `all`, without `changed`.
    holders: HolderIndex,
    /// The object that [`Self::get_mut`] has returned. The next change of the map indexes it again.
    changed: Option<I>,
}

impl<I: PartialEq, T: PartialEq> PartialEq for OwnedMap<I, T> {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl<I: Eq, T: Eq> Eq for OwnedMap<I, T> {}

impl<I, T> Default for OwnedMap<I, T> {
    fn default() -> Self {
        Self {
            all: SharedMap::default(),
            counts: BTreeMap::new(),
            holders: HolderIndex::default(),
            changed: None,
        }
    }
}

impl<I, T> Deref for OwnedMap<I, T> {
    type Target = SharedMap<I, Arc<T>>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl<I, T> OwnedMap<I, T> {
    /// Number of objects of an owner.
    pub fn count_of(&self, owner: &str) -> u64 {
        self.counts.get(owner).copied().unwrap_or_default()
    }

    /// The owners that have objects, sorted.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        self.counts.keys().map(String::as_str)
    }
}

impl<I: Ord + Clone, T: Owned + Held> OwnedMap<I, T> {
    /// The nodes that hold an object with this file.
    pub fn holders_of(&self, file: HeldFile) -> BTreeSet<NodeId> {
        let changed = self.changed.iter().filter_map(|id| self.all.get(id));
        let unindexed = changed
            .flat_map(|object| object.held_files())
            .filter_map(|(held, node)| (held == file).then_some(node));
        self.holders.nodes(file).chain(unindexed).collect()
    }

    fn index_changed(&mut self) {
        if let Some(object) = self.changed.take().and_then(|id| self.all.get(&id)) {
            self.holders.add(&**object);
        }
    }

    /// Returns an object for changes. The change must not alter the owner; to do that, insert the object again.
    pub fn get_mut(&mut self, id: &I) -> Option<&mut Arc<T>> {
        self.index_changed();

        let object = self.all.get_mut(id)?;
        self.holders.subtract(&**object);
        self.changed = Some(id.clone());
        Some(object)
    }

    /// Changes an object if it exists, under the condition of [`Self::get_mut`].
    pub(crate) fn change(&mut self, id: &I, change: impl FnOnce(&mut T))
    where
        T: Clone,
    {
        if let Some(object) = self.get_mut(id) {
            change(Arc::make_mut(object));
        }
    }

    /// Inserts an object, replacing one with the same id.
    pub fn insert(&mut self, id: I, object: Arc<T>) {
        self.remove(&id);
        let owner = object.ownership().owner.clone();
        *self.counts.entry(owner).or_default() += 1;
        self.holders.add(&*object);
        self.all.insert(id, object);
    }

    /// Removes an object and returns it.
    pub fn remove(&mut self, id: &I) -> Option<Arc<T>> {
        self.index_changed();

        let object = self.all.remove(id)?;
        self.holders.subtract(&*object);
        let owner = &object.ownership().owner;
        if let Some(count) = self.counts.get_mut(owner) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(owner);
            }
        }
        Some(object)
    }

    /// True if the counts and the index match the objects. For checks.
    pub(super) fn is_sound(&self) -> bool {
        let mut counts = BTreeMap::<&str, u64>::new();
        for object in self.all.values() {
            *counts.entry(&object.ownership().owner).or_default() += 1;
        }

        let mut holders = HolderIndex::default();
        for (id, object) in &self.all {
            if self.changed.as_ref() != Some(id) {
                holders.add(&**object);
            }
        }

        let own = self.counts.iter();
        own.map(|(owner, count)| (owner.as_str(), *count))
            .eq(counts)
            && holders == self.holders
    }
}

impl<I: Ord + Clone, T: Owned + Held> FromIterator<(I, Arc<T>)> for OwnedMap<I, T> {
    fn from_iter<A: IntoIterator<Item = (I, Arc<T>)>>(all: A) -> Self {
        let mut map = Self::default();
        for (id, object) in all {
            map.insert(id, object);
        }
        map
    }
}

impl<'a, I, T> IntoIterator for &'a OwnedMap<I, T> {
    type Item = (&'a I, &'a Arc<T>);
    type IntoIter = Iter<'a, I, Arc<T>>;

    fn into_iter(self) -> Self::IntoIter {
        self.all.iter()
    }
}

impl<I: Stored + Ord + Clone, T: Stored + Owned + Held> Stored for OwnedMap<I, T> {
    fn write(&self, writer: &mut Writer) {
        self.all.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

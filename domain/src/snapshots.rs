//! The snapshots of the state, with indexes. Each suspended VM has a snapshot, so commands must not search them all.

use std::{borrow::Cow, collections::BTreeMap, ops::Deref, sync::Arc};

use crate::{
    ids::{SnapshotId, VmId},
    layout::{LayoutError, Reader, Stored, Writer},
    model::{Life, Safety, Snapshot},
    owned_map::OwnedMap,
    shared_map::{Iter, SharedMap},
    snapshot_usage::SnapshotUsage,
};

const FIRST_ID: SnapshotId = SnapshotId(0);
const LAST_ID: SnapshotId = SnapshotId(u128::MAX);

/// All snapshots. Provides the read access of an [`OwnedMap`].
#[derive(Debug, Clone, Default)]
pub struct Snapshots {
    all: OwnedMap<SnapshotId, Snapshot>,
    /// See [`Self::managed`]. Also has all of `changed`.
    managed: SharedMap<SnapshotId, ()>,
    /// Index by parent, without `changed`.
    children: SharedMap<(SnapshotId, SnapshotId), ()>,
    /// Index by the captured VM, which never changes.
    captures: SharedMap<(VmId, SnapshotId), ()>,
    /// Counts those of `changed` as they were before.
    usage: SnapshotUsage,
    /// Snapshots that [`Self::get_mut`] has returned since the last [`Self::reindex`], as they were before.
    changed: BTreeMap<SnapshotId, Arc<Snapshot>>,
}

fn is_managed(snapshot: &Snapshot) -> bool {
    snapshot.is_named()
        || snapshot.is_scheduled
        || snapshot.life != Life::Unbounded
        || snapshot.warm > 0
        || snapshot.has_unsynced_holder()
        || snapshot.replicas > 0
        || !snapshot.copies.is_empty()
        || snapshot
            .content
            .as_ref()
            .is_none_or(|content| content.safety == Safety::Memory)
}

impl Snapshots {
    /// The snapshots that have a name, a schedule, a lifetime, ready forks or requested copies, or are not on disk yet,
    /// ordered by id. The others only hold the state of forks and suspended VMs.
    pub fn managed(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.managed
            .keys()
            .map(|id| &self.all[id])
            .filter(|snapshot| is_managed(snapshot))
    }

    /// The snapshots that were captured from a VM, ordered by id.
    pub fn captured_from(&self, vm: VmId) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.captures
            .range((vm, FIRST_ID)..=(vm, LAST_ID))
            .map(|((_, id), ())| &self.all[id])
    }

    /// True if a snapshot is the parent of another one.
    pub fn has_children(&self, parent: SnapshotId) -> bool {
        self.children
            .range((parent, FIRST_ID)..=(parent, LAST_ID))
            .next()
            .is_some()
            || self
                .changed
                .keys()
                .any(|id| self.all[id].parent == Some(parent))
    }

    /// The present totals.
    pub(crate) fn usage(&self) -> Cow<'_, SnapshotUsage> {
        let mut usage = Cow::Borrowed(&self.usage);
        for (id, counted) in &self.changed {
            usage.to_mut().replace(Some(counted), Some(&self.all[id]));
        }
        usage
    }

    /// Returns a snapshot for changes. The change must not alter the owner or the captured VM.
    pub fn get_mut(&mut self, id: &SnapshotId) -> Option<&mut Arc<Snapshot>> {
        let snapshot = self.all.get_mut(id)?;
        if let Some(parent) = snapshot.parent {
            self.children.remove(&(parent, *id));
        }
        self.managed.insert(*id, ());
        self.changed
            .entry(*id)
            .or_insert_with(|| Arc::clone(snapshot));
        Some(snapshot)
    }

    /// Inserts a snapshot, replacing one with the same id.
    pub fn insert(&mut self, id: SnapshotId, snapshot: Arc<Snapshot>) {
        self.remove(&id);
        self.captures.insert((snapshot.vm.vm, id), ());
        self.usage.replace(None, Some(&snapshot));
        self.all.insert(id, snapshot);
        self.index(id);
    }

    /// Removes a snapshot and returns it.
    pub fn remove(&mut self, id: &SnapshotId) -> Option<Arc<Snapshot>> {
        let snapshot = self.all.remove(id)?;
        if let Some(parent) = snapshot.parent {
            self.children.remove(&(parent, *id));
        }
        self.captures.remove(&(snapshot.vm.vm, *id));
        self.managed.remove(id);
        let counted = self.changed.remove(id);
        self.usage
            .replace(counted.as_deref().or(Some(&snapshot)), None);
        Some(snapshot)
    }

    /// Indexes the changed snapshots. This affects only the speed of queries, never their results.
    pub(crate) fn reindex(&mut self) {
        while let Some((id, counted)) = self.changed.pop_first() {
            self.usage.replace(Some(&counted), Some(&self.all[&id]));
            self.index(id);
        }
    }

    fn index(&mut self, id: SnapshotId) {
        let snapshot = &self.all[&id];
        if let Some(parent) = snapshot.parent {
            self.children.insert((parent, id), ());
        }
        if is_managed(snapshot) {
            self.managed.insert(id, ());
        } else {
            self.managed.remove(&id);
        }
    }

    /// True if all indexes match the snapshots. For checks.
    pub(crate) fn is_sound(&self) -> bool {
        let rebuilt: Self = self
            .iter()
            .map(|(id, snapshot)| (*id, Arc::clone(snapshot)))
            .collect();
        let mut own = self.clone();
        own.reindex();
        self.all.is_sound()
            && own.managed == rebuilt.managed
            && own.children == rebuilt.children
            && own.captures == rebuilt.captures
            && own.usage == rebuilt.usage
    }
}

impl PartialEq for Snapshots {
    fn eq(&self, other: &Self) -> bool {
        self.all == other.all
    }
}

impl Eq for Snapshots {}

impl Deref for Snapshots {
    type Target = OwnedMap<SnapshotId, Snapshot>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl FromIterator<(SnapshotId, Arc<Snapshot>)> for Snapshots {
    fn from_iter<I: IntoIterator<Item = (SnapshotId, Arc<Snapshot>)>>(all: I) -> Self {
        let mut snapshots = Self::default();
        for (id, snapshot) in all {
            snapshots.insert(id, snapshot);
        }
        snapshots
    }
}

impl<'a> IntoIterator for &'a Snapshots {
    type Item = (&'a SnapshotId, &'a Arc<Snapshot>);
    type IntoIter = Iter<'a, SnapshotId, Arc<Snapshot>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl Stored for Snapshots {
    fn write(&self, writer: &mut Writer) {
        self.all.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

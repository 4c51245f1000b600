//! The VMs of the state, indexed by id, name, node and other attributes. The indexes keep commands fast with ten
//! thousand VMs.

use std::{
    collections::BTreeMap,
    ops::{Index, RangeBounds},
    sync::Arc,
};

use crate::{
    ids::{LeaseId, NodeId, SnapshotId, VmId, VolumeId},
    layout::{LayoutError, Reader, Stored, Writer},
    loads::{Load, Loads, Part},
    model::{Life, Millis, Vm, VmSource},
    quotas::Usage,
    shared_map::{Iter, SharedMap},
};

/// A name or name prefix, and the owner.
type Key = (Arc<str>, Arc<str>);

/// Numbers in use. Stored compactly, so that finding free numbers among a thousand needs no lookup of names.
type Numbers = SharedMap<u32, ()>;

/// A label's key and value, the owner of the VMs that have it, and their node.
type Labelled = (Arc<str>, Arc<str>, Arc<str>, NodeId);

/// All VMs. Copies are cheap: see [`SharedMap`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vms {
    all: SharedMap<VmId, Arc<Vm>>,
    /// Index by name and owner. Derived from `all`.
    names: SharedMap<Key, VmId>,
    /// Index of names of the form PREFIX-NUMBER: numbers in use, by prefix and owner. Derived from `names`.
    numbers: SharedMap<Key, Arc<Numbers>>,
    /// Index by source snapshot. Derived from `all`.
    sources: SharedMap<(SnapshotId, VmId), ()>,
    /// VMs with a limited lifetime, ordered by its end. Derived from `all`.
    bounded: SharedMap<(Life, VmId), ()>,
    /// Usage by owner; only owners that have VMs. Derived from `all`.
    used: BTreeMap<String, Usage>,
    /// Index by node; only nodes that have VMs. Derived from `all`.
    nodes: BTreeMap<NodeId, SharedMap<VmId, ()>>,
    /// VMs that are not dormant, by node. Derived from `all`.
    active: SharedMap<(NodeId, VmId), ()>,
    /// Load of each node. Derived from `all`.
    loads: Loads,
    /// Number of VMs by label, owner and node. Derived from `all`.
    labels: SharedMap<Labelled, u32>,
    /// VMs that need devices. Derived from `all`.
    with_devices: SharedMap<VmId, ()>,
    /// Index by mounted volume. Derived from `all`.
    mounts: SharedMap<(VolumeId, VmId), ()>,
}

impl Vms {
    /// Number of VMs.
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// True if there are no VMs.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The underlying map by id, for copies and comparisons.
    pub fn all(&self) -> &SharedMap<VmId, Arc<Vm>> {
        &self.all
    }

    /// Returns the VM with this id.
    pub fn get(&self, id: &VmId) -> Option<&Arc<Vm>> {
        self.all.get(id)
    }

    /// True if a VM has this id.
    pub fn contains_key(&self, id: &VmId) -> bool {
        self.all.contains_key(id)
    }

    /// Returns the owner's VM with this name.
    pub fn named(&self, owner: &str, name: &str) -> Option<&Arc<Vm>> {
        let key = (name.into(), owner.into());
        self.names.get(&key).and_then(|id| self.all.get(id))
    }

    /// Iterates over the VMs with this name, ordered by owner.
    pub fn all_named<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Vm>> + use<'a> {
        let named: Arc<str> = name.into();
        let from = self.names.range((Arc::clone(&named), "".into())..);
        from.take_while(move |((name, _), _)| *name == named)
            .filter_map(|(_, id)| self.all.get(id))
    }

    /// Numbers of the owner's VMs named `PREFIX-NUMBER`, ascending.
    pub fn numbers_of(&self, owner: &str, prefix: &str) -> impl Iterator<Item = u32> {
        let all = self.numbers.get(&(prefix.into(), owner.into()));
        all.into_iter().flat_map(|all| all.keys().copied())
    }

    /// VMs whose source is `snapshot`, ordered by id.
    pub fn made_from(&self, snapshot: SnapshotId) -> impl Iterator<Item = &Arc<Vm>> {
        let all = (snapshot, VmId(0))..=(snapshot, VmId(u128::MAX));
        self.sources
            .range(all)
            .filter_map(|((_, id), ())| self.all.get(id))
    }

    /// VMs whose lifetime ends at or before `now`, earliest first.
    pub fn ending_by(&self, now: Millis) -> impl Iterator<Item = VmId> {
        let from = (Life::Until(0), VmId(0));
        let all = self
            .bounded
            .range(from..=(Life::Until(now), VmId(u128::MAX)));
        all.map(|((_, id), ())| *id)
    }

    /// VMs bound to a lease.
    pub fn leased(&self, lease: LeaseId) -> impl Iterator<Item = VmId> {
        let life = Life::Leased(lease);
        let all = self
            .bounded
            .range((life, VmId(0))..=(life, VmId(u128::MAX)));
        all.map(|((_, id), ())| *id)
    }

    /// All VMs, ordered by name, then by owner.
    pub fn by_name(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.names.values().filter_map(|id| self.all.get(id))
    }

    /// VMs of a node, ordered by id.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let ids = self.nodes.get(&node).into_iter().flat_map(SharedMap::keys);
        ids.filter_map(|id| self.all.get(id))
    }

    /// VMs of a node that are not [dormant](Vm::is_dormant), ordered by id.
    pub fn active_of(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        self.active
            .range((node, VmId(0))..=(node, VmId(u128::MAX)))
            .filter_map(|((_, id), ())| self.all.get(id))
    }

    /// VMs that need devices while they run, ordered by id.
    pub fn with_devices(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.with_devices.keys().filter_map(|id| self.all.get(id))
    }

    /// VMs that mount a volume, in any state, ordered by id.
    pub fn mounting(&self, volume: VolumeId) -> impl Iterator<Item = &Arc<Vm>> {
        self.mounts
            .range((volume, VmId(0))..=(volume, VmId(u128::MAX)))
            .filter_map(|((_, id), ())| self.all.get(id))
    }

    /// Number of VMs of a node.
    pub fn count_of(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, SharedMap::len)
    }

    /// Resources that the VMs of a node take.
    pub fn load_of(&self, node: NodeId) -> Load {
        self.loads.of(node)
    }

    /// Counts no load for the existing VMs. Only for predictions.
    pub(crate) fn forget_loads(&mut self) {
        self.loads = Loads::default();
    }

    /// True if a lineage has VMs with this memory size on the node that should have a process.
    pub fn has_line(&self, node: NodeId, lineage: VmId, memory_bytes: u64) -> bool {
        self.loads.has(node, lineage, memory_bytes)
    }

    /// Nodes that have VMs with a label, in no particular order and possibly repeated. Counts the VMs of `owner`, or of
    /// all owners if it is `None`.
    pub fn nodes_labelled(
        &self,
        key: &str,
        value: &str,
        owner: Option<&str>,
    ) -> impl Iterator<Item = NodeId> {
        let key: Arc<str> = key.into();
        let value: Arc<str> = value.into();
        let from = (
            Arc::clone(&key),
            Arc::clone(&value),
            owner.unwrap_or_default().into(),
            0,
        );

        self.labels
            .range(from..)
            .map(|(found, _)| found)
            .take_while(move |(found, has, of, _)| {
                *found == key && *has == value && owner.is_none_or(|owner| owner == &**of)
            })
            .map(|(_, _, _, node)| *node)
    }

    /// Nodes that have VMs.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied()
    }

    /// All VMs with their ids, ordered by id.
    pub fn iter(&self) -> Iter<'_, VmId, Arc<Vm>> {
        self.all.iter()
    }

    /// All VMs, ordered by id.
    pub fn values(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.all.values()
    }

    /// VMs with ids in a range.
    pub fn range<R: RangeBounds<VmId>>(&self, range: R) -> impl Iterator<Item = (&VmId, &Arc<Vm>)> {
        self.all.range(range)
    }

    /// Resources used by an owner's VMs.
    pub fn used_by(&self, owner: &str) -> Usage {
        self.used.get(owner).copied().unwrap_or_default()
    }

    /// Owners that have VMs, sorted.
    pub fn owners(&self) -> impl Iterator<Item = &str> {
        self.used.keys().map(String::as_str)
    }

    /// Changes a VM and updates the indexes. Returns `None` if it does not exist. The change must not alter the name,
    /// owner, node, labels, devices or volumes; to do that, insert the VM again.
    pub fn change<R>(&mut self, id: &VmId, change: impl FnOnce(&mut Vm) -> R) -> Option<R> {
        let vm = Arc::make_mut(self.all.get_mut(id)?);
        let old_usage = Usage::of_vm(vm);
        let old_source = vm.source;
        let old_life = vm.life;
        let old_part = Part::of(vm);

        let changed = change(vm);

        let usage = Usage::of_vm(vm);
        let owner = &vm.ownership.owner;
        self.loads.change(old_part, Part::of(vm));
        if vm.is_dormant() {
            self.active.remove(&(vm.node, *id));
        } else {
            self.active.insert((vm.node, *id), ());
        }
        if old_source != vm.source {
            if let VmSource::Snapshot(snapshot) = old_source {
                self.sources.remove(&(snapshot, *id));
            }
            if let VmSource::Snapshot(snapshot) = vm.source {
                self.sources.insert((snapshot, *id), ());
            }
        }
        if old_life != vm.life {
            self.bounded.remove(&(old_life, *id));
            if vm.life != Life::Unbounded {
                self.bounded.insert((vm.life, *id), ());
            }
        }
        if old_usage != usage
            && let Some(used) = self.used.get_mut(owner)
        {
            *used = used.minus(old_usage).plus(usage);
        }
        Some(changed)
    }

    /// Inserts a VM, replacing one with the same id.
    pub fn insert(&mut self, id: VmId, vm: Arc<Vm>) {
        self.remove(&id);

        self.index_name(id, &vm);
        if let VmSource::Snapshot(snapshot) = vm.source {
            self.sources.insert((snapshot, id), ());
        }
        if vm.life != Life::Unbounded {
            self.bounded.insert((vm.life, id), ());
        }
        let used = self.used.entry(vm.ownership.owner.clone()).or_default();
        *used = used.plus(Usage::of_vm(&vm));
        self.nodes.entry(vm.node).or_default().insert(id, ());
        self.loads.change(None, Part::of(&vm));
        if !vm.is_dormant() {
            self.active.insert((vm.node, id), ());
        }
        for label in labels(&vm) {
            match self.labels.get_mut(&label) {
                Some(count) => *count += 1,
                None => drop(self.labels.insert(label, 1)),
            }
        }
        if vm.spec.has_devices() {
            self.with_devices.insert(id, ());
        }
        for (_, mount) in vm.spec.present_volumes() {
            self.mounts.insert((mount.volume, id), ());
        }

        self.all.insert(id, vm);
    }

    fn index_name(&mut self, id: VmId, vm: &Vm) {
        let key = key(vm);
        if let Some((series, number)) = numbered(&key) {
            match self.numbers.get_mut(&series) {
                Some(known) => drop(Arc::make_mut(known).insert(number, ())),
                None => {
                    let first = Numbers::from_iter([(number, ())]);
                    self.numbers.insert(series, Arc::new(first));
                }
            }
        }
        self.names.insert(key, id);
    }

    /// Removes a VM and returns it.
    pub fn remove(&mut self, id: &VmId) -> Option<Arc<Vm>> {
        let vm = self.all.remove(id)?;

        self.unindex_name(id, &vm);
        if let VmSource::Snapshot(snapshot) = vm.source {
            self.sources.remove(&(snapshot, *id));
        }
        self.bounded.remove(&(vm.life, *id));
        self.with_devices.remove(id);
        for (_, mount) in vm.spec.present_volumes() {
            self.mounts.remove(&(mount.volume, *id));
        }
        self.active.remove(&(vm.node, *id));

        let owner = &vm.ownership.owner;
        if let Some(used) = self.used.get_mut(owner) {
            *used = used.minus(Usage::of_vm(&vm));
            if used.vms == 0 {
                self.used.remove(owner);
            }
        }
        if let Some(on_node) = self.nodes.get_mut(&vm.node) {
            on_node.remove(id);
            if on_node.is_empty() {
                self.nodes.remove(&vm.node);
            }
        }
        self.loads.change(Part::of(&vm), None);

        for label in labels(&vm) {
            if let Some(count) = self.labels.get_mut(&label) {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.labels.remove(&label);
                }
            }
        }
        Some(vm)
    }

    fn unindex_name(&mut self, id: &VmId, vm: &Vm) {
        let key = key(vm);
        if self.names.get(&key) == Some(id) {
            self.names.remove(&key);
            if let Some((series, number)) = numbered(&key)
                && let Some(known) = self.numbers.get_mut(&series)
            {
                Arc::make_mut(known).remove(&number);
                if known.is_empty() {
                    self.numbers.remove(&series);
                }
            }
        }
    }

    /// True if all indexes match the VMs. For checks.
    pub(super) fn is_sound(&self) -> bool {
        self.all
            .iter()
            .map(|(id, vm)| (*id, Arc::clone(vm)))
            .collect::<Self>()
            == *self
    }
}

/// The VM's entries in the label index.
fn labels(vm: &Vm) -> impl Iterator<Item = Labelled> {
    let owner: Arc<str> = vm.ownership.owner.as_str().into();
    let node = vm.node;
    vm.labels.iter().map(move |(key, value)| {
        let key = key.as_str().into();
        let value = value.as_str().into();
        (key, value, Arc::clone(&owner), node)
    })
}

fn key(vm: &Vm) -> Key {
    (vm.name.as_str().into(), vm.ownership.owner.as_str().into())
}

/// Splits a name of the form PREFIX-NUMBER. Returns `None` for other names and for numbers with a leading zero: `01`
/// and `1` are different names.
fn numbered((name, owner): &Key) -> Option<(Key, u32)> {
    let (prefix, number) = name.rsplit_once('-')?;
    if number.starts_with('0') {
        return None;
    }
    let number = number.parse().ok()?;
    Some(((prefix.into(), Arc::clone(owner)), number))
}

impl FromIterator<(VmId, Arc<Vm>)> for Vms {
    fn from_iter<I: IntoIterator<Item = (VmId, Arc<Vm>)>>(all: I) -> Self {
        let mut vms = Self::default();
        for (id, vm) in all {
            vms.insert(id, vm);
        }
        vms
    }
}

impl<'a> IntoIterator for &'a Vms {
    type Item = (&'a VmId, &'a Arc<Vm>);
    type IntoIter = Iter<'a, VmId, Arc<Vm>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// # Panics
///
/// If there is no such VM.
impl Index<&VmId> for Vms {
    type Output = Arc<Vm>;

    fn index(&self, id: &VmId) -> &Arc<Vm> {
        &self.all[id]
    }
}

impl Stored for Vms {
    fn write(&self, writer: &mut Writer) {
        self.all.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

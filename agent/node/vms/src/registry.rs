//! The handles of a node's VMs, with indexes that keep thousands of VMs without a process out of the way.

use std::collections::{BTreeMap, BTreeSet};

use domain::VmId;

use super::handle::VmHandle;

#[derive(Debug, Default)]
pub(super) struct Registry {
    handles: BTreeMap<VmId, VmHandle>,
    /// VMs that have a process, or have changed since [`Self::take_active`].
    active: BTreeSet<VmId>,
    /// The user ids in use, ascending.
    users: Vec<u32>,
}

impl Registry {
    pub fn all(&self) -> &BTreeMap<VmId, VmHandle> {
        &self.handles
    }

    pub fn get(&self, vm: &VmId) -> Option<&VmHandle> {
        self.handles.get(vm)
    }

    /// Registers a VM, in place of one with the same id.
    pub fn insert(&mut self, vm: VmId, handle: VmHandle) {
        self.remove(&vm);
        if let Some((uid, _)) = handle.user {
            self.users
                .insert(self.users.partition_point(|used| *used < uid), uid);
        }
        *handle.id.lock() = vm;
        self.active.insert(vm);
        self.handles.insert(vm, handle);
    }

    pub fn remove(&mut self, vm: &VmId) -> Option<VmHandle> {
        let handle = self.handles.remove(vm)?;
        if let Some((uid, _)) = handle.user
            && let Ok(position) = self.users.binary_search(&uid)
        {
            self.users.remove(position);
        }
        self.active.remove(vm);
        Some(handle)
    }

    /// The lowest unused user id from `first` on.
    pub fn free_user(&self, first: u32) -> u32 {
        self.users
            .iter()
            .fold(first, |free, used| free + u32::from(*used == free))
    }

    /// Records that the condition of a VM has changed.
    pub fn mark_active(&mut self, vm: VmId) {
        self.active.insert(vm);
    }

    pub fn active(&self) -> impl Iterator<Item = (VmId, &VmHandle)> {
        self.active
            .iter()
            .filter_map(|vm| Some((*vm, self.handles.get(vm)?)))
    }

    /// Returns the active VMs. Those without a process are then no longer active until they change again.
    pub fn take_active(&mut self) -> BTreeSet<VmId> {
        let active = self.active.clone();
        self.active.retain(|vm| {
            self.handles
                .get(vm)
                .is_some_and(|handle| handle.process().is_some())
        });
        active
    }
}

//! Who owns and who sees each kind of object.

use crate::{
    kind::ObjectKind,
    model::{Image, Map, Operation, Snapshot, Vm, Volume},
    owners::{Actor, Captured, Owned, Ownership},
};

impl Owned for Image {
    const KIND: ObjectKind = ObjectKind::Image;
    fn ownership(&self) -> &Ownership {
        &self.ownership
    }
    fn ownership_mut(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
    fn shown_name(&self) -> String {
        self.name.clone()
    }
}

impl Owned for Vm {
    const KIND: ObjectKind = ObjectKind::Vm;
    fn ownership(&self) -> &Ownership {
        &self.ownership
    }
    fn ownership_mut(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
    fn shown_name(&self) -> String {
        self.name.clone()
    }
}

impl Owned for Snapshot {
    const KIND: ObjectKind = ObjectKind::Snapshot;
    fn ownership(&self) -> &Ownership {
        &self.ownership
    }
    fn ownership_mut(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
    fn shown_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }
}

impl Owned for Map {
    const KIND: ObjectKind = ObjectKind::Map;
    fn ownership(&self) -> &Ownership {
        &self.ownership
    }
    fn ownership_mut(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
    fn shown_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }
}

impl Owned for Volume {
    const KIND: ObjectKind = ObjectKind::Volume;
    fn ownership(&self) -> &Ownership {
        &self.ownership
    }
    fn ownership_mut(&mut self) -> &mut Ownership {
        &mut self.ownership
    }
    fn shown_name(&self) -> String {
        self.name.clone()
    }
}

impl Operation {
    /// True if `by` may see the operation. Operations are visible only to their owner and to administrators.
    pub fn is_seen_by(&self, by: &Actor) -> bool {
        by.sees(&self.owner)
    }
}

impl Captured {
    /// Describes a VM as it is now.
    pub fn of(vm: &Vm) -> Self {
        Self {
            vm: vm.id,
            name: vm.name.clone(),
            owner: vm.ownership.owner.clone(),
        }
    }
}

//! Owners: who makes a request, who owns an object, and who else may see it.
//!
//! An owner is only a name. Owners are not created: an owner exists once a certificate or an object names it.

use std::collections::BTreeSet;

use crate::{ids::VmId, kind::ObjectKind, layout::layouts, model::State, response::Rejection};

/// Owner for requests through the Unix socket, and for the cluster's own actions.
pub const LOCAL_OWNER: &str = "admin";

/// Stands for all owners where an owner can be named.
pub const EVERYONE: &str = "everyone";

/// The user on whose behalf a command or lookup runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Actor {
    /// The user's owner name. New objects get this owner, and names without an owner refer to its objects first.
    pub owner: String,
    /// True if the user sees the objects of all owners.
    pub is_admin: bool,
}

impl Actor {
    /// Creates an ordinary user of `owner`.
    pub fn user(owner: impl Into<String>) -> Self {
        Self {
            owner: owner.into(),
            is_admin: false,
        }
    }

    /// Creates an administrator who acts for `owner`.
    pub fn admin(owner: impl Into<String>) -> Self {
        Self {
            owner: owner.into(),
            is_admin: true,
        }
    }

    /// The cluster itself, for nodes' reports and internal work.
    pub fn cluster() -> Self {
        Self::admin(LOCAL_OWNER)
    }

    /// True if the user may see unshared objects of `owner`.
    pub fn sees(&self, owner: &str) -> bool {
        self.is_admin || self.owner == owner
    }
}

/// The owner of an object, and the users that it is shared with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    pub owner: String,
    /// Whether the object is shared with everybody.
    pub everyone: bool,
    /// The owners that the object is shared with.
    pub shared_with: BTreeSet<String>,
}

impl Ownership {
    /// Creates the ownership of an unshared object.
    pub fn of(owner: impl Into<String>) -> Self {
        Self {
            owner: owner.into(),
            everyone: false,
            shared_with: BTreeSet::new(),
        }
    }

    /// True if `by` may see the object, and use it as far as the user's role allows.
    pub fn is_seen_by(&self, by: &Actor) -> bool {
        by.sees(&self.owner) || self.everyone || self.shared_with.contains(&by.owner)
    }

    /// True if `by` may change, share and delete the object.
    pub fn is_ruled_by(&self, by: &Actor) -> bool {
        by.sees(&self.owner)
    }
}

/// An object with an owner and a name.
pub trait Owned {
    /// The kind of object, for messages.
    const KIND: ObjectKind;
    /// The object's ownership.
    fn ownership(&self) -> &Ownership;
    /// The object's ownership, mutable.
    fn ownership_mut(&mut self) -> &mut Ownership;
    /// The object's name, without its owner. The id if it has no name.
    fn shown_name(&self) -> String;

    /// The name that `by` must use for the object: with the owner's name in front if `by` is another owner.
    fn name_for(&self, by: &Actor) -> String {
        let name = self.shown_name();
        match &self.ownership().owner {
            owner if *owner == by.owner => name,
            owner => format!("{owner}/{name}"),
        }
    }

    /// Refuses users who may see the object but not change it. Callers must check visibility first.
    ///
    /// # Errors `NotOwner`.
    fn check_ruled_by(&self, by: &Actor) -> Result<(), Rejection> {
        if self.ownership().is_ruled_by(by) {
            return Ok(());
        }
        Err(Rejection::NotOwner {
            kind: Self::KIND,
            name: self.name_for(by),
        })
    }
}

/// A captured VM, as it was at the capture. It may have been deleted since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Captured {
    pub vm: VmId,
    /// The VM's name at the capture.
    pub name: String,
    /// The VM's owner at the capture.
    pub owner: String,
}

impl Captured {
    /// True if `by` may know about the VM. After the VM's deletion only its owner may, even if it was shared before.
    pub fn is_seen_by(&self, state: &State, by: &Actor) -> bool {
        match state.vms.get(&self.vm) {
            Some(vm) => vm.ownership.is_seen_by(by),
            None => by.sees(&self.owner),
        }
    }
}

layouts! {
    struct Actor { owner, is_admin }
    struct Ownership { owner, everyone, shared_with }
    struct Captured { vm, name, owner }
}

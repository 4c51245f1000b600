//! Commands for egress policies and their secrets.

use crate::{
    authority::Fingerprint,
    egress::{Policy, PolicyChange},
    layout::layouts,
    model::{Labels, Vault},
};

/// Changes a VM's egress policy. Answered with `Response::Vm`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetEgress {
    pub vm: String,
    pub change: PolicyChange,
}

/// Sets or removes the widest policy of an owner. The owner [`crate::EVERYONE`] stands for all owners without a limit
/// of their own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetEgressLimit {
    pub owner: String,
    pub limit: Option<Policy>,
}

/// Stores the vault, unless `authority` can already open one. Replacing a vault deletes its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateVault {
    /// The authority that the proposing node uses.
    pub authority: Fingerprint,
    pub vault: Vault,
}

/// Stores a secret of the proposing owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PutSecret {
    pub name: String,
    /// The value, encrypted with the vault's key.
    pub sealed: Vec<u8>,
    /// `None` keeps the labels of an existing secret.
    pub labels: Option<Labels>,
    /// Whether an existing secret gets the new value.
    pub replace: bool,
}

/// Deletes a secret of the proposing owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteSecret {
    pub name: String,
}

layouts! {
    struct SetEgress { vm, change }
    struct SetEgressLimit { owner, limit }
    struct CreateVault { authority, vault }
    struct PutSecret { name, sealed, labels, replace }
    struct DeleteSecret { name }
}

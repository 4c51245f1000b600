//! How long objects are kept.

use super::Millis;
use crate::{
    ids::{LeaseId, MapId, SnapshotId, VmId},
    layout::layouts,
};

/// A label of the machines of `fpagent dev`. Its value is the machine's name, which tells it from its forks.
pub const WORKTREE_LABEL: &str = "forkypig.worktree";

/// How long an object is kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Life {
    /// Until a user deletes it.
    #[default]
    Unbounded,
    /// Until this time.
    Until(Millis),
    /// Until this lease ends.
    Leased(LeaseId),
}

/// A lease that a client renews while it is connected. Objects bound to the lease are deleted when the lease ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    pub owner: String,
    /// How long the lease lasts after a renewal, in milliseconds.
    pub ttl: Millis,
    /// When the lease ends unless it is renewed.
    pub expires_at: Millis,
    /// Creation time.
    pub created_at: Millis,
    /// The name of the lock that the lease holds. No other lease of the owner holds the same.
    pub lock: Option<String>,
}

/// Objects whose lifetime is over.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Overdue {
    /// Expired leases.
    pub leases: Vec<LeaseId>,
    /// Expired VMs.
    pub vms: Vec<VmId>,
    /// Expired snapshots.
    pub snapshots: Vec<SnapshotId>,
    /// Ended maps whose retention time is over.
    pub maps: Vec<MapId>,
}

impl Overdue {
    /// True if nothing has expired.
    pub fn is_empty(&self) -> bool {
        let kept = self.leases.is_empty() && self.maps.is_empty();
        kept && self.vms.is_empty() && self.snapshots.is_empty()
    }
}

layouts! {
    enum Life { 0: Unbounded, 1: Until(at), 2: Leased(lease) }
    struct Lease { owner, ttl, expires_at, created_at; 1: lock in "templates" }
}

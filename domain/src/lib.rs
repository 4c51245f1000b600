//! The desired state of a cluster, the commands that change it, and the pure function [`apply()`] that connects them.
//! [`codec`] encodes them for disk and network, in a form that [`version`] and [`features`] allow.
//!
//! This crate uses no clock, no randomness, no I/O and no unordered maps. All members therefore compute the same state
//! from the same commands. Only the Raft state machine changes the state; all other parts read it.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod apply;
mod authority;
mod auxiliary;
pub mod codec;
mod collector;
mod command;
pub mod compatible;
mod copies;
pub mod cpu_model;
mod devices;
pub mod egress;
mod estimates;
mod events;
pub mod features;
mod footprint;
pub mod history;
mod holders;
mod ids;
mod invariants;
mod isolation;
mod kind;
mod layout;
mod limits;
mod loads;
mod migrate;
mod model;
pub mod names;
mod owned_map;
mod owners;
mod parts;
mod placement;
mod problem;
mod proposal;
mod published;
mod quota_usage;
mod quotas;
mod redundancy;
mod requests;
mod resized;
mod response;
mod restore_access;
mod restore_backup;
mod restore_conflicts;
mod restore_log;
mod restore_secrets;
mod retention;
mod shared_map;
mod sizes;
mod snapshot_usage;
mod snapshots;
mod space;
mod upgrades;
mod uploads;
pub mod version;
mod visibility;
mod vms;

pub use self::estimates::{CHILD_BYTES, QEMU_BYTES, memory_of_boot, memory_of_fork};
pub use self::kind::ObjectKind;
pub use apply::{
    BUILD_LEASE, PlacementRequest, SHUTDOWN_SESSIONS, UPLOAD_TIME, apply, dependents_of_image,
    dependents_of_snapshot, find_device, memory_of_children, places_of_boots, places_of_fork,
};
pub use authority::*;
pub use collector::{BucketIds, Collector};
pub use command::*;
pub use copies::CopyHints;
pub use events::{Audience, BadPosition, Event, EventKind, Events, KEPT_EVENTS, Subject};
pub use holders::{Held, HeldFile};
pub use ids::*;
pub use invariants::{Violation, check};
pub use limits::*;
pub use loads::Load;
pub use model::*;
pub use owned_map::OwnedMap;
pub use owners::*;
pub use problem::BOOT_DISK_OFFER;
pub use problem::{Problem, Resource};
pub use proposal::*;
pub use published::Published;
pub use quotas::*;
pub use requests::{RequestRecord, Requests};
pub use response::*;
pub use restore_backup::Users;
pub use retention::{BUILD_MARK, BUILD_PREFIX, Evictable, Retained, Retention};
pub use shared_map::SharedMap;
pub use snapshots::Snapshots;
pub use space::SnapshotSpace;
pub use vms::Vms;

use self::version::FIRST;

/// Minimum number of request outcomes that are kept.
pub const KEPT_REQUESTS: usize = 10_000;

/// Maximum number of ended operations that are kept.
pub const KEPT_OPERATIONS: usize = 1_000;

/// Maximum number of removed nodes whose records are kept.
pub const KEPT_REMOVED: usize = 32;

/// Maximum number of children of one fork.
pub const MAX_CHILDREN: u32 = 1_000;

/// Maximum number of members of a group.
pub const MAX_MEMBERS: u32 = 16;

impl Default for State {
    fn default() -> Self {
        Self {
            cluster: None,
            version: FIRST,
            next_node: 1,
            nodes: Default::default(),
            removed: Default::default(),
            tokens: Default::default(),
            certificates: Default::default(),
            quotas: Default::default(),
            leases: Default::default(),
            images: Default::default(),
            vms: Default::default(),
            snapshots: Default::default(),
            operations: Default::default(),
            maps: Default::default(),
            tombstones: Default::default(),
            requests: Default::default(),
            events: Default::default(),
            forgotten: None,
            replacement: None,
            features: Default::default(),
            egress_limits: Default::default(),
            vault: None,
            secrets: Default::default(),
            builds: Default::default(),
            bucket: None,
            second_copies: Default::default(),
            volumes: Default::default(),
            isolation_limits: Default::default(),
            review: Default::default(),
            is_trial: false,
        }
    }
}

impl State {
    /// Creates the state of a cluster that has not been founded yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// True if VMs with this specification boot from their disk, through firmware.
    pub fn boots_from_disk(&self, spec: &VmSpec) -> bool {
        self.images
            .get(&spec.image)
            .is_some_and(|image| image.firmware.is_some())
    }

    /// Returns a node's name, or its number if the node is unknown.
    pub fn node_name(&self, node: NodeId) -> String {
        let found = self.nodes.get(&node);
        found.map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    /// True if the node was a member and has been removed. False for numbers that this state has not assigned yet: such
    /// a node may have joined in an entry that is not applied here yet, or that a restore has lost.
    pub fn was_removed(&self, node: NodeId) -> bool {
        node < self.next_node
            && !self.nodes.contains_key(&node)
            && !self.review.skipped_nodes.contains(&node)
    }
}

#[cfg(test)]
mod tests;

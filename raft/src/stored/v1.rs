//! Version 1 of the storage formats.
//!
//! Each file contains the formats of related types of [`crate::state`]. bincode writes variants as numbers and fields
//! without names, so the order of variants and fields is part of the format.
#![allow(missing_docs)] // The original types and fields are documented in `crate::state`.

mod command;
mod event;
mod ids;
mod map;
pub(super) mod membership;
mod outcome;
mod owners;
mod snapshot;
mod vm;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::{command::Proposal, outcome::Outcome};
use self::{
    event::Event,
    ids::{Id, Millis, NodeId, ObjectId},
    map::Map,
    membership::{Certificate, Node, RemovedNode, Replacement, Token},
    outcome::Requests,
    owners::{Lease, Quota},
    snapshot::{Operation, Snapshot},
    vm::{Image, Vm},
};
use super::mirror::{Mirror, mirrors};
use crate::state as m;

mirrors! {
    struct State {
        cluster: Option<Id>,
        version: u32,
        next_node: NodeId,
        nodes: BTreeMap<NodeId, Box<Node>>,
        removed: BTreeMap<NodeId, Box<RemovedNode>>,
        tokens: BTreeMap<Id, Token>,
        certificates: BTreeMap<Id, Certificate>,
        quotas: BTreeMap<String, Quota>,
        leases: BTreeMap<Id, Lease>,
        images: BTreeMap<Id, Box<Image>>,
        vms: BTreeMap<Id, Box<Vm>>,
        snapshots: BTreeMap<Id, Box<Snapshot>>,
        operations: BTreeMap<Id, Box<Operation>>,
        maps: BTreeMap<Id, Box<Map>>,
        tombstones: BTreeMap<ObjectId, Tombstone>,
        requests: Requests,
        events: BTreeMap<u64, Box<Event>>,
        forgotten: Option<Forgotten>,
        replacement: Option<Box<Replacement>>;
        without ports, firmware, first_boots, layers, devices, released, keys, serving
    }
    struct Forgotten { from: Millis, to: Millis }
    struct Tombstone { name: String, nodes: BTreeSet<NodeId>, created_at: Millis }
}

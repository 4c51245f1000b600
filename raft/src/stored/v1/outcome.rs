//! Outcomes of commands, and the outcomes that are kept for each request id.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ids::{Id, NodeId};
use crate::{
    state as m,
    stored::mirror::{Mirror, mirrors},
};

mirrors! {
    enum Response {
        Done,
        Node(id: NodeId),
        DeletedNode(id: NodeId),
        Image(id: Id),
        Vm(id: Id),
        DeletedVm(id: Id),
        Snapshot(id: Id),
        DeletedSnapshot(id: Id),
        Operation(id: Id),
        Certificate(id: Id),
        Lease(id: Id),
        EndedLease(id: Id),
        Map(id: Id),
        DeletedMap(id: Id),
    }
    // `Layer` and `Device` are written only when the cluster uses version 2 or later.
    enum Kind { Node, Token, Image, Vm, Snapshot, Operation, Certificate, Quota, Authority, Lease, Group, Map, Layer, Device }
    enum Rejection {
        InvalidField { field: String, problem: String },
        NotFound { kind: Kind, name: String },
        GivenUp { kind: Kind, name: String, node: String },
        Ambiguous { kind: Kind, name: String, matches: Vec<String> },
        NameTaken { kind: Kind, name: String },
        NotOwner { kind: Kind, name: String },
        InUse { kind: Kind, name: String, dependents: Vec<String> },
        WrongState { kind: Kind, name: String, problem: String },
        NoCapacity { short: u32, wanted: u32, reasons: Vec<String> },
        TooFewNodes { wanted: u32, reasons: Vec<String> },
        OverQuota { owner: String, exceeded: Vec<String> },
        RequestIdReused { id: String },
        BadToken,
    }
    struct RequestRecord { body: [u8; 32], outcome: Outcome }
}

/// The result of a command.
pub type Outcome = Result<Response, Rejection>;

/// The records of requests, in the chunks in which they are forgotten, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Requests(pub Vec<BTreeMap<String, RequestRecord>>);

impl Mirror<m::Requests> for Requests {
    fn store(model: &m::Requests) -> Self {
        Self(
            model
                .chunks()
                .iter()
                .map(|chunk| Mirror::store(&**chunk))
                .collect(),
        )
    }
    fn load(self) -> m::Requests {
        m::Requests::from_chunks(self.0.load())
    }
}

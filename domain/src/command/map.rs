//! Commands for maps that the cluster runs.

use super::fields::{Candidate, ForkSource};
use crate::{
    ids::{LeaseId, MapId, NodeId, OperationId},
    layout::layouts,
    model::{MapJob, MapResult, Millis, Requester},
};

/// Starts a map. If `source` is a VM, `operation` captures it first. `node` drives the map if it can; otherwise an
/// online node from `candidates` does. Answered with `Response::Map`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartMap {
    pub id: MapId,
    pub name: Option<String>,
    pub asker: Option<Requester>,
    pub source: ForkSource,
    pub job: MapJob,
    pub operation: OperationId,
    pub node: NodeId,
    pub candidates: Vec<Candidate>,
    /// Retention time after the end, in milliseconds.
    pub kept_for: Millis,
    /// When the capture is given up.
    pub expires_at: Millis,
}

/// Assigns a map to another driver from `candidates`. Ignored if `epoch` is not the current drive. Forks made by
/// the previous driver are deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceMap {
    pub map: MapId,
    pub epoch: u64,
    pub candidates: Vec<Candidate>,
}

/// Starts a new drive of a map on its assigned node, with a lease for the forks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakeMap {
    pub map: MapId,
    pub node: NodeId,
    pub epoch: u64,
    pub lease: LeaseId,
}

/// Reports results from a map's driver. Ignored if `epoch` is not the current drive; further results for a finished
/// item are ignored too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportMap {
    pub map: MapId,
    pub epoch: u64,
    pub results: Vec<MapResult>,
    pub note: String,
}

/// Ends a map: all items are done, or `failure` says why the driver cannot continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndMap {
    pub map: MapId,
    pub epoch: u64,
    pub failure: Option<String>,
    pub reduced: Option<MapResult>,
}

/// Cancels a map and the work in progress. Existing results are kept. Answered with `Response::Map`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CancelMap {
    pub map: String,
}

/// Deletes a map and its results. A running map is deleted only with `force`. Answered with `Response::DeletedMap`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteMap {
    pub map: String,
    pub force: bool,
}

layouts! {
    struct StartMap { id, name, asker, source, job, operation, node, candidates, kept_for, expires_at }
    struct PlaceMap { map, epoch, candidates }
    struct TakeMap { map, node, epoch, lease }
    struct ReportMap { map, epoch, results, note }
    struct EndMap { map, epoch, failure, reduced }
    struct CancelMap { map }
    struct DeleteMap { map, force }
}

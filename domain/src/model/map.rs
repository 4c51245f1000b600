//! Maps that the cluster runs: the job, its progress and the node that drives it.

use std::sync::Arc;

use super::{Millis, Role};
use crate::{
    command::{Constraints, VolumeRequests},
    egress::PolicyChange,
    ids::{CertificateId, LeaseId, MapId, NodeId, OperationId, SnapshotId},
    layout::layouts,
    owners::Ownership,
    shared_map::SharedMap,
};

/// A map: runs a program once for each item, each time in a separate fork of one snapshot. One node at a time drives
/// the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Map {
    pub id: MapId,
    /// Name, unique among the owner's maps.
    pub name: Option<String>,
    /// The owner. Maps are never shared.
    pub ownership: Ownership,
    /// The certificate that the map was requested with. It limits what the driver may do. `None` for a request through
    /// the Unix socket.
    pub asker: Option<Requester>,
    /// The job. The items' input is dropped when the map ends.
    pub job: Arc<MapJob>,
    /// The snapshot that is forked. It is kept while the map runs.
    pub snapshot: SnapshotId,
    /// The operation that captures the snapshot, if the map was requested for a VM.
    pub operation: Option<OperationId>,
    /// The driving node. `None` after the end, or while no node can drive the map.
    pub driver: Option<NodeId>,
    /// Number of the current drive. The driver includes it in its reports; reports with an older number are ignored.
    pub epoch: u64,
    /// How often a node started to drive the map.
    pub drives: u64,
    /// When the current driver was chosen.
    pub placed_at: Millis,
    /// The lease that keeps the driver's forks. `None` until the driver has started.
    pub lease: Option<LeaseId>,
    /// Results in the order of their acceptance, numbered from 0.
    pub results: SharedMap<u32, Arc<MapResult>>,
    /// For each finished item, the key of its result in `results`.
    pub done: SharedMap<u32, u32>,
    /// Total size of the results' outputs in bytes.
    pub output_bytes: u64,
    /// Result of the reduce program, which processes all results.
    pub reduced: Option<Arc<MapResult>>,
    /// The current state.
    pub state: MapState,
    /// What the driver waits for; empty if nothing.
    pub note: String,
    /// Retention time after the end, in milliseconds.
    pub kept_for: Millis,
    /// When the map was requested.
    pub created_at: Millis,
    /// When the map ended.
    pub ended_at: Option<Millis>,
}

/// A map's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MapState {
    /// Being driven, or waiting for a driver.
    Running,
    /// Every item has a result.
    Finished,
    /// Cancelled by a user.
    Cancelled,
    /// Could not be continued.
    Failed { reason: String },
}

/// The certificate that a map was requested with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requester {
    /// Its serial number.
    pub certificate: CertificateId,
    /// The user's name.
    pub name: String,
    /// The role that it grants.
    pub role: Role,
    /// When it expires.
    pub expires_at: Millis,
}

/// What a map does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapJob {
    /// The VM or snapshot to fork, as the user named it.
    pub source: String,
    /// Number of items.
    pub count: u32,
    /// Standard input for each item's program. Empty if the program reads none.
    pub inputs: Vec<Vec<u8>>,
    /// The program and its arguments. Since 0.8.0, agents store one [encrypted](crate::ENCRYPTED_LINE) word here, which
    /// also contains `env` and `reduce`.
    pub argv: Vec<Vec<u8>>,
    /// Environment variables as NAME=VALUE.
    pub env: Vec<String>,
    /// The guest user that runs the program.
    pub user: String,
    /// Time limit for each run of the program, in milliseconds.
    pub limit: Option<Millis>,
    /// How often an item is retried after its fork or host failed.
    pub retries: u32,
    /// How many items run at once; 0 for no fixed number.
    pub parallel: u32,
    /// How long a driver's forks are kept after the driver is gone, in milliseconds.
    pub lease_ttl: Millis,
    /// The node for the forks; empty if none was requested.
    pub node: String,
    /// Whether forks are spread over all nodes.
    pub spread: bool,
    /// Which nodes may host the forks.
    pub constraints: Constraints,
    /// A shell command that processes all results.
    pub reduce: Option<String>,
    /// Changes the egress policy that the forks inherit.
    pub egress: Option<PolicyChange>,
    /// Changes the volumes that the forks inherit.
    pub volumes: VolumeRequests,
}

/// The result of an item.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapResult {
    /// The item's number, from 0.
    pub index: u32,
    /// The exit code as a shell reports it. `None` if the program did not run to its end.
    pub exit_code: Option<u8>,
    /// Details that the exit code does not tell.
    pub error: String,
    /// Standard output, truncated to the stored limit.
    pub stdout: Vec<u8>,
    /// Standard error, truncated to the stored limit.
    pub stderr: Vec<u8>,
    /// Whether output was truncated.
    pub truncated: bool,
    /// Name of the fork.
    pub vm: String,
    /// Name of the fork's node.
    pub node: String,
    /// How often the driver that delivered the result had started the item.
    pub attempts: u32,
    /// Running time of the program in microseconds.
    pub took_us: u64,
}

impl MapJob {
    /// Size in bytes.
    pub fn bytes(&self) -> u64 {
        let words = self.inputs.iter().chain(&self.argv).map(Vec::len);
        let texts = self.env.iter().map(String::len);
        let rest = [&self.source, &self.user, &self.node].map(String::len);
        let reduce = self.reduce.as_ref().map_or(0, String::len);
        words.chain(texts).chain(rest).sum::<usize>() as u64 + reduce as u64
    }
}

impl MapResult {
    /// Size of both outputs in bytes.
    pub fn output_bytes(&self) -> u64 {
        (self.stdout.len() + self.stderr.len()) as u64
    }

    /// True if the program exited with 0 and there was no error.
    pub fn is_good(&self) -> bool {
        self.exit_code == Some(0) && self.error.is_empty()
    }
}

impl Map {
    /// True until the map ends.
    pub fn is_running(&self) -> bool {
        self.state == MapState::Running
    }

    /// True if `node` currently drives the map in drive number `epoch`.
    pub fn is_driven_by(&self, node: NodeId, epoch: u64) -> bool {
        self.is_running() && self.driver == Some(node) && self.epoch == epoch
    }

    /// When the map is deleted. `None` while it runs.
    pub fn kept_until(&self) -> Option<Millis> {
        self.ended_at.map(|end| end.saturating_add(self.kept_for))
    }

    /// Results of failed items.
    pub fn failures(&self) -> impl Iterator<Item = &Arc<MapResult>> {
        self.results.values().filter(|one| !one.is_good())
    }
}

layouts! {
    struct Map {
        id, name, ownership, asker, job, snapshot, operation, driver, epoch, drives, placed_at, lease, results, done,
        output_bytes, reduced, state, note, kept_for, created_at, ended_at,
    }
    enum MapState { 0: Running, 1: Finished, 2: Cancelled, 3: Failed { reason } }
    struct Requester { certificate, name, role, expires_at }
    struct MapJob {
        source, count, inputs, argv, env, user, limit, retries, parallel, lease_ttl, node, spread, constraints, reduce;
        1: egress in "egress", 2: volumes in "volumes",
    }
    struct MapResult { index, exit_code, error, stdout, stderr, truncated, vm, node, attempts, took_us }
}

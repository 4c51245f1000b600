//! Starts a member: opens and checks its files, then starts openraft and the tasks around it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use openraft::{SnapshotPolicy, async_runtime::WatchReceiver as _, errors::RaftError};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    app::App,
    core::Core,
    elections::Elections,
    errors::StartError,
    handle::Handle,
    health::{Health, Observer, status},
    machine::{Raft, StateMachine},
    membership::{Membership, TermMemory},
    network::Factory,
    peers::{Dialer, Peers},
    proposals::{self, Batcher},
    reads::{self, Rounds},
    replica::Outlets,
    snapshots::Snapshots,
};
use crate::{
    alone::Alone,
    log::{Durable, Identity, LogBackend, LogError, LogGuard, LogStore, sled::SledBackend},
    types::LogId,
};

/// Name of the log's folder in a member's folder.
pub(super) const LOG: &str = "log";

/// Name of the snapshots' folder in a member's folder.
pub(super) const SNAPSHOTS: &str = "snapshots";

/// Configuration of a member.
#[derive(Clone, Debug)]
pub struct Config {
    /// Id of this node. Must never be reused, not even for the same node after it has lost its disk.
    pub node_id: u64,
    pub cluster_id: String,
    /// Folder for the log and the snapshots. Nothing else may use it.
    pub dir: PathBuf,
    /// True if the node is new and must not have a log. Otherwise it must have one.
    pub create: bool,
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum and maximum election timeout. A follower waits for the maximum in addition. Must be longer than a
    /// heartbeat.
    pub election: (Duration, Duration),
    /// Number of log entries between two snapshots.
    pub snapshot_every: u64,
    /// Number of entries that are kept after a snapshot includes them, for members that lag behind.
    pub keep_entries: u64,
    /// Requests are refused after this time without a majority.
    pub timeout: Duration,
    /// A voter that has not answered for this time may be replaced.
    pub away: Duration,
}

/// Default for [`Config::away`]. A restarted host is usually back within this time. A lost voter weakens the quorum
/// until another node votes instead.
pub const AWAY: Duration = Duration::from_secs(5 * 60);

impl Config {
    /// Creates a configuration with the timeouts and sizes for production.
    pub fn new(node_id: u64, cluster_id: impl Into<String>, dir: impl Into<PathBuf>) -> Self {
        Self {
            node_id,
            cluster_id: cluster_id.into(),
            dir: dir.into(),
            create: false,
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(250), Duration::from_millis(450)),
            snapshot_every: 5_000,
            keep_entries: 1_000,
            timeout: Duration::from_secs(2),
            away: AWAY,
        }
    }

    fn for_openraft(&self) -> Result<openraft::Config, StartError> {
        openraft::Config {
            cluster_name: self.cluster_id.clone(),
            heartbeat_interval: millis(self.heartbeat),
            // Entries prove as much as a heartbeat. A member that has just accepted some gets none, which still leaves half of
            // the margin before an election.
            heartbeat_min_interval: Some(millis(
                self.election.0.saturating_sub(self.heartbeat) / 2,
            )),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.keep_entries,
            // Elections stay disabled until the other members were asked: see `elections`.
            enable_elect: false,
            enable_pre_vote: Some(false),
            // A restarted leader would otherwise campaign without asking, and could depose its successor.
            enable_leader_restore: Some(false),
            replication_lag_threshold: self.snapshot_every.saturating_mul(2),
            ..openraft::Config::default()
        }
        .validate()
        .map_err(|e| StartError::Config(Box::new(e)))
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The opened files of a member.
struct Opened<A: App> {
    log: LogStore,
    guard: LogGuard,
    machine: StateMachine,
    outlets: Outlets<A>,
}

fn open<A: App, B: LogBackend>(
    config: &Config,
    engine: impl FnOnce(&Path, bool) -> Result<B, LogError>,
) -> Result<Opened<A>, StartError> {
    let identity = Identity {
        cluster_id: config.cluster_id.clone(),
        node_id: config.node_id,
    };
    let logs = config.dir.join(LOG);
    let backend = engine(&logs, config.create)?;
    let (log, guard) = LogStore::open(backend, &identity)?;

    let (snapshots, newest) = open_snapshots(&config.dir.join(SNAPSHOTS), config.create)?;
    let included = newest.as_ref().and_then(|(meta, _)| meta.last_log_id);
    check_gap(log.purged(), included)?;

    let (machine, outlets) = StateMachine::new(Arc::new(snapshots), newest, log.durable())
        .map_err(StartError::Restore)?;
    Ok(Opened {
        log,
        guard,
        machine,
        outlets,
    })
}

/// Returns an error if the log begins after the snapshot ends.
pub(super) fn check_gap(purged: Option<LogId>, included: Option<LogId>) -> Result<(), StartError> {
    match (purged.map(|id| id.index), included.map(|id| id.index)) {
        (Some(purged), included) if included < Some(purged) => Err(StartError::Gap {
            purged,
            snapshot: included.unwrap_or(0),
        }),
        _ => Ok(()),
    }
}

type NewestSnapshot = Option<(crate::types::SnapshotMeta, bytes::Bytes)>;

fn open_snapshots(dir: &Path, create: bool) -> Result<(Snapshots, NewestSnapshot), StartError> {
    let (snapshots, newest) = Snapshots::open(dir)?;
    if create && newest.is_some() {
        return Err(LogError::Exists(dir.to_owned()).into());
    }
    Ok((snapshots, newest))
}

/// Starts a member. The other members must be able to reach its service, and `dialer` must reach theirs.
pub async fn start<A: App>(
    config: Config,
    dialer: Arc<dyn Dialer>,
) -> Result<Handle<A>, StartError> {
    start_on(config, dialer, SledBackend::open).await
}

/// Starts a member with a custom storage engine. `engine` opens the engine in a folder; its second argument is true if
/// it must create a new one.
pub async fn start_on<A: App, B: LogBackend>(
    config: Config,
    dialer: Arc<dyn Dialer>,
    engine: impl FnOnce(&Path, bool) -> Result<B, LogError> + Send + 'static,
) -> Result<Handle<A>, StartError> {
    let for_openraft = Arc::new(config.for_openraft()?);
    let settings = config.clone();
    let opened = spawn_blocking(move || open::<A, B>(&settings, engine))
        .await
        .map_err(StartError::Interrupted)??;

    let stop = CancellationToken::new();
    let tasks = TaskTracker::new();
    let peers = Arc::new(Peers::new(
        config.cluster_id.clone(),
        dialer,
        tasks.clone(),
        stop.clone(),
    ));

    let durable = opened.log.durable();
    let start = Raft::new(
        config.node_id,
        for_openraft,
        Factory::new(config.node_id, Arc::clone(&peers), durable.clone()),
        opened.log,
        opened.machine,
    );
    let raft = start.await.map_err(|error| match error {
        RaftError::APIError(error) => StartError::Config(Box::new(error)),
        RaftError::Fatal(error) => StartError::Raft(Box::new(error)),
    })?;

    Ok(assemble(
        &config,
        raft,
        peers,
        opened.outlets,
        (opened.guard, durable),
        stop,
        tasks,
    ))
}

/// Starts the tasks around openraft.
fn assemble<A: App>(
    config: &Config,
    raft: Raft,
    peers: Arc<Peers>,
    outlets: Outlets<A>,
    (guard, durable): (LogGuard, Durable),
    stop: CancellationToken,
    tasks: TaskTracker,
) -> Handle<A> {
    // A follower hears from its leader at every heartbeat, so silence for two election timeouts means a problem.
    let health = Arc::new(Health::new(
        config.election.0,
        config.election.1 * 2,
        config.timeout,
    ));
    let (status_tx, status_rx) = watch::channel(status(&raft.metrics().borrow_watched(), false));
    let (fatal_tx, fatal_rx) = watch::channel(None);
    let (alone_tx, alone) = Alone::channel();
    let observer = Observer {
        raft: raft.clone(),
        metrics: raft.metrics(),
        health: Arc::clone(&health),
        peers: Arc::clone(&peers),
        status: status_tx,
        fatal: fatal_tx,
        alone: alone_tx,
        durable: durable.clone(),
        stop: stop.clone(),
    };

    let (proposals_tx, proposals_rx) = mpsc::channel(proposals::QUEUE);
    let batcher = Batcher {
        raft: raft.clone(),
        queue: proposals_rx,
        stop: stop.clone(),
    };

    let (reads_tx, reads_rx) = mpsc::channel(reads::QUEUE);
    let rounds = Rounds {
        raft: raft.clone(),
        queue: reads_rx,
        stop: stop.clone(),
    };

    let Outlets {
        published,
        applied,
        members,
        substitute,
    } = outlets;
    let membership = Membership {
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        applied: applied.clone(),
        members,
        reads: reads_tx.clone(),
        stop: stop.clone(),
        alone: alone.clone(),
        away: config.away,
        memory: TermMemory::default(),
    };

    let elections = Elections {
        id: config.node_id,
        raft: raft.clone(),
        peers: Arc::clone(&peers),
        health: Arc::clone(&health),
        alone,
        stop: stop.clone(),
    };

    tasks.spawn(observer.run());
    tasks.spawn(elections.run());
    tasks.spawn(batcher.run());
    tasks.spawn(rounds.run());
    tasks.spawn(membership.run());

    let core = Core {
        id: config.node_id,
        is_readable: A::is_readable,
        raft,
        peers,
        health,
        applied,
        status: status_rx,
        fatal: fatal_rx,
        proposals: proposals_tx,
        reads: reads_tx,
        durable,
        stop,
        tasks,
        log: Mutex::new(Some(guard)),
    };
    Handle {
        core: Arc::new(core),
        published,
        substitute,
    }
}

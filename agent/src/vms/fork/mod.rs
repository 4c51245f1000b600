//! Carries out operations on the node of their VM: captures and forks, and resets, suspensions and moves of VMs.
//!
//! An operation starts when it is committed in the replicated state. Some work can be done before that: flushing the
//! disk, copying memory, starting processes. The node that received the request announces the operation for this
//! purpose ([`Forks::prepare`]). The guest is stopped only after the commit.

mod ahead;
mod capture;
mod children;
pub mod errors;
mod give;
mod group;
mod load;
mod reset;
mod run;
mod suspend;
mod take;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, LazyLock, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use qemu::{
    machine::capture::Mode,
    names::{LayerName, StreamName},
    priority::ComesFirst,
};
use raft::features::MEMORY_LAYERS;
use raft::state::{
    CaptureMode, Content, FailOperation, FileId, OperationId, OperationState, ReportChildren,
    SnapshotId, State, VmId,
};
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use ulid::Ulid;

use self::{
    ahead::{prepare, start_child},
    run::Run,
};
use super::{command::Command, pool::Member};
use crate::{
    storage::{
        lineages::{NoUser, Reserved},
        names,
        snapshots::Look,
    },
    vms::{fork::errors::OperationError, hypervisor::Hypervisor},
};

pub use self::{
    ahead::start_new_child,
    take::{Arrival, Sent},
};

/// How long preparations are kept for an operation that is not committed.
const AHEAD_PATIENCE: Duration = Duration::from_secs(10);

/// Operations that are running on this node, and preparations for others.
#[derive(Debug)]
pub struct Forks {
    running: Mutex<BTreeMap<OperationId, CancellationToken>>,
    ahead: Mutex<BTreeMap<OperationId, Ahead>>,
    /// Channels to the operations that receive VMs from other nodes.
    expected: Mutex<BTreeMap<OperationId, mpsc::Sender<Sent>>>,
    /// Limits how many processes are started or loaded at once. More would only slow each other down.
    starts: Semaphore,
}

/// Preparations for an operation.
#[derive(Debug)]
struct Ahead {
    begun: Instant,
    work: JoinHandle<Prepared>,
}

/// The results of preparations.
#[derive(Debug, Default)]
struct Prepared {
    /// The VM whose capture was prepared, and the name of the snapshot's stream.
    capture: Option<(VmId, StreamName)>,
    /// Gives the parent the priority of its children until they are loaded. Otherwise its guest would stand still
    /// meanwhile on a host without an idle processor.
    parent_first: Option<ComesFirst>,
    /// Children from the pool, and their snapshot.
    ready: Option<(SnapshotId, Vec<Member>)>,
    /// A process that is being started for a child whose parent is on another node, and the reserved group of its
    /// lineage.
    expected: Option<(JoinHandle<()>, Reserved)>,
    /// Children whose processes are being started, by number.
    starting: BTreeMap<u32, Starting>,
}

/// A child's process that is being started. It will wait for its stream.
#[derive(Debug)]
struct Starting {
    parts: Parts,
    disk_bytes: u64,
    started: AbortOnDropHandle<Result<(), OperationError>>,
}

/// The group and the disk with which a child's process is started. It gets its memory with its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts {
    /// Group id of the lineage. `None` if the agent does not change users.
    lineage: Option<u32>,
    layers: Vec<LayerName>,
}

impl Parts {
    /// For a snapshot whose files are on this node.
    pub fn of(hypervisor: &Hypervisor, content: &Content) -> Result<Self, NoUser> {
        Ok(Self {
            lineage: hypervisor.vms.lineage_of(&names::base_name(content.base))?,
            layers: content
                .layers
                .iter()
                .copied()
                .map(names::layer_name)
                .collect(),
        })
    }
}

/// The source of a fork, for preparations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A VM that will be captured.
    Vm(VmId),
    /// A snapshot.
    Snapshot(SnapshotId),
}

impl Default for Forks {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(2, usize::from);
        Self {
            running: Mutex::default(),
            ahead: Mutex::default(),
            expected: Mutex::default(),
            starts: Semaphore::new(2 * processors),
        }
    }
}

impl Forks {
    fn running(&self) -> MutexGuard<'_, BTreeMap<OperationId, CancellationToken>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ahead(&self) -> MutexGuard<'_, BTreeMap<OperationId, Ahead>> {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the permission to start or load a process. Dropping the result returns the permission.
    async fn turn(&self) -> Result<SemaphorePermit<'_>, OperationError> {
        let turn = self.starts.acquire().await;
        turn.map_err(|_| OperationError::AgentEnds)
    }

    /// The operations that are running.
    pub fn observe(&self) -> BTreeSet<OperationId> {
        self.running().keys().copied().collect()
    }

    /// True if no operation is running or prepared.
    pub fn is_idle(&self) -> bool {
        self.ahead().is_empty() && self.running().is_empty()
    }

    /// Operations whose files must not be collected: running and prepared ones.
    pub fn in_flight(&self) -> BTreeSet<OperationId> {
        // The order matters: an operation is added to `running` before it is removed from `ahead`.
        let mut all: BTreeSet<_> = self.ahead().keys().copied().collect();
        all.extend(self.observe());
        all
    }

    /// Starts preparations for an operation that is not committed yet.
    pub fn prepare(
        &self,
        hypervisor: &Arc<Hypervisor>,
        operation: OperationId,
        source: Source,
        children: Vec<u32>,
        mode: CaptureMode,
    ) {
        let mut ahead = self.ahead();
        // If the announcement is late, the operation has started without preparations.
        let is_known = hypervisor
            .cluster
            .state()
            .operations
            .contains_key(&operation);
        if is_known || ahead.contains_key(&operation) || self.running().contains_key(&operation) {
            return;
        }
        let context = Arc::clone(hypervisor);
        let work = async move {
            let _way = context.storage.store.give_way();
            if context.host.density.is_short() {
                return Prepared::default();
            }
            let state = context.cluster.state();
            match prepare(&context, &state, operation, source, children, mode).await {
                Ok(prepared) => prepared,
                Err(problem) => {
                    // The operation itself will meet and report the same problem.
                    tracing::debug!(%operation, problem = problem.reason(), "cannot prepare an operation");
                    Prepared::default()
                }
            }
        };
        // The caller runs on the threads for API calls, so the work must move to the threads for VMs.
        let work = hypervisor.tasks.spawn_on(work, hypervisor.vms.threads());
        ahead.insert(
            operation,
            Ahead {
                begun: Instant::now(),
                work,
            },
        );
    }

    /// Discards preparations for operations that were not committed in time.
    pub async fn forget_stale(&self, hypervisor: &Arc<Hypervisor>, state: &State) {
        let stale: Vec<(OperationId, Ahead)> = {
            let mut ahead = self.ahead();
            let old = |begun: Instant| begun.elapsed() > AHEAD_PATIENCE;
            // Preparations are also useless if other nodes were chosen for the children.
            let is_to_come = |id: &OperationId| {
                let found = state.operations.get(id);
                found.is_some_and(|operation| {
                    operation.state == OperationState::Open
                        && state.has_part(operation, hypervisor.cluster.here())
                })
            };
            let ids: Vec<OperationId> = ahead
                .iter()
                .filter(|(id, ahead)| old(ahead.begun) && !is_to_come(id))
                .map(|(id, _)| *id)
                .collect();
            ids.into_iter()
                .filter_map(|id| Some((id, ahead.remove(&id)?)))
                .collect()
        };
        for (operation, ahead) in stale {
            let mut prepared = ahead.work.await.unwrap_or_default();
            // Children that live here must be kept: they are more than preparations.
            prepared.starting.retain(|number, _| {
                let child = state.vms.get(&operation.child(*number));
                child.is_none_or(|child| child.node != hypervisor.cluster.here())
            });
            discard(hypervisor, operation, prepared).await;
        }
    }

    /// Discards all preparations when the agent ends.
    pub async fn close(&self, hypervisor: &Arc<Hypervisor>) {
        let all = std::mem::take(&mut *self.ahead());
        for (operation, ahead) in all {
            discard(hypervisor, operation, ahead.work.await.unwrap_or_default()).await;
        }
    }

    /// Starts prepared operations that have been committed. Operations with an unverified snapshot are left to the
    /// reconciler, which has the snapshot verified first.
    fn run_prepared(&self, hypervisor: &Arc<Hypervisor>, state: &State) {
        let in_doubt = |snapshot: &SnapshotId| {
            let content = state.snapshots.get(snapshot);
            content
                .and_then(|snapshot| snapshot.content.as_ref())
                .is_some_and(|content| hypervisor.storage.store.look(content) == Look::Unverified)
        };
        let came = |id: &OperationId| {
            state.operations.get(id).is_some_and(|operation| {
                state.has_part(operation, hypervisor.cluster.here())
                    && operation.state == OperationState::Open
                    && !operation.cancel_requested
                    && !in_doubt(&operation.snapshot)
            })
        };
        let came: Vec<OperationId> = self.ahead().keys().copied().filter(came).collect();
        for operation in came {
            self.run(hypervisor, operation);
        }
    }

    /// Carries out an operation. The operations of a group's fork are carried out together.
    pub fn run(&self, hypervisor: &Arc<Hypervisor>, operation: OperationId) {
        let state = hypervisor.cluster.state();
        let group = state.operations.get(&operation).and_then(|one| one.group);
        if let Some(first) = group {
            return self.run_group(hypervisor, first, state.parts_of_group(group));
        }
        let cancel = hypervisor.cancel.child_token();
        if self.running().insert(operation, cancel.clone()).is_some() {
            return;
        }
        let context = Arc::clone(hypervisor);
        let ahead = self.ahead().remove(&operation);
        let work = async move {
            let way = context.storage.store.give_way();
            context.cluster.catch_up().await;
            let begun = ahead
                .as_ref()
                .map_or_else(Instant::now, |ahead| ahead.begun);
            let prepared = match ahead {
                Some(ahead) => ahead.work.await.unwrap_or_default(),
                None => Prepared::default(),
            };
            let mut run = Run {
                hypervisor: Arc::clone(&context),
                operation,
                begun,
                prepared,
                cancel: cancel.clone(),
            };
            let outcome = run.carry_out(way).await;
            let failed = outcome.is_err();
            let own_failures = match &outcome {
                Err(problem) => run.own_failures(&problem.reason()),
                Ok(()) => None,
            };
            let capture = run.prepared.capture.take();
            // Discard preparations that are no longer needed.
            discard(&context, operation, run.prepared).await;
            if let Err(problem) = outcome
                && !context.cancel.is_cancelled()
            {
                let cancelled = cancel.is_cancelled();
                let reason = if cancelled {
                    "it was cancelled".to_owned()
                } else {
                    problem.reason()
                };
                let change = match own_failures {
                    Some(results) => ReportChildren { operation, results }.into(),
                    None => FailOperation {
                        operation,
                        reason,
                        cancelled,
                    }
                    .into(),
                };
                context.cluster.report(change).await;
            }
            if let Some(capture) = capture {
                release(&context, capture).await;
            }
            context.forks.running().remove(&operation);
            if failed {
                // Files that were fetched for the operation may now be unused.
                context.storage.left_over.notify_one();
            }
            context.pool.look_again();
            context.wake.notify_one();
        };
        hypervisor.tasks.spawn_on(work, hypervisor.vms.threads());
    }

    fn run_group(&self, hypervisor: &Arc<Hypervisor>, first: OperationId, parts: Vec<OperationId>) {
        let cancel = hypervisor.cancel.child_token();
        {
            let mut running = self.running();
            if parts.iter().any(|part| running.contains_key(part)) {
                return;
            }
            running.extend(parts.iter().map(|part| (*part, cancel.clone())));
        }
        let context = Arc::clone(hypervisor);
        let work = async move {
            let way = context.storage.store.give_way();
            context.cluster.catch_up().await;
            let part = |operation: &OperationId| Run {
                hypervisor: Arc::clone(&context),
                operation: *operation,
                begun: Instant::now(),
                prepared: Prepared::default(),
                cancel: cancel.clone(),
            };
            let mut runs: Vec<Run> = parts.iter().map(part).collect();
            let outcome = group::carry_out(&context, &mut runs).await;
            drop(way);
            let failed = outcome.is_err();
            let mut captures = Vec::new();
            for mut run in runs {
                captures.extend(run.prepared.capture.take());
                discard(&context, run.operation, run.prepared).await;
            }
            if let Err(problem) = outcome
                && !context.cancel.is_cancelled()
            {
                let cancelled = cancel.is_cancelled();
                let reason = match cancelled {
                    true => "it was cancelled".to_owned(),
                    false => problem.reason(),
                };
                // The failure of this operation fails all operations of the group.
                let change = FailOperation {
                    operation: first,
                    reason,
                    cancelled,
                }
                .into();
                context.cluster.report(change).await;
            }
            for capture in captures {
                release(&context, capture).await;
            }
            context
                .forks
                .running()
                .retain(|operation, _| !parts.contains(operation));
            if failed {
                context.storage.left_over.notify_one();
            }
            context.pool.look_again();
            context.wake.notify_one();
        };
        hypervisor.tasks.spawn_on(work, hypervisor.vms.threads());
    }

    /// Stops a running operation as soon as possible.
    pub fn cancel(&self, operation: OperationId) {
        if let Some(cancel) = self.running().get(&operation) {
            cancel.cancel();
        }
    }
}

/// Tells a captured VM that its snapshot has been recorded in the state, or never will be.
async fn release(hypervisor: &Hypervisor, (vm, stream): (VmId, StreamName)) {
    if let Some(vm) = hypervisor.vms.get(vm) {
        // If its task has ended, there are no preparations left.
        let _gone = vm.tell(Command::Unprepare(stream)).await;
    }
}

/// Wakes the reconciler once this agent's state has been up to date.
pub async fn catch_up(hypervisor: Arc<Hypervisor>) {
    hypervisor.cluster.catch_up().await;
    hypervisor.wake.notify_one();
}

/// Starts prepared operations as soon as they are committed. Runs until the agent ends. The reconciler also starts
/// operations, but first observes all VMs and files of the node; prepared operations need not wait for that. This task
/// runs on the threads of the consensus, so that a new state wakes no other thread. The operations run on the threads
/// for VMs.
///
/// Also tells the engine when all nodes can load memory layers.
pub async fn follow(hypervisor: Arc<Hypervisor>) {
    let mut published = hypervisor.cluster.raft.published();
    loop {
        let state = Arc::clone(&published.borrow_and_update().view);
        if state.has_feature(MEMORY_LAYERS) {
            hypervisor
                .vms
                .engine()
                .memory_layers
                .store(true, Ordering::Relaxed);
        }
        hypervisor.forks.run_prepared(&hypervisor, &state);
        tokio::select! {
            () = hypervisor.cancel.cancelled() => return,
            changed = published.changed() => if changed.is_err() { return },
        }
    }
}

/// Discards preparations: deletes copied memory, returns children to the pool, and kills the processes that were
/// started for children, even if their start is still in progress.
async fn discard(hypervisor: &Arc<Hypervisor>, operation: OperationId, prepared: Prepared) {
    if let Some(capture) = prepared.capture {
        release(hypervisor, capture).await;
    }
    if let Some((snapshot, unused)) = prepared.ready {
        hypervisor.pool.give_back(snapshot, unused);
    }
    for (number, starting) in prepared.starting {
        starting.started.abort();
        let _however_it_went = starting.started.await;
        if let Some(child) = hypervisor.vms.get(operation.child(number)) {
            // The command waits in the queue of the child's task. If the task has ended, there is nothing to destroy.
            let _gone = child.tell(Command::Destroy).await;
        }
    }
}

/// Returns a new id for a file of a capture: its base and stream, or the new overlay. The id derives from the
/// operation, so that the file is not collected while the operation is running. Ids are never reused: two captures of a
/// VM may be prepared at once, and after an agent died during a capture, the next one repeats it while a report on the
/// first may still reach the state.
fn fresh_file(operation: OperationId) -> FileId {
    // Start at a random number, because an earlier agent may have used ids for the same operation.
    static COUNT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(Ulid::new().0 as u16));
    // The ids above those of the snapshot and all children.
    let place = 0x4000 | (COUNT.fetch_add(1, Ordering::Relaxed) & 0x3fff);
    operation.0 + u128::from(place)
}

fn engine_mode(mode: CaptureMode) -> Mode {
    match mode {
        CaptureMode::Auto => Mode::Auto,
        CaptureMode::Paused => Mode::Paused,
        CaptureMode::Live => Mode::Live,
    }
}

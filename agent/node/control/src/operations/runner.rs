//! Starts operations, and cleans up after them.
//!
//! An operation is an entry in the replicated state that stays open until its nodes have reported. This module keeps nothing
//! on disk. After a crash, the reconciler finds the operation still open and starts it again from its beginning, so each
//! kind must recognize what an earlier agent has done. One that has expired or was cancelled is given up instead, unless it
//! has passed its point of no return.
//!
//! ```text
//!            announcement                commit
//!  (nothing) ------------> preparing ------------> running --> report --> (nothing)
//!      |                       | no commit in 10 s    ^
//!      |                       v                      |
//!      |                   discarded                  |
//!      +------------------ commit, by the reconciler -+
//! ```
//!
//! A preparation only saves time: it copies memory and starts processes while the commit is on its way. It never stops a
//! guest, so a request that is refused has cost nothing. The garbage collector spares the files of both states, and an
//! operation is in one of them at every moment in between.
//!
//! `supervise` is the same for all kinds, and its order matters:
//!
//! 1. It catches up with the cluster. A new agent's state may show an operation as open that has long ended.
//! 2. It waits for the owner's turn, and only then reads the state. The [`Job`] keeps that one state throughout.
//! 3. It runs the kind's phases, which report their own success.
//! 4. It ends the processes that were not used, before a failure is reported: the client may retry at once.
//! 5. It reports a failure. That is for the whole operation only if no other node can still succeed, and a resume that this
//!    node has not claimed goes to another node instead. An agent that is ending reports nothing, and leaves the operation
//!    to its successor.
//! 6. It leaves `running` last, or the reconciler would start the operation again before its result is in the state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use domain::{
    CaptureMode, FailOperation, Operation, OperationId, OperationKind, ReportChildren, State, VmId,
};
use os::failpoint;
use parking_lot::Mutex;
use storage::snapshots::Integrity;
use tokio::{
    sync::{Notify, mpsc},
    task::{JoinError, JoinHandle},
    time::Instant,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use vms::{errors::OperationError, starters::Starters};

use super::{
    boot_disk::DiskBoot,
    claim,
    fork::Fork,
    group_fork::GroupFork,
    inbox::{Delivery, Inboxes},
    job::{Job, Services, failed, open_operation},
    move_source::MoveSource,
    move_target::MoveTarget,
    phases::{PhaseTime, Timeline, Timelines},
    prepare::{ExpectedChildren, Parent, Prepared},
    reset::Reset,
    resume, snapshot,
    suspend::Suspend,
};

/// How long preparations are kept for an operation that is not committed.
const PREPARATION_TTL: Duration = Duration::from_secs(10);
/// A preparation that is older probably belongs to a refused request.
const COMMIT_TIME: Duration = Duration::from_secs(1);

/// Operations that are running on this node, and preparations for others.
#[derive(Debug)]
pub struct Operations {
    services: Services,
    starters: Arc<Starters>,
    running: Mutex<BTreeMap<OperationId, CancellationToken>>,
    preparing: Mutex<BTreeMap<OperationId, Preparation>>,
    inboxes: Inboxes,
    timelines: Timelines,
    /// Wakes the reconciler.
    wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    cancel: CancellationToken,
}

#[derive(Debug)]
struct Preparation {
    begun: Instant,
    work: JoinHandle<Prepared>,
}

impl Preparation {
    /// Passes a panic on: it may have left a guest stopped, or processes behind.
    async fn result(self) -> Prepared {
        match self.work.await.map_err(JoinError::try_into_panic) {
            Ok(prepared) => prepared,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => Prepared::default(),
        }
    }
}

impl Operations {
    /// Creates an empty collection. `wake` is notified when an operation has ended.
    pub fn new(
        services: Services,
        starters: Arc<Starters>,
        wake: Arc<Notify>,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            services,
            starters,
            running: Mutex::default(),
            preparing: Mutex::default(),
            inboxes: Inboxes::default(),
            timelines: Timelines::default(),
            wake,
            cancel,
        }
    }

    /// The operations that are running.
    pub fn running(&self) -> BTreeSet<OperationId> {
        self.running.lock().keys().copied().collect()
    }

    /// The phases of an operation on this node so far.
    pub fn phases(&self, operation: OperationId) -> Vec<PhaseTime> {
        self.timelines.of(operation)
    }

    /// Operations whose files must not be collected: running and prepared ones.
    pub fn in_flight(&self) -> BTreeSet<OperationId> {
        // The order matters: an operation is added to `running` before it is removed from `preparing`.
        let mut all: BTreeSet<_> = self.preparing.lock().keys().copied().collect();
        all.extend(self.running());
        all
    }

    /// The channel to the operation that receives a VM. `None` while it does not wait for one.
    pub fn inbox(&self, operation: OperationId) -> Option<mpsc::Sender<Delivery>> {
        self.inboxes.get(operation)
    }

    /// Stops a running operation as soon as possible.
    pub fn cancel(&self, operation: OperationId) {
        if let Some(cancel) = self.running.lock().get(&operation) {
            cancel.cancel();
        }
    }

    /// Starts preparations for an operation that is not committed yet.
    pub fn prepare(
        self: &Arc<Self>,
        operation: OperationId,
        parent: Parent,
        children: ExpectedChildren,
        mode: CaptureMode,
    ) {
        let mut preparing = self.preparing.lock();
        // If the announcement is late, the operation has started without preparations.
        if self
            .services
            .cluster
            .state()
            .operations
            .contains_key(&operation)
            || preparing.contains_key(&operation)
            || self.running.lock().contains_key(&operation)
        {
            return;
        }

        // In a burst, preparations would begin all requests at once, ahead of their turns.
        let recent = preparing
            .values()
            .filter(|preparation| preparation.begun.elapsed() < COMMIT_TIME);
        if recent.count() + self.running.lock().len() >= os::sizing::Sizing::here().turns {
            return;
        }

        let this = Arc::clone(self);
        let work = async move {
            let services = &this.services;
            let _io = services.storage.snapshots.pause_background_io();
            if services.host.density.is_short() {
                return Prepared::default();
            }
            Prepared::new(
                services,
                &services.cluster.state(),
                operation,
                parent,
                children,
                mode,
            )
            .await
        };
        // The caller runs on the threads for API calls, so the work must move to the threads for VMs.
        let work = self
            .services
            .tasks
            .spawn_on(work, self.services.vms.threads());
        let begun = Instant::now();
        preparing.insert(operation, Preparation { begun, work });
    }

    /// Discards preparations for operations that were not committed in time, or have no part on this node. Never
    /// waits for a parent's task, which may be in a long capture: the reconciler calls this.
    pub async fn discard_stale(self: &Arc<Self>, state: &State) {
        let stale: Vec<_> = self
            .preparing
            .lock()
            .extract_if(.., |id, preparation| {
                preparation.begun.elapsed() > PREPARATION_TTL
                    && preparation.work.is_finished()
                    && self.open_here(state, id).is_none()
            })
            .collect();

        for (operation, preparation) in stale {
            let mut prepared = preparation.result().await;
            prepared
                .starting
                .retain(|number, _| self.is_only_prepared(state, operation.child(*number)));
            prepared.discard_children(&self.services, operation).await;

            let this = Arc::clone(self);
            let releasing = async move { prepared.release_capture(&this.services).await };
            self.services.tasks.spawn(releasing);
        }
    }

    /// False for a child that lives here, and so is more than its preparation. One that ran elsewhere and was suspended
    /// since counts for this node, too, but has no use for a process.
    fn is_only_prepared(&self, state: &State, id: VmId) -> bool {
        let has_started = self
            .services
            .vms
            .get(id)
            .is_some_and(|handle| handle.has_started());
        state.vms.get(&id).is_none_or(|child| {
            let is_asleep = child.power == domain::Power::Suspended && !child.is_going_back;
            child.node != self.services.cluster.here() || is_asleep && !has_started
        })
    }

    /// Discards all preparations when the agent ends.
    pub async fn close(&self) {
        let all = std::mem::take(&mut *self.preparing.lock());
        for (operation, preparation) in all {
            self.discard(operation, preparation.result().await).await;
        }
    }

    async fn discard(&self, operation: OperationId, mut prepared: Prepared) {
        prepared.release_capture(&self.services).await;
        prepared.discard_children(&self.services, operation).await;
    }

    fn open_here<'s>(&self, state: &'s State, id: &OperationId) -> Option<&'s Arc<Operation>> {
        let here = self.services.cluster.here();
        open_operation(state, *id).filter(|operation| state.has_part(operation, here))
    }

    /// True if a prepared operation is committed, and need not wait for the reconciler.
    fn is_due(&self, state: &State, id: &OperationId) -> bool {
        let Some(operation) = self.open_here(state, id) else {
            return false;
        };

        let snapshots = &self.services.storage.snapshots;
        let snapshot = state.snapshots.get(&operation.snapshot);
        let content = snapshot.and_then(|snapshot| snapshot.content.as_ref());
        !operation.cancel_requested
            && content.is_none_or(|content| snapshots.inspect(content) != Integrity::Unverified)
    }

    /// Starts prepared operations as soon as they are committed. Runs until the agent ends.
    ///
    /// The reconciler would start them, too, but first observes all VMs and files of the node. Only operations with an
    /// unverified snapshot are left to it. This task runs on the threads of the consensus, so that a new state wakes no
    /// other thread.
    pub async fn start_prepared(self: Arc<Self>) {
        let mut published = self.services.cluster.raft.published();
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);

            let due: Vec<_> = self
                .preparing
                .lock()
                .keys()
                .copied()
                .filter(|id| self.is_due(&state, id))
                .collect();
            for operation in due {
                self.start(operation);
            }

            if !matches!(
                self.cancel.run_until_cancelled(published.changed()).await,
                Some(Ok(()))
            ) {
                return;
            }
        }
    }

    /// Starts an operation, unless it runs. The operations of a group's fork run together.
    pub fn start(self: &Arc<Self>, id: OperationId) {
        let state = self.services.cluster.state();
        let Some(operation) = state.operations.get(&id).cloned() else {
            return;
        };
        let group = operation.group;
        let ids = group.map_or_else(|| vec![id], |_| state.parts_of_group(group));

        let cancel = self.cancel.child_token();
        {
            let mut running = self.running.lock();
            if ids.iter().any(|id| running.contains_key(id)) {
                return;
            }
            running.extend(ids.iter().map(|id| (*id, cancel.clone())));
        }
        let preparation = group
            .is_none()
            .then(|| self.preparing.lock().remove(&id))
            .flatten();

        let this = Arc::clone(self);
        let work = async move { this.supervise(&operation, &ids, preparation, &cancel).await };
        let work = work.instrument(tracing::info_span!(parent: None, "operation", %id));
        self.services
            .tasks
            .spawn_on(work, self.services.vms.threads());
    }

    /// Runs `operation`, or all operations `ids` of its group, reports a failure, and cleans up.
    async fn supervise(
        &self,
        operation: &Operation,
        ids: &[OperationId],
        preparation: Option<Preparation>,
        cancel: &CancellationToken,
    ) {
        debug_assert!(
            preparation.is_none() || ids == [operation.id],
            "a group is not prepared ahead"
        );
        let services = &self.services;
        let begun = preparation
            .as_ref()
            .map_or_else(Instant::now, |preparation| preparation.begun);
        let timeline = Arc::new(Timeline::new(operation.kind, begun));
        for id in ids {
            self.timelines.add(*id, &timeline);
        }

        services.cluster.catch_up().await;
        let vms = vms_started_by(&services.cluster.state(), ids);
        let mut prepared: Vec<_> = ids.iter().map(|_| Prepared::default()).collect();
        if let Some(preparation) = preparation {
            prepared[0] = preparation.result().await;
        }

        let outcome = tokio::select! {
            outcome = self.run(operation, ids, &mut prepared, &timeline, cancel) => outcome,
            never = timeline.log_while_slow() => match never {},
        };
        timeline.finish(match &outcome {
            Ok(()) => "complete",
            Err(_) if cancel.is_cancelled() => "cancelled",
            Err(_) => "failed",
        });

        for (id, prepared) in ids.iter().zip(&mut prepared) {
            prepared.discard_children(services, *id).await;
        }
        self.destroy_deleted(&vms).await;
        // The reconciler starts the operation again once the files are verified, or if some children have stayed here.
        if let Err(problem) = &outcome
            && !self.cancel.is_cancelled()
            && !matches!(
                problem,
                OperationError::Reassigned | OperationError::AwaitsVerification
            )
        {
            if operation.is_tentative() && !resume::is_claimed(services, operation.id) {
                resume::pass_on(services, operation.id, problem).await;
            } else {
                // The failure of a group's first operation fails all of its operations.
                self.report_failure(
                    operation.group.unwrap_or(operation.id),
                    problem,
                    cancel.is_cancelled(),
                )
                .await;
            }
        }
        for prepared in &mut prepared {
            prepared.release_capture(services).await;
        }

        for id in ids {
            let was_running = self.running.lock().remove(id).is_some();
            debug_assert!(
                was_running,
                "only its own task takes an operation off the list"
            );
        }
        if outcome.is_err() {
            // Files that were fetched for the operation may now be unused.
            services.storage.left_over.notify_one();
        }
        services.pool.wake();
        self.wake.notify_one();
    }

    /// The reconciler misses a VM that was deleted before its process started: its tombstone is gone by then.
    async fn destroy_deleted(&self, vms: &[VmId]) {
        let state = self.services.cluster.state();
        for vm in vms.iter().filter(|vm| !state.vms.contains_key(vm)) {
            self.services.vms.destroy(*vm).await;
        }
    }

    /// Waits for the owner's turn, and carries out one operation, or those of a group.
    async fn run(
        &self,
        operation: &Operation,
        ids: &[OperationId],
        prepared: &mut [Prepared],
        timeline: &Timeline,
        cancel: &CancellationToken,
    ) -> Result<(), OperationError> {
        let priority = cancel
            .run_until_cancelled(self.services.admit(operation, timeline))
            .await
            .ok_or(OperationError::Cancelled)??;

        let state = self.services.cluster.state();
        let jobs = ids
            .iter()
            .map(|id| Job::new(&self.services, &state, *id, timeline, cancel));
        let jobs = jobs
            .collect::<Result<Option<Vec<_>>, _>>()?
            .unwrap_or_default();
        let Some(job) = jobs.first() else {
            return Ok(());
        };
        // The reconciler waits for this too, but its state may not have named this node as a holder yet.
        if jobs.iter().any(Job::awaits_verification) {
            return Err(OperationError::AwaitsVerification);
        }
        if job.operation.group.is_some() {
            return GroupFork::new(&self.services, &jobs, prepared).run().await;
        }

        failpoint::reached("operation.begun");
        if job.operation.boots_disk {
            // Boots take seconds, and must not hold up forks.
            drop(priority);
            return DiskBoot::run(job, &self.starters, &self.cancel).await;
        }

        let prepared = &mut prepared[0];
        match job.operation.kind {
            OperationKind::Snapshot => snapshot::run(job, prepared).await,
            OperationKind::Fork => {
                let fork = Fork {
                    job,
                    prepared,
                    priority,
                };
                fork.run().await
            }
            OperationKind::Reset => Reset::new(job, prepared)?.run(priority).await,
            OperationKind::Suspend => Suspend { job, prepared }.run(priority).await,
            OperationKind::Move if job.operation.to == Some(self.services.cluster.here()) => {
                // The source works first.
                drop(priority);
                MoveTarget::run(job, &self.inboxes, &self.cancel).await
            }
            OperationKind::Move => MoveSource::new(job, prepared)?.run(priority).await,
        }
    }

    async fn report_failure(
        &self,
        operation: OperationId,
        problem: &OperationError,
        cancelled: bool,
    ) {
        let cluster = &self.services.cluster;
        // This node's state may be outdated. It must not fail children that another node has taken over.
        let numbers = claim::children_here(&self.services, operation).await;

        match self.failure_scope(operation, cancelled) {
            FailureScope::Children => {
                let results = numbers
                    .into_iter()
                    .map(|number| (number, failed(problem)))
                    .collect();
                cluster
                    .report(ReportChildren { operation, results }.into())
                    .await;
            }
            FailureScope::Operation => {
                let problem = if cancelled {
                    &OperationError::Cancelled
                } else {
                    problem
                };
                let failure = FailOperation {
                    operation,
                    reason: problem.reason(),
                    cancelled,
                    cause: Some(problem.failure_cause()),
                };
                cluster.report(failure.into()).await;
            }
        }
    }

    fn failure_scope(&self, id: OperationId, cancelled: bool) -> FailureScope {
        let state = self.services.cluster.state();
        let Some(operation) = state.operations.get(&id) else {
            return FailureScope::Operation;
        };
        let Some(snapshot) = state.snapshots.get(&operation.snapshot) else {
            return FailureScope::Operation;
        };
        if operation.kind == OperationKind::Move || operation.group.is_some() {
            return FailureScope::Operation;
        }

        let here = self.services.cluster.here();
        let others_can_continue = !cancelled
            && snapshot.content.is_some()
            && (0..operation.count).any(|number| state.node_of_child(operation, number) != here);
        if operation.node == here && !others_can_continue {
            return FailureScope::Operation;
        }

        FailureScope::Children
    }
}

/// The VMs for which these operations may start a process.
fn vms_started_by(state: &State, operations: &[OperationId]) -> Vec<VmId> {
    let mut vms = Vec::new();
    for operation in operations.iter().filter_map(|id| state.operations.get(id)) {
        match operation.kind {
            OperationKind::Fork => {
                vms.extend((0..operation.count).map(|number| operation.id.child(number)))
            }
            OperationKind::Reset | OperationKind::Move => vms.extend(operation.vm),
            OperationKind::Snapshot | OperationKind::Suspend => {}
        }
    }
    vms
}

/// What fails when this node cannot do its part of an operation.
enum FailureScope {
    Operation,
    /// Only the children on this node.
    Children,
}

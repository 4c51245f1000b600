//! An operation that runs on this node, and the steps that all kinds of operations share.

use std::{io, sync::Arc, time::Duration};

use common::{
    cluster::Cluster,
    foreground::InForeground,
    host::{Host, admission::Need},
    metrics,
    tasks::TaskTracker,
    turns::{Requester, TooLate, Turn, Turns},
};
use domain::{
    AppLayers, CHILD_BYTES, ChildResult, Content, Operation, OperationId, OperationKind,
    OperationState, ReportChildren, Snapshot, State, Vm,
};
use os::failpoint;
use qemu::{console::keep_before, hardware::Hardware};
use storage::{
    Storage,
    snapshots::Integrity,
    transfer::{SnapshotPin, Until},
};
use tokio::{task::spawn_blocking, time::Instant};
use tokio_util::sync::CancellationToken;
use vms::{
    Vms,
    attach::{devices, layers},
    errors::OperationError,
    launch,
    launcher::Launcher,
    network::Networks,
    pace,
    pool::Pool,
    vm_name,
};

use super::phases::{Phase, Timeline};

/// The longest wait of a snapshot's fork for its turn. Clients give a call 60 s.
pub const LONGEST_QUEUE: Duration = Duration::from_secs(50);

/// The parts of the node that operations use.
#[derive(Debug)]
pub struct Services {
    pub cluster: Arc<Cluster>,
    pub host: Arc<Host>,
    /// The files of images and snapshots.
    pub storage: Arc<Storage>,
    pub vms: Arc<Vms>,
    /// Starts and loads processes.
    pub launcher: Arc<Launcher>,
    pub pool: Arc<Pool>,
    pub networks: Arc<Networks>,
    /// The turns of new guests to run before all other guests.
    pub starting_guests: Turns,
    pub tasks: TaskTracker,
}

/// The results of children, each with the child's number.
pub(super) type ChildResults = Vec<(u32, ChildResult)>;

/// An operation's priority over other work of the node.
pub(super) enum OperationPriority<'a> {
    Taken { _turn: Turn, _io: InForeground<'a> },
    Released,
}

impl OperationPriority<'_> {
    /// Lets other work proceed. An operation does this before it waits for something else than processors.
    pub fn release(&mut self) {
        *self = Self::Released;
    }
}

impl Services {
    /// Waits for the turn of an operation, and pauses background work on files.
    pub(super) async fn priority(
        &self,
        operation: &Operation,
        timeline: &Timeline,
    ) -> OperationPriority<'_> {
        timeline.enter(Phase::Queue);
        self.begin_turn(self.vms.pace.take_turn(self.requester(operation)).await)
    }

    fn requester<'a>(&self, operation: &'a Operation) -> Requester<'a> {
        pace::requester(
            &operation.owner,
            operation.vm,
            &self.cluster.state(),
            self.cluster.now(),
        )
    }

    /// Like [`Self::priority`], for the start of an operation. Refuses new VMs that would get their turn too late.
    pub(super) async fn admit(
        &self,
        operation: &Operation,
        timeline: &Timeline,
    ) -> Result<OperationPriority<'_>, OperationError> {
        if !self.cluster.state().is_refusable(operation) {
            return Ok(self.priority(operation, timeline).await);
        }

        timeline.enter(Phase::Queue);
        let turn = self
            .vms
            .pace
            .take_turn_within(self.requester(operation), LONGEST_QUEUE)
            .await;
        let turn = turn.map_err(|TooLate(wait)| OperationError::Overloaded(wait))?;
        Ok(self.begin_turn(turn))
    }

    fn begin_turn(&self, turn: Turn) -> OperationPriority<'_> {
        OperationPriority::Taken {
            _turn: turn,
            _io: self.storage.snapshots.pause_background_io(),
        }
    }
}

/// An open operation, as it was when this node started it.
pub(super) struct Job<'a> {
    pub services: &'a Services,
    pub state: &'a State,
    pub operation: &'a Operation,
    pub snapshot: &'a Snapshot,
    /// When this node learned of the operation.
    pub begun: Instant,
    pub timeline: &'a Timeline,
    pub cancel: &'a CancellationToken,
}

impl<'a> Job<'a> {
    /// Returns `None` if the operation has ended.
    pub fn new(
        services: &'a Services,
        state: &'a State,
        id: OperationId,
        timeline: &'a Timeline,
        cancel: &'a CancellationToken,
    ) -> Result<Option<Self>, OperationError> {
        let Some(operation) = open_operation(state, id) else {
            return Ok(None);
        };

        let snapshot = state
            .snapshots
            .get(&operation.snapshot)
            .ok_or(OperationError::SnapshotUnknown)?;
        Ok(Some(Self {
            services,
            state,
            operation,
            snapshot,
            begun: timeline.begun,
            timeline,
            cancel,
        }))
    }

    /// The VM that the operation captures, resets, suspends or moves.
    pub fn vm(&self) -> Result<&'a Vm, OperationError> {
        let id = self.operation.vm.ok_or(OperationError::NoVm)?;
        Ok(self.state.vms.get(&id).ok_or(OperationError::VmDeleted)?)
    }

    /// Places a VM's earlier console output before that of its new process `temporary`. A failure is only logged, because the VM
    /// is stopped meanwhile.
    pub async fn keep_console(&self, temporary: domain::VmId, output: Vec<u8>) {
        let log = self
            .services
            .vms
            .engine()
            .layout
            .vm(&vm_name(temporary))
            .console_log();
        let saved = spawn_blocking(move || keep_before(&log, &output)).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::warn!(operation = %self.operation.id, %error, "the earlier console output of a VM is lost");
        }
    }

    /// The child with this number, unless it was deleted.
    pub fn child(&self, number: u32) -> Option<&'a Arc<Vm>> {
        self.state.vms.get(&self.operation.id.child(number))
    }

    /// The numbers of the children on this node whose results are not reported yet.
    pub fn children(&self) -> Vec<u32> {
        open_children(self.services, self.state, self.operation)
    }

    /// The disk space for the captured memory, and the memory for the children that do not run yet.
    pub fn need(&self) -> Need {
        let Services { cluster, vms, .. } = self.services;
        let captured = if self.operation.node == cluster.here() {
            self.operation.vm
        } else {
            None
        };
        // Without a process, the capture will fail with a better error message.
        let disk = match captured.map_or(0, |vm| vms.pid_of(vm)) {
            0 => 0,
            pid => qemu::footprint::of(pid).map_or(0, |memory| memory.private + memory.merged),
        };
        let paged_out = captured
            .and_then(|vm| vms.get(vm))
            .map_or(0, |handle| handle.seen().paging.bytes_on_disk);

        let new_children = self.children().into_iter().filter(|number| {
            let child = vms.get(self.operation.id.child(*number));
            !child.is_some_and(|child| child.has_started())
        });
        Need {
            memory: new_children.count() as u64 * CHILD_BYTES,
            disk: disk + paged_out,
        }
    }

    /// Checks that this host has room for the operation.
    pub async fn admit(&self) -> Result<(), OperationError> {
        Ok(self.services.storage.admit(self.need()).await?)
    }

    /// Fetches the missing files of the snapshot and of its image.
    pub async fn fetch_snapshot(
        &self,
        content: &Content,
    ) -> Result<Option<SnapshotPin>, OperationError> {
        let storage = &self.services.storage;
        let both = futures::future::try_join(
            storage.obtain(self.snapshot.id, content, Until::Usable),
            storage.fetch_image_disk(self.snapshot.spec.image),
        );
        Ok(self.unless_cancelled(both).await??.0)
    }

    /// The machine that loads the snapshot on this host. The error offers to boot the disk where that would work.
    pub fn hardware(&self, content: &Content) -> Result<Hardware, OperationError> {
        let fitness = self.services.host.fitness.now();
        let spec = &self.snapshot.spec;
        let problem = match launch::snapshot_hardware(spec, content, &fitness) {
            Ok(hardware) => return Ok(hardware),
            Err(problem) => problem,
        };

        let forks_vm = self.snapshot.operation == self.operation.id;
        if !forks_vm && spec.disk_bytes > 0 && launch::hardware(self.state, spec, &fitness).is_ok()
        {
            return Err(OperationError::OnlyDiskUsable(problem));
        }
        Err(problem.into())
    }

    /// Fetches the files of application layers.
    pub async fn fetch_layers(&self, app_layers: &AppLayers) -> Result<(), OperationError> {
        let fetched = layers::fetch(&self.services.cluster, &self.services.storage, app_layers);
        self.unless_cancelled(fetched).await??;
        Ok(())
    }

    /// Gives the operation's VM its devices, before the operation answers.
    pub async fn attach_devices(&self) {
        if let Some(vm) = self.operation.vm {
            let Services { cluster, vms, .. } = self.services;
            devices::attach(cluster, vms, vm, Some(self.operation.id)).await;
        }
    }

    /// Reports the result of a reset, suspension or move.
    pub async fn report_vm(&self, result: ChildResult) {
        self.report(vec![(0, result)]).await;
    }

    /// Reports the results of children.
    pub async fn report(&self, results: ChildResults) {
        self.enter(Phase::Report);
        measure(&results);
        let operation = self.operation.id;
        self.services
            .cluster
            .report(ReportChildren { operation, results }.into())
            .await;
        failpoint::reached("operation.children-reported");
    }

    /// Begins the next phase of the operation.
    pub fn enter(&self, phase: Phase) {
        self.timeline.enter(phase);
    }

    /// True if this node holds the snapshot, and has yet to verify its files after a reboot.
    pub fn awaits_verification(&self) -> bool {
        let Services {
            cluster, storage, ..
        } = self.services;
        let is_unverified = |content| storage.snapshots.inspect(content) == Integrity::Unverified;
        self.snapshot.nodes.contains(&cluster.here())
            && self.snapshot.content.as_ref().is_some_and(is_unverified)
    }

    /// Returns an error if the operation was cancelled. Also reads the latest state, because a fork can end before the
    /// reconciler's next round passes a cancellation on.
    pub fn check_cancelled(&self) -> Result<(), OperationError> {
        let state = self.services.cluster.state();
        if state
            .operations
            .get(&self.operation.id)
            .is_some_and(|operation| operation.cancel_requested)
        {
            self.cancel.cancel();
        }

        if self.cancel.is_cancelled() {
            return Err(OperationError::Cancelled);
        }
        Ok(())
    }

    /// Waits for `work`, unless the operation is cancelled first.
    pub async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, OperationError> {
        self.cancel
            .run_until_cancelled(work)
            .await
            .ok_or(OperationError::Cancelled)
    }

    /// Waits until `check` finds something in the state. `None` after `timeout`.
    pub async fn wait_for<T>(
        &self,
        timeout: Duration,
        check: impl FnMut(&Arc<State>) -> Option<T>,
    ) -> Result<Option<T>, OperationError> {
        self.unless_cancelled(
            self.services
                .cluster
                .wait_for(Instant::now() + timeout, check),
        )
        .await
    }

    /// The operation in a later state, if it is still open there.
    pub fn open_in<'s>(&self, state: &'s State) -> Option<&'s Arc<Operation>> {
        open_operation(state, self.operation.id)
    }
}

/// Returns an operation that has not ended.
pub(super) fn open_operation(state: &State, id: OperationId) -> Option<&Arc<Operation>> {
    let operation = state.operations.get(&id)?;
    (operation.state == OperationState::Open).then_some(operation)
}

/// The numbers of an operation's children on this node whose results are not reported yet.
pub(super) fn open_children(services: &Services, state: &State, operation: &Operation) -> Vec<u32> {
    if operation.kind != OperationKind::Fork {
        return Vec::new();
    }

    (0..operation.count)
        .filter(|number| !operation.results.contains_key(number))
        .filter(|number| state.node_of_child(operation, *number) == services.cluster.here())
        .collect()
}

/// Updates the metrics with the results of children.
pub(super) fn measure(results: &[(u32, ChildResult)]) {
    for (_, result) in results {
        metrics::child(
            Duration::from_micros(result.running_us),
            Duration::from_micros(result.ready_us),
            !result.error.is_empty(),
        );
    }
}

/// The result of a child that ran after this time.
pub(super) fn running(after: Duration) -> ChildResult {
    ChildResult {
        running_us: after.as_micros() as u64,
        ..ChildResult::default()
    }
}

pub(super) fn failed(problem: &OperationError) -> ChildResult {
    ChildResult {
        error: problem.reason(),
        cause: Some(problem.failure_cause()),
        ..ChildResult::default()
    }
}

//! Carries out one operation. Contains forks and snapshots, and the steps that all kinds of operations share.

use std::{sync::Arc, time::Duration};

use qemu::{failpoint, machine::capture::Afterwards};
use raft::state::{
    CHILD_BYTES, ChildResult, Content, Layers, Operation, OperationId, OperationKind,
    OperationState, ReportChildren, Snapshot, SnapshotReady, State,
};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::Prepared;
use crate::{
    host::admission::Need,
    storage::{
        snapshots::Way,
        transfer::{Kept, Until},
    },
    vms::{
        attach::{devices, layers},
        fork::{
            children::{failed, measure},
            errors::OperationError,
        },
        hypervisor::Hypervisor,
        status::VmPhase,
    },
};

/// How long [work on files](crate::storage::snapshots::work) still pauses after a fork.
const FIRST_REQUESTS: Duration = Duration::from_secs(1);

/// A running operation.
pub(super) struct Run {
    pub(super) hypervisor: Arc<Hypervisor>,
    pub(super) operation: OperationId,
    pub(super) begun: Instant,
    pub(super) prepared: Prepared,
    pub(super) cancel: CancellationToken,
}

impl Run {
    /// Carries out the operation. Background work on files pauses until `way` is dropped.
    pub(super) async fn carry_out(&mut self, way: Way<'_>) -> Result<(), OperationError> {
        let state = self.hypervisor.cluster.state();
        let Some(operation) = state.operations.get(&self.operation).cloned() else {
            return Ok(());
        };
        let snapshot = state
            .snapshots
            .get(&operation.snapshot)
            .ok_or("its snapshot is not known")?
            .clone();
        if operation.state != OperationState::Open {
            return Ok(());
        }
        self.note("it is committed");
        failpoint::reached("operation.begun");
        match operation.kind {
            OperationKind::Snapshot | OperationKind::Fork => {
                self.fork(&state, &operation, &snapshot, way).await
            }
            OperationKind::Reset => self.reset(&state, &operation, &snapshot).await,
            OperationKind::Suspend => self.suspend(&state, &operation, &snapshot, way).await,
            OperationKind::Move if operation.to == Some(self.hypervisor.cluster.here()) => {
                self.take(&state, &operation, &snapshot, way).await
            }
            OperationKind::Move => self.give(&state, &operation, &snapshot, way).await,
        }
    }

    /// Captures a VM, and starts the children on this node. A snapshot has no children.
    async fn fork(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        way: Way<'_>,
    ) -> Result<(), OperationError> {
        let hypervisor = Arc::clone(&self.hypervisor);
        // Dropped while the operation waits for other nodes.
        let mut way = Some(way);
        let numbers = self.numbers(state, operation);
        self.admit(operation, &numbers)?;
        let mut told = None;
        let content = match &snapshot.content {
            Some(content) => content.clone(),
            None if operation.node != hypervisor.cluster.here() => {
                way = None;
                self.captured_elsewhere().await?
            }
            None => {
                let content = self.capture(state, operation, Afterwards::GoOn, None).await;
                self.attach_devices(operation).await;
                let content = content?;
                failpoint::reached("operation.captured");
                let ready = SnapshotReady {
                    operation: operation.id,
                    content: content.clone(),
                }
                .into();
                if operation.kind == OperationKind::Snapshot {
                    self.hypervisor.cluster.report(ready).await;
                    failpoint::reached("operation.snapshot-told");
                    return Ok(());
                }
                // The report is sent while the children are being loaded: only the operation's result must wait for it.
                let hypervisor = Arc::clone(&self.hypervisor);
                told = Some(self.hypervisor.tasks.spawn(async move {
                    let told = hypervisor.cluster.report(ready).await;
                    failpoint::reached("operation.fork-told");
                    told
                }));
                content
            }
        };
        let kept = match told.is_none() && !numbers.is_empty() {
            true => {
                way = way.filter(|_| snapshot.nodes.contains(&hypervisor.cluster.here()));
                self.obtain(snapshot, &content).await?
            }
            false => None,
        };
        let _way = way.unwrap_or_else(|| hypervisor.storage.store.give_way());
        if operation.vm.is_none() && self.prepared.ready.is_none() {
            // The operation was not announced to this node.
            let missing = numbers.len().saturating_sub(self.prepared.starting.len()) as u32;
            let ready = self.hypervisor.pool.take(snapshot.id, missing);
            self.prepared.ready = Some((snapshot.id, ready));
        }
        self.note("captured");
        self.check_cancelled()?;
        let results = self
            .children(state, operation, snapshot, &content, numbers)
            .await?;
        // The children now protect the fetched files.
        if let Some(kept) = kept
            && results.iter().any(|(_, result)| result.error.is_empty())
        {
            kept.keep_downloading();
        }
        if let Some(told) = told {
            // The operation must not be completed before its snapshot is ready. A refusal means that the operation has
            // ended.
            if let Some(Err(rejection)) = told.await? {
                return Err(rejection.into());
            }
        }
        failpoint::reached("operation.children-run");
        if !results.is_empty() {
            expect_requests(&hypervisor);
            self.report(results).await;
        }
        Ok(())
    }

    /// The numbers of the children on this node whose results are not reported yet.
    pub(super) fn numbers(&self, state: &State, operation: &Operation) -> Vec<u32> {
        let here = self.hypervisor.cluster.here();
        let is_here = |number: &u32| {
            operation.kind == OperationKind::Fork
                && !operation.results.contains_key(number)
                && state.node_of_child(operation, *number) == here
        };
        (0..operation.count).filter(is_here).collect()
    }

    /// The results to report when this node cannot create its children, but children on other nodes are not affected.
    /// `None` if the whole operation fails.
    pub(super) fn own_failures(&self, reason: &str) -> Option<Vec<(u32, ChildResult)>> {
        let state = self.hypervisor.cluster.state();
        let operation = state.operations.get(&self.operation)?;
        if operation.kind == OperationKind::Move {
            return None;
        }
        let snapshot = state.snapshots.get(&operation.snapshot)?;
        let is_elsewhere =
            |number| state.node_of_child(operation, number) != self.hypervisor.cluster.here();
        let is_shared = snapshot.content.is_some() && (0..operation.count).any(is_elsewhere);
        if operation.node == self.hypervisor.cluster.here()
            && (!is_shared || self.cancel.is_cancelled())
        {
            return None;
        }
        let numbers = self.numbers(&state, operation).into_iter();
        Some(
            numbers
                .map(|number| (number, failed(reason.to_owned())))
                .collect(),
        )
    }

    /// Fetches the missing files of a snapshot and of its image.
    pub(super) async fn obtain(
        &self,
        snapshot: &Snapshot,
        content: &Content,
    ) -> Result<Option<Kept>, OperationError> {
        let both = async {
            let image = self
                .hypervisor
                .storage
                .fetch_image_disk(snapshot.spec.image);
            let (kept, ()) = tokio::try_join!(
                self.hypervisor
                    .storage
                    .obtain(snapshot.id, content, Until::Usable),
                image
            )?;
            Ok(kept)
        };
        tokio::select! {
            obtained = both => obtained,
            () = self.cancel.cancelled() => Err(OperationError::Cancelled),
        }
    }

    /// Fetches the files of application layers.
    pub(super) async fn fetch_layers(&self, wanted: &Layers) -> Result<(), OperationError> {
        let fetched = self
            .cancel
            .run_until_cancelled(layers::fetch(&self.hypervisor, wanted));
        fetched.await.ok_or(OperationError::Cancelled)??;
        Ok(())
    }

    /// Gives the operation's VM its devices, before the operation answers.
    pub(super) async fn attach_devices(&self, operation: &Operation) {
        if let Some(vm) = operation.vm {
            devices::attach(&self.hypervisor, vm, Some(operation.id)).await;
        }
    }

    /// Reports the results of children, or of the VM itself.
    pub(super) async fn report(&self, results: Vec<(u32, ChildResult)>) {
        measure(&results);
        self.hypervisor
            .cluster
            .report(
                ReportChildren {
                    operation: self.operation,
                    results,
                }
                .into(),
            )
            .await;
        failpoint::reached("operation.children-told");
    }

    /// Checks that this host has room for the operation: disk space for the captured memory, and memory for the
    /// children that do not run yet.
    pub(super) fn admit(
        &self,
        operation: &Operation,
        numbers: &[u32],
    ) -> Result<(), OperationError> {
        Ok(self.hypervisor.host.admit(self.need(operation, numbers))?)
    }

    /// The memory and disk space that the operation needs, see [`Run::admit`].
    pub(super) fn need(&self, operation: &Operation, numbers: &[u32]) -> Need {
        let captured = operation
            .vm
            .filter(|_| operation.node == self.hypervisor.cluster.here());
        let pid = captured.map_or(0, |vm| self.hypervisor.vms.pid_of(vm));
        // Without a process, the capture will fail with a better error message.
        let disk = match pid {
            0 => 0,
            pid => qemu::footprint::of(pid).map_or(0, |memory| memory.private + memory.merged),
        };
        let runs = |number: &u32| {
            let child = self.hypervisor.vms.get(operation.id.child(*number));
            child.is_some_and(|child| {
                matches!(
                    child.seen().phase,
                    VmPhase::Running { .. } | VmPhase::Paused { .. }
                )
            })
        };
        let children = match operation.kind {
            OperationKind::Fork => numbers.iter().filter(|number| !runs(number)).count(),
            OperationKind::Snapshot
            | OperationKind::Reset
            | OperationKind::Suspend
            | OperationKind::Move => 0,
        };
        Need {
            memory: children as u64 * CHILD_BYTES,
            disk,
        }
    }

    /// Logs the progress of the operation, with the time since this node learned of it.
    pub(super) fn note(&self, what: &'static str) {
        let ms = self.begun.elapsed().as_secs_f64() * 1e3;
        tracing::debug!(operation = %self.operation, ms, "{what}");
    }

    /// Returns an error if the operation was cancelled. Also reads the state, because a fork can end before the
    /// reconciler's next round passes a cancellation on.
    pub(super) fn check_cancelled(&self) -> Result<(), OperationError> {
        let state = self.hypervisor.cluster.state();
        let operation = state.operations.get(&self.operation);
        if operation.is_some_and(|operation| operation.cancel_requested) {
            self.cancel.cancel();
        }
        if self.cancel.is_cancelled() {
            Err(OperationError::Cancelled)
        } else {
            Ok(())
        }
    }
}

/// Delays work on files for a moment longer, because clients now send the first requests to the new VMs.
pub(super) fn expect_requests(hypervisor: &Arc<Hypervisor>) {
    hypervisor.storage.store.note_forks();
    let context = Arc::clone(hypervisor);
    hypervisor.tasks.spawn(async move {
        let _way = context.storage.store.give_way();
        let _ends = timeout(FIRST_REQUESTS, context.cancel.cancelled()).await;
    });
}

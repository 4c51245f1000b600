//! Proposes the queued steps of VMs, and waits for their checkpoints.

use std::{sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use control::operations::{ExpectedChildren, Parent};
use domain::{CaptureMode, Command, OperationId, RecordSteps, StepEnd, VmId};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use ulid::Ulid;
use vms::{
    Vms,
    steps::{Batch, StepQueues},
};

use crate::{
    calls::{
        cluster_access::ClusterAccess,
        coordinator::{Coordinator, OPERATION_TIMEOUT},
    },
    parts::from_node,
};

/// How long a cluster without a leader can hold up a step.
pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the report of a gap waits for a leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(600);

from_node! {
    /// Records steps.
    Recorder {
        cluster: ClusterAccess,
        coordinator: Coordinator,
        queues: Arc<StepQueues>,
        vms: Arc<Vms>,
        tasks: TaskTracker,
        cancel: CancellationToken,
    }
}

impl Recorder {
    pub fn push(&self, vm: VmId, boot: u64, step: StepEnd) {
        if !self.queues.push(vm, boot, step) {
            return;
        }

        let this = self.clone();
        self.tasks.spawn(async move {
            while let Some(batch) = this.queues.pop(vm) {
                this.record(vm, &batch).await;
            }
        });
    }

    async fn record(&self, vm: VmId, batch: &Batch) {
        let operation = OperationId::from_ulid(Ulid::generate().0);
        let mut command = RecordSteps {
            operation,
            vm,
            boot: batch.boot,
            steps: Vec::new(),
            ends: batch.steps.clone(),
            obstacle: None,
            expires_at: self.coordinator.expiry(),
        };

        match self.vms.get(vm) {
            Some(handle) if handle.screen().is_holding() => {
                command.obstacle = Some("a key or a button was held down".to_owned())
            }
            Some(_) => self.prepare(&command),
            None => {}
        }

        let deadline = Instant::now() + COMMIT_TIMEOUT;
        if let Err(error) = self
            .cluster
            .propose(None, command.clone().into(), deadline)
            .await
        {
            // The proposal may still be committed, when the next step has long begun.
            command.obstacle = Some(error.to_string());
            return self.report_soon(command.into()).await;
        }

        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let ended = self.cluster.wait_for(deadline, |state| {
            (!state.operations.contains_key(&operation)).then_some(())
        });
        self.cancel.run_until_cancelled(ended).await;
    }

    /// Begins to copy memory during the commit, unless the VM is busy with another operation.
    fn prepare(&self, command: &RecordSteps) {
        let state = self.cluster.state();
        let Some(vm) = state
            .vms
            .get(&command.vm)
            .filter(|vm| vm.boot == command.boot)
        else {
            return;
        };
        let adds_line = command.ends.iter().any(|end| match end {
            StepEnd::Announced { id, .. } => vm.running_step(*id).is_some(),
            StepEnd::Unannounced { .. } => true,
            StepEnd::Withdrawn { .. } => false,
        });
        if (adds_line || !command.steps.is_empty()) && !state.has_operation(command.vm) {
            self.coordinator.prepare(
                self.cluster.here(),
                command.operation,
                Parent::Vm(command.vm),
                ExpectedChildren::default(),
                CaptureMode::Auto,
            );
        }
    }

    /// Reports that a checkpoint is given up. Without a leader, this continues in the background.
    pub async fn report_soon(&self, command: Command) {
        let cluster = self.cluster.clone();
        let reporting = self
            .tasks
            .spawn(async move { timeout(REPORT_TIMEOUT, cluster.report(command)).await });
        let _may_continue = timeout(COMMIT_TIMEOUT / 5, reporting).await;
    }
}

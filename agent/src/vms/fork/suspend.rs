//! Suspends a VM: captures it, syncs the snapshot to disk, then kills the process. The guest is stopped from the
//! capture on. If anything fails before the process is killed, the reconciler resumes the guest.

use std::{sync::Arc, time::Duration};

use qemu::{failpoint, machine::capture::Afterwards};
use raft::state::{Operation, OperationState, Safety, Snapshot, SnapshotReady, State};
use tokio::time::Instant;

use super::run::Run;
use crate::{
    storage::snapshots::Way,
    vms::{
        command::Command,
        fork::{
            children::{failed, running},
            errors::OperationError,
        },
    },
};

/// How long the sync to disk may take: a base may have several GiB, and the disk may be busy.
const SECURE_PATIENCE: Duration = Duration::from_secs(600);

impl Run {
    pub(super) async fn suspend(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        way: Way<'_>,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        if snapshot.content.is_none() {
            let runs_on = self
                .hypervisor
                .vms
                .get(id)
                .and_then(|handle| handle.seen().runs_on);
            let fitness = self.hypervisor.host.fitness.now();
            if let Some(problem) = runs_on.and_then(|runs_on| fitness.cannot_load_again(&runs_on)) {
                return Err(OperationError::Refused(problem));
            }
            self.admit(operation, &[])?;
            let content = self
                .capture(state, operation, Afterwards::Hold, None)
                .await?;
            failpoint::reached("suspend.captured");
            let ready = SnapshotReady {
                operation: operation.id,
                content,
            }
            .into();
            if let Some(Err(rejection)) = self.hypervisor.cluster.report(ready).await {
                return Err(rejection.into());
            }
        }
        self.note("captured");
        failpoint::reached("suspend.told");
        // Background work on files may now continue, because it includes the sync of this snapshot.
        drop(way);
        self.hypervisor.wake.notify_one();
        let secured = self.secured(operation, snapshot).await;
        self.check_cancelled()?;
        if let Err(problem) = secured {
            self.report(vec![(0, failed(problem.reason()))]).await;
            return Ok(());
        }
        failpoint::reached("suspend.secured");
        if let Some(handle) = self.hypervisor.vms.get(id) {
            handle.ask(|done| Command::PutAway { done }).await?;
        }
        failpoint::reached("suspend.put-away");
        self.report(vec![(0, running(self.begun.elapsed()))]).await;
        Ok(())
    }

    /// Waits until the snapshot is on disk. The reconciler syncs this snapshot before others.
    async fn secured(
        &self,
        operation: &Operation,
        snapshot: &Snapshot,
    ) -> Result<(), OperationError> {
        let deadline = Instant::now() + SECURE_PATIENCE;
        let secured = self.hypervisor.cluster.wait_for(deadline, |state| {
            let open = state
                .operations
                .get(&operation.id)
                .is_some_and(|operation| operation.state == OperationState::Open);
            let Some(found) = state.snapshots.get(&snapshot.id).filter(|_| open) else {
                return Some(Err("the operation was ended".into()));
            };
            if found.nodes.is_empty() {
                return Some(Err(OperationError::Lost {
                    snapshot: snapshot.id,
                    reason: found.lost.clone(),
                }));
            }
            match found.content.as_ref().map(|content| &content.safety) {
                Some(Safety::Disk(_)) => Some(Ok(())),
                Some(Safety::Memory) | None => None,
            }
        });
        tokio::select! {
            secured = secured => secured.unwrap_or(Err(OperationError::NotOnDisk(SECURE_PATIENCE))),
            () = self.cancel.cancelled() => Err(OperationError::Cancelled),
        }
    }
}

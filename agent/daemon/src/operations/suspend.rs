//! Suspends a VM: captures it, syncs the snapshot to disk, then kills the process. The guest is stopped from the
//! capture on. If anything fails before the process is killed, the reconciler resumes the guest.

use std::time::Duration;

use domain::{Safety, SnapshotReady};
use os::failpoint;
use qemu::machine::capture::AfterCapture;
use tokio::sync::Notify;

use super::{
    capture::capture,
    job::{Job, Services, failed, running},
    prepare::Prepared,
};
use crate::{
    storage::snapshots::IoPriority,
    vms::{command::VmCommand, errors::OperationError},
};

/// How long the sync to disk may take: a base may have several GiB, and the disk may be busy.
const SYNC_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Suspend<'a> {
    pub job: &'a Job<'a>,
    pub prepared: &'a mut Prepared,
}

impl Suspend<'_> {
    /// `reconciler` is notified when the snapshot can be synced.
    pub async fn run(self, io: IoPriority<'_>, reconciler: &Notify) -> Result<(), OperationError> {
        let job = self.job;
        let Services {
            cluster, host, vms, ..
        } = job.services;
        let id = job.operation.vm.ok_or("it has no VM")?;
        if job.snapshot.content.is_none() {
            let runs_on = vms.get(id).and_then(|handle| handle.seen().runs_on);
            if let Some(problem) = runs_on.and_then(|it| host.fitness.now().cannot_load_again(&it))
            {
                return Err(OperationError::Refused(problem));
            }
            job.admit()?;
            let content = capture(job, self.prepared, AfterCapture::Hold, None).await?;
            failpoint::reached("suspend.captured");
            let operation = job.operation.id;
            cluster
                .report(SnapshotReady { operation, content }.into())
                .await
                .transpose()?;
        }
        job.log("captured");
        failpoint::reached("suspend.reported");
        // Background work on files may now continue, because it includes the sync of this snapshot.
        drop(io);
        reconciler.notify_one();
        let synced = self.wait_until_synced().await;
        job.check_cancelled()?;
        if let Err(problem) = synced {
            job.report(vec![(0, failed(problem.reason()))]).await;
            return Ok(());
        }
        failpoint::reached("suspend.secured");
        if let Some(handle) = vms.get(id) {
            handle.ask(|done| VmCommand::EndSuspended { done }).await?;
        }
        failpoint::reached("suspend.killed");
        job.report(vec![(0, running(job.begun.elapsed()))]).await;
        Ok(())
    }

    /// Waits until the snapshot is on disk. The reconciler syncs this snapshot before others.
    async fn wait_until_synced(&self) -> Result<(), OperationError> {
        let id = self.job.snapshot.id;
        let synced = self.job.wait_for(SYNC_TIMEOUT, |state| {
            let Some(snapshot) = self.job.open_in(state).and(state.snapshots.get(&id)) else {
                return Some(Err("the operation was ended".into()));
            };
            if snapshot.nodes.is_empty() {
                return Some(Err(OperationError::Lost {
                    snapshot: id,
                    reason: snapshot.lost.clone(),
                }));
            }
            matches!(snapshot.content.as_ref()?.safety, Safety::Disk(_)).then_some(Ok(()))
        });
        synced
            .await?
            .unwrap_or(Err(OperationError::NotOnDisk(SYNC_TIMEOUT)))
    }
}

//! Suspends a VM: captures it, syncs the snapshot to disk, then kills the process. The guest is stopped from the
//! capture on. If anything fails before the process is killed, the reconciler resumes the guest. Afterwards the
//! operation is always completed, even if it is cancelled or expires while the agent is away.

use std::{pin::pin, time::Duration};

use domain::{Safety, SnapshotReady, VmId, VmSource};
use os::failpoint;
use qemu::machine::capture::AfterCapture;
use storage::snapshots::work;
use tokio::time::{sleep, timeout};
use vms::{command::VmCommand, errors::OperationError, status::VmPhase};

use super::{
    capture::{capture, flush_ahead},
    job::{Job, OperationPriority, Services, failed, running},
    phases::Phase,
    prepare::Prepared,
};

/// How long the sync to disk may take: a base may have several GiB, and the disk may be busy.
const SYNC_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval between two checks whether the files of the VM's source have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Suspend<'a> {
    pub job: &'a Job<'a>,
    pub prepared: &'a mut Prepared,
}

impl Suspend<'_> {
    /// Each step is named after its [`Phase`].
    pub async fn run(mut self, mut priority: OperationPriority<'_>) -> Result<(), OperationError> {
        let job = self.job;
        let vm = job.operation.vm.ok_or(OperationError::NoVm)?;

        // An earlier agent may have killed the process, or only have made the snapshot.
        let has_ended = matches!(job.services.vms.phase_of(vm), Some(VmPhase::Ended { .. }));
        if has_ended && job.snapshot.copies_on_disk() > 0 {
            job.report_vm(running(job.begun.elapsed())).await;
            return Ok(());
        }
        if job.snapshot.content.is_none() {
            self.capture(vm).await?;
        }
        failpoint::reached("suspend.reported");
        priority.release();

        let synced = self.sync().await;
        job.check_cancelled()?;
        if let Err(problem) = synced {
            job.report_vm(failed(&problem)).await;
            return Ok(());
        }
        failpoint::reached("suspend.secured");

        self.stop(vm).await?;
        job.report_vm(running(job.begun.elapsed())).await;
        Ok(())
    }

    /// Captures the VM, which stays stopped, and records the snapshot in the state.
    async fn capture(&mut self, vm: VmId) -> Result<(), OperationError> {
        let job = self.job;
        let Services {
            cluster, host, vms, ..
        } = job.services;
        if let Some(runs_on) = vms.get(vm).and_then(|handle| handle.seen().runs_on)
            && let Some(problem) = host.fitness.now().cannot_load_again(&runs_on)
        {
            return Err(OperationError::NotResumable(problem));
        }
        job.admit().await?;
        flush_ahead(job).await?;

        let content = capture(job, self.prepared, AfterCapture::StayPaused, None).await?;
        failpoint::reached("suspend.captured");

        let ready = SnapshotReady {
            operation: job.operation.id,
            content,
        };
        cluster.report(ready.into()).await.transpose()?;
        Ok(())
    }

    /// Syncs the snapshot at full speed, and without waiting for other snapshots.
    async fn sync(&self) -> Result<(), OperationError> {
        self.job.enter(Phase::Sync);
        let storage = &self.job.services.storage;
        let _hurry = storage.snapshots.hurry();

        self.wait_for_source().await?;

        let mut synced = pin!(self.wait_until_synced());
        tokio::select! {
            synced = &mut synced => synced,
            () = work::secure_now(storage, self.job.snapshot.id) => synced.await,
        }
    }

    /// Waits for the files from which the VM was started on demand. The new snapshot builds on them, and their download
    /// ends when it replaces an earlier suspension.
    async fn wait_for_source(&self) -> Result<(), OperationError> {
        let VmSource::Snapshot(source) = self.job.vm()?.source else {
            return Ok(());
        };

        let arrival = async {
            while self
                .job
                .services
                .storage
                .transfers
                .coming()
                .contains(&source)
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        let arrived = self
            .job
            .unless_cancelled(timeout(SYNC_TIMEOUT, arrival))
            .await?;
        arrived.map_err(|_| OperationError::NotOnDisk(SYNC_TIMEOUT))
    }

    /// Waits until the state says that the snapshot is on disk, or lost.
    async fn wait_until_synced(&self) -> Result<(), OperationError> {
        let id = self.job.snapshot.id;
        let synced = self.job.wait_for(SYNC_TIMEOUT, |state| {
            let Some(snapshot) = self.job.open_in(state).and(state.snapshots.get(&id)) else {
                return Some(Err(OperationError::Ended));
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

    /// Kills the VM's process.
    async fn stop(&self, vm: VmId) -> Result<(), OperationError> {
        self.job.enter(Phase::Stop);
        if let Some(handle) = self.job.services.vms.get(vm) {
            handle.ask(|done| VmCommand::EndSuspended { done }).await?;
        }
        failpoint::reached("suspend.killed");
        Ok(())
    }
}

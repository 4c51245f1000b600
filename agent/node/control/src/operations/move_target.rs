//! Receives a VM that moves to this node. Its files come from its old node, and a process is loaded with them under a
//! temporary id, as for a reset. Then this node proposes that the VM lives here, which is the decisive step. Before it,
//! no process here has run as the VM, so a later agent discards the files. After it, the operation is always completed,
//! if necessary by a later agent.

use std::{sync::Arc, time::Duration};

use common::host::admission::Need;
use domain::{
    Arrive, CHILD_BYTES, ChildResult, Content, FileId, Power, SnapshotId, Vm, VmId, VmSource,
};
use os::failpoint;
use qemu::hardware::Hardware;
use storage::transfer::{MovedFiles, ReceivedFiles, Until};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use vms::{
    VmHandle,
    command::AfterLoad,
    errors::OperationError,
    launch::{self, Child},
};

use super::{
    inbox::{Arrival, Delivery, Inboxes},
    job::{Job, Services, failed, running},
    phases::Phase,
    start::{GuestStart, StartPolicy},
};

/// How long the removal of files from an earlier stay of the VM may take.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a suspended VM's snapshot may take to arrive.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct MoveTarget<'a> {
    job: &'a Job<'a>,
    vm: &'a Vm,
    /// The id of the process until the VM lives here.
    temporary: VmId,
    /// The files that have arrived.
    received: ReceivedFiles,
    /// Console output from the source.
    console: Vec<u8>,
}

impl<'a> MoveTarget<'a> {
    /// `shutdown` is cancelled when the agent ends.
    pub async fn run(
        job: &'a Job<'a>,
        inboxes: &Inboxes,
        shutdown: &CancellationToken,
    ) -> Result<(), OperationError> {
        if job.operation.has_arrived() {
            match Self::new(job) {
                Ok(target) => target.finish_interrupted(shutdown).await,
                Err(_) => job.report_vm(failed(&OperationError::Deleted)).await,
            }
            return Ok(());
        }

        let mut target = Self::new(job)?;
        let suspension = job.state.suspension_of(target.vm);
        if suspension.is_some_and(|snapshot| job.state.is_whole_in_bucket(snapshot)) {
            // The VM's next resume fetches what it needs.
            target.wait_for_cleanup().await?;
            return target.report_arrival(None, None).await;
        }

        target.transfer_image().await?;
        if let (Power::Suspended, VmSource::Snapshot(snapshot)) =
            (target.vm.power, target.vm.source)
        {
            return target.receive_suspended(snapshot).await;
        }

        let received = target.serve_peer(inboxes.open(job.operation.id)).await;
        if received.is_err() {
            job.services.vms.destroy(target.temporary).await;
        }
        received
    }

    fn new(job: &'a Job<'a>) -> Result<Self, OperationError> {
        Ok(Self {
            job,
            vm: job.vm()?,
            temporary: job.operation.id.child(0),
            received: ReceivedFiles::default(),
            console: Vec::new(),
        })
    }

    /// Fetches the VM's image and application layers.
    async fn transfer_image(&self) -> Result<(), OperationError> {
        let job = self.job;
        job.enter(Phase::Transfer);
        self.wait_for_cleanup().await?;

        let spec = &self.vm.spec;
        job.unless_cancelled(job.services.storage.fetch_image_disk(spec.image))
            .await??;
        job.fetch_layers(&spec.attachments.layers).await
    }

    /// Waits until the files of an earlier stay of the VM are removed, and the state shows that.
    async fn wait_for_cleanup(&self) -> Result<(), OperationError> {
        let Services { cluster, vms, .. } = self.job.services;
        let clean = self.job.wait_for(CLEANUP_TIMEOUT, |state| {
            let is_left = state.has_remains(cluster.here(), self.vm.id);
            (!is_left && vms.get(self.vm.id).is_none()).then_some(())
        });
        clean.await?.ok_or(OperationError::TargetNotClean)
    }

    /// Answers the old node's transfers, up to the last one.
    async fn serve_peer(
        &mut self,
        mut inbox: mpsc::Receiver<Delivery>,
    ) -> Result<(), OperationError> {
        let job = self.job;
        job.enter(Phase::Peer);

        loop {
            let next = job.unless_cancelled(inbox.recv()).await?;
            let Delivery { arrival, done } = next.ok_or(OperationError::SourceStopped)?;

            // A transfer may be repeated after a failure, so cut the output to the earlier length.
            self.console.truncate(arrival.printed_before as usize);
            self.console.extend_from_slice(&arrival.printed);

            let outcome = self.receive(&arrival).await.map_err(Arc::new);
            // The source may have stopped waiting.
            let _gone = done.send(outcome.clone());
            if outcome.is_err() || arrival.last {
                return outcome.map_err(OperationError::Shared);
            }
        }
    }

    /// Handles one transfer. After the last one, the VM lives here.
    async fn receive(&mut self, arrival: &Arrival) -> Result<(), OperationError> {
        let job = self.job;
        job.enter(Phase::Transfer);

        match &arrival.content {
            Some(content) if !arrival.last => {
                job.unless_cancelled(self.transfer_ahead(content)).await?
            }
            Some(content) => {
                let handle = job
                    .unless_cancelled(self.transfer_and_load(content))
                    .await??;
                self.arrive(arrival).await?;
                let result = self.start(&handle, arrival.stopped).await;
                job.report_vm(result).await;
                Ok(())
            }
            None => {
                let disk = MovedFiles::Disk(arrival.disk.as_deref().unwrap_or_default());
                job.unless_cancelled(self.fetch_and_sync(disk)).await??;
                self.arrive(arrival).await
            }
        }
    }

    /// Fetches a capture of the VM, which still runs on its old node.
    async fn transfer_ahead(&mut self, content: &Content) -> Result<(), OperationError> {
        self.hardware(content)?;
        self.fetch_and_sync(MovedFiles::Ahead(content)).await?;

        self.job.enter(Phase::Load);
        failpoint::reached("move.ahead-here");
        self.job.services.host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;

        self.job.enter(Phase::Peer);
        Ok(())
    }

    /// Fetches the last capture, and returns a process that has loaded it.
    async fn transfer_and_load(&mut self, content: &Content) -> Result<VmHandle, OperationError> {
        let hardware = self.hardware(content)?;
        let files = MovedFiles::Moment(content);
        self.fetch_files(files).await?;

        // The VM is stopped, so the sync must not delay the load.
        self.job.enter(Phase::Load);
        failpoint::reached("move.snapshot-here");
        let (loaded, synced) = tokio::join!(
            self.load(content, hardware),
            self.job.services.storage.layers_on_disk(files)
        );
        synced?;

        self.job.enter(Phase::Report);
        let handle = loaded?;
        self.job
            .keep_console(self.temporary, std::mem::take(&mut self.console))
            .await;
        Ok(handle)
    }

    /// Fails if this host cannot load the capture.
    fn hardware(&self, content: &Content) -> Result<Hardware, OperationError> {
        let fitness = self.job.services.host.fitness.now();
        Ok(launch::snapshot_hardware(&self.vm.spec, content, &fitness)?)
    }

    async fn fetch_and_sync(&mut self, moved: MovedFiles<'_>) -> Result<(), OperationError> {
        self.fetch_files(moved).await?;
        self.job.services.storage.layers_on_disk(moved).await?;
        Ok(())
    }

    async fn fetch_files(&mut self, moved: MovedFiles<'_>) -> Result<(), OperationError> {
        let Job {
            services,
            operation,
            ..
        } = *self.job;
        Ok(services
            .storage
            .receive_files(
                &mut self.received,
                operation.snapshot,
                self.vm.lineage,
                moved,
                operation.node,
            )
            .await?)
    }

    /// Loads a process with the VM's last snapshot.
    async fn load(
        &self,
        content: &Content,
        hardware: Hardware,
    ) -> Result<VmHandle, OperationError> {
        let launcher = &self.job.services.launcher;
        let child = Child {
            id: self.temporary,
            ..Child::of(self.vm)
        };
        let backing = launcher.backing(content)?;
        let check = launcher.check_stream(content);
        Ok(launcher
            .load(&child, hardware, &backing, check, None)
            .await?
            .0)
    }

    /// Records in the cluster that the VM lives here.
    async fn arrive(&self, arrival: &Arrival) -> Result<(), OperationError> {
        failpoint::reached("move.ready");
        self.report_arrival(arrival.content.clone(), arrival.disk.clone())
            .await?;
        self.job.enter(Phase::Start);
        failpoint::reached("move.arrived");
        Ok(())
    }

    async fn report_arrival(
        &self,
        content: Option<Content>,
        disk: Option<Vec<FileId>>,
    ) -> Result<(), OperationError> {
        let cluster = &self.job.services.cluster;
        let arrive = Arrive {
            operation: self.job.operation.id,
            node: cluster.here(),
            content,
            disk,
        };
        Ok(cluster
            .report(arrive.into())
            .await
            .ok_or(OperationError::AgentEnds)??)
    }

    /// Turns the loaded process into the VM, and starts it.
    async fn start(&self, handle: &VmHandle, stopped: Option<Instant>) -> ChildResult {
        let Services { launcher, vms, .. } = self.job.services;
        let vm = self.vm;
        let then = if self.job.operation.paused {
            AfterLoad::Pause
        } else {
            AfterLoad::Arrive
        };

        let started = if vms.rename(self.temporary, vm.id) {
            launcher.resume(handle, vm.id, vm.boot, then).await
        } else {
            Err(OperationError::ExistsOnTarget)
        };
        let started = match started {
            Ok(started) => started,
            Err(problem) => {
                handle.destroy().await;
                return lost(&problem);
            }
        };
        failpoint::reached("move.resumed");

        let mut result = running(stopped.map_or(Duration::ZERO, |stopped| started - stopped));
        if then == AfterLoad::Pause {
            return result;
        }
        let start = GuestStart {
            job: self.job,
            policy: StartPolicy::MOVE,
            vm,
            boot: vm.boot,
            handle,
            has_agent: false,
        };
        match start.complete(&mut result, None).await {
            Ok(()) => result,
            Err(problem) => lost(&problem),
        }
    }

    /// Completes the move of a VM that already lives here. An earlier agent died before it started the VM, or before it
    /// reported that.
    async fn finish_interrupted(&self, shutdown: &CancellationToken) {
        self.job.enter(Phase::Load);
        let result = match self.job.services.vms.get(self.vm.id) {
            Some(_) => running(Duration::ZERO),
            None => match self.load_again().await {
                Ok(handle) => self.start(&handle, None).await,
                Err(_) if shutdown.is_cancelled() => return,
                Err(problem) => lost(&problem),
            },
        };
        self.job.report_vm(result).await;
    }

    async fn load_again(&self) -> Result<VmHandle, OperationError> {
        let storage = &self.job.services.storage;
        let snapshot = self.job.snapshot;
        let content = snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotUnknown)?;
        let hardware = self.hardware(content)?;

        let _pin = self
            .job
            .unless_cancelled(storage.obtain(snapshot.id, content, Until::Whole))
            .await??;
        storage.layers_on_disk(MovedFiles::Moment(content)).await?;
        self.load(content, hardware).await
    }

    /// Receives a suspended VM: fetches its snapshot, which this node then holds permanently.
    async fn receive_suspended(&self, id: SnapshotId) -> Result<(), OperationError> {
        let Services {
            cluster,
            host,
            storage,
            ..
        } = self.job.services;
        let snapshot = self
            .job
            .state
            .snapshots
            .get(&id)
            .ok_or(OperationError::SnapshotGone)?;
        let content = snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotNotReady)?;
        launch::snapshot_hardware(&snapshot.spec, content, &host.fitness.now())?;

        let _pin = self
            .job
            .unless_cancelled(storage.obtain(id, content, Until::Whole))
            .await??;
        let held = self.job.wait_for(SNAPSHOT_TIMEOUT, |state| {
            let holders = &state.snapshots.get(&id)?.nodes;
            holders.contains(&cluster.here()).then_some(())
        });
        held.await?.ok_or(OperationError::NotSyncedOnTarget)?;
        failpoint::reached("move.snapshot-held");

        self.report_arrival(None, Some(content.layers.clone()))
            .await
    }
}

/// The result of a move that failed after the VM had left its old node.
fn lost(problem: &OperationError) -> ChildResult {
    let error = format!(
        "it was moved, but could not continue there ({}); start the VM to try again",
        problem.reason()
    );
    ChildResult {
        lost_process: true,
        error,
        ..failed(problem)
    }
}

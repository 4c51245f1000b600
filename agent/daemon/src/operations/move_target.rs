//! Receives a VM that moves to this node. Its files come from its old node, and a process is loaded with them under a
//! temporary id, as for a reset. Then this node proposes that the VM lives here, which is the decisive step. Before it,
//! no process here has run as the VM, so a later agent discards the files. After it, the operation is always completed,
//! if necessary by a later agent.

use std::{io, sync::Arc, time::Duration};

use domain::{
    Arrive, CHILD_BYTES, ChildResult, Content, FileId, ObjectId, Power, SnapshotId, State, Vm,
    VmId, VmSource,
};
use os::failpoint;
use qemu::{console::keep_before, hardware::Hardware};
use tokio::{sync::mpsc, task::spawn_blocking, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    inbox::{Arrival, Delivery, Inboxes},
    job::{Job, Services, failed, running},
    phases::Phase,
};
use crate::{
    host::admission::Need,
    storage::transfer::{MovedFiles, ReceivedFiles, Until},
    vms::{
        VmHandle,
        command::{AfterLoad, VmCommand},
        errors::OperationError,
        launch::{self, Child, ProcessProfile},
        launcher::{self, Starting},
        vm_name,
    },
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
    /// A process that waits for the VM's files.
    waiting: Option<VmHandle>,
    /// Console output from the source.
    console: Vec<u8>,
}

impl<'a> MoveTarget<'a> {
    /// `agent` is cancelled when the agent ends.
    pub async fn run(
        job: &'a Job<'a>,
        inboxes: &Inboxes,
        agent: &CancellationToken,
    ) -> Result<(), OperationError> {
        let vm = match job.vm() {
            Err(_) if job.operation.has_arrived() => {
                job.report(vec![(0, failed("it was deleted".to_owned()))])
                    .await;
                return Ok(());
            }
            vm => vm?,
        };
        let temporary = job.operation.id.child(0);
        let mut this = Self {
            job,
            vm,
            temporary,
            received: ReceivedFiles::default(),
            waiting: None,
            console: Vec::new(),
        };
        if job.operation.has_arrived() {
            job.enter(Phase::Load);
            this.finish(agent).await;
            return Ok(());
        }
        job.enter(Phase::Transfer);
        this.wait_for_cleanup().await?;
        job.unless_cancelled(job.services.storage.fetch_image_disk(vm.spec.image))
            .await??;
        job.fetch_layers(&vm.spec.attachments.layers).await?;
        if let (Power::Suspended, VmSource::Snapshot(snapshot)) = (vm.power, vm.source) {
            return this.receive_suspended(snapshot).await;
        }
        job.enter(Phase::Peer);
        let received = this.receive(inboxes.open(job.operation.id)).await;
        if received.is_err() {
            job.services.vms.destroy(temporary).await;
        }
        received
    }

    /// Waits until the files of an earlier stay of the VM are removed, and the state shows that.
    async fn wait_for_cleanup(&self) -> Result<(), OperationError> {
        let Services { cluster, vms, .. } = self.job.services;
        let is_clean = |state: &Arc<State>| {
            let left = state.tombstones.get(&ObjectId::Left(self.vm.id));
            let is_left = left.is_some_and(|left| left.nodes.contains(&cluster.here()));
            (!is_left && vms.get(self.vm.id).is_none()).then_some(())
        };
        let clean = self.job.wait_for(CLEANUP_TIMEOUT, is_clean).await?;
        clean.ok_or("its new node still has files of it from an earlier stay".into())
    }

    /// Handles transfers up to the last one.
    async fn receive(&mut self, mut inbox: mpsc::Receiver<Delivery>) -> Result<(), OperationError> {
        let job = self.job;
        loop {
            let next = job.unless_cancelled(inbox.recv()).await?;
            let Delivery { arrival, done } = next.ok_or("the old node has stopped sending")?;
            // A transfer may be repeated after a failure, so cut the output to the earlier length.
            self.console.truncate(arrival.printed_before as usize);
            self.console.extend_from_slice(&arrival.printed);
            let outcome = match job.unless_cancelled(self.fetch(&arrival)).await.flatten() {
                Ok(handle) if arrival.last => self.arrive(&arrival, handle).await,
                fetched => fetched.map(drop),
            };
            let outcome = outcome.map_err(Arc::new);
            // The source may have stopped waiting.
            let _gone = done.send(outcome.clone());
            if outcome.is_err() || arrival.last {
                return outcome.map_err(OperationError::Shared);
            }
        }
    }

    /// Fetches the files of a transfer. For the last transfer of a running VM, returns a process that is loaded with
    /// the snapshot.
    async fn fetch(&mut self, arrival: &Arrival) -> Result<Option<VmHandle>, OperationError> {
        let Services {
            host,
            launcher,
            storage,
            tasks,
            ..
        } = self.job.services;
        self.job.enter(Phase::Transfer);
        let Some(content) = &arrival.content else {
            let moved = MovedFiles::Disk(arrival.disk.as_deref().unwrap_or_default());
            self.fetch_files(moved).await?;
            storage.layers_on_disk(moved).await?;
            return Ok(None);
        };
        let hardware = launch::snapshot_hardware(&self.vm.spec, content, &host.fitness.now())?;
        if !arrival.last {
            self.fetch_files(MovedFiles::Ahead(content)).await?;
            storage.layers_on_disk(MovedFiles::Ahead(content)).await?;
            self.job.enter(Phase::Load);
            failpoint::reached("move.ahead-here");
            if self.waiting.is_none() {
                self.waiting = Some(self.start_waiting_process(content, hardware).await?);
            }
            self.job.enter(Phase::Peer);
            return Ok(None);
        }
        self.fetch_files(MovedFiles::Moment(content)).await?;
        self.job.enter(Phase::Load);
        failpoint::reached("move.snapshot-here");
        let (backing, disk_bytes) = (launcher.backing(content)?, self.vm.spec.disk_bytes);
        let starting = self.waiting.take().map(|handle| {
            let disk = backing.clone();
            let attach =
                async move { launcher::attach_disk(&handle, &disk, disk_bytes, None).await };
            Starting {
                backing,
                disk_bytes,
                started: AbortOnDropHandle::new(tasks.spawn(attach)),
            }
        });
        let (loaded, synced) = tokio::join!(
            self.load(content, hardware, starting),
            storage.layers_on_disk(MovedFiles::Moment(content))
        );
        synced?;
        self.job.enter(Phase::Report);
        let handle = loaded?;
        self.save_console().await;
        Ok(Some(handle))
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

    /// Starts a process before the VM is stopped, so that its start does not add to the downtime.
    async fn start_waiting_process(
        &self,
        content: &Content,
        hardware: Hardware,
    ) -> Result<VmHandle, OperationError> {
        let Services {
            cluster,
            host,
            launcher,
            vms,
            ..
        } = self.job.services;
        host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;
        let lineage = launcher.backing(content)?.lineage;
        let kind = ProcessProfile::of(
            &cluster.state(),
            &self.vm.spec,
            hardware,
            lineage,
            &host.fitness.now(),
        )?;
        let handle = vms.get_or_create(self.temporary, lineage)?;
        let launch = Box::new(launch::shapeless(self.temporary, kind, handle.place()));
        handle
            .ask(|done| VmCommand::Prestart { launch, done })
            .await??;

        Ok(handle)
    }

    /// Loads a process with the VM's last snapshot.
    async fn load(
        &self,
        content: &Content,
        hardware: Hardware,
        starting: Option<Starting>,
    ) -> Result<VmHandle, OperationError> {
        let launcher = &self.job.services.launcher;
        let child = Child {
            id: self.temporary,
            ..Child::of(self.vm)
        };
        let (backing, check) = (launcher.backing(content)?, launcher.check_stream(content));
        launcher
            .load(&child, hardware, &backing, check, starting)
            .await
    }

    /// Places the console output from the source before the output on this node. A failure is only logged, because the
    /// VM is stopped meanwhile.
    async fn save_console(&mut self) {
        let layout = &self.job.services.vms.engine().layout;
        let log = layout.vm(&vm_name(self.temporary)).console_log();
        let output = std::mem::take(&mut self.console);
        let saved = spawn_blocking(move || keep_before(&log, &output)).await;
        if let Err(error) = saved.map_err(io::Error::other).flatten() {
            tracing::warn!(operation = %self.job.operation.id, %error, "the console output of a VM from its old node is lost");
        }
    }

    /// Records in the cluster that the VM lives here, and then starts it.
    async fn arrive(
        &self,
        arrival: &Arrival,
        handle: Option<VmHandle>,
    ) -> Result<(), OperationError> {
        failpoint::reached("move.ready");
        self.report_arrival(arrival.content.clone(), arrival.disk.clone())
            .await?;
        self.job.enter(Phase::Start);
        failpoint::reached("move.arrived");
        if let Some(handle) = handle {
            let result = self.resume(&handle, arrival.stopped).await;
            self.job.report(vec![(0, result)]).await;
        }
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
    async fn resume(&self, handle: &VmHandle, stopped: Option<Instant>) -> ChildResult {
        let (
            Services {
                cluster,
                launcher,
                vms,
                ..
            },
            vm,
        ) = (self.job.services, self.vm);
        let then = if self.job.operation.paused {
            AfterLoad::Pause
        } else {
            AfterLoad::Arrive
        };
        let started = match vms.rename(self.temporary, vm.id) {
            true => launcher.resume(handle, vm.id, vm.boot, then).await,
            false => Err("there are already files or a process of it on this node".into()),
        };
        let started = match started {
            Ok(started) => started,
            Err(problem) => {
                handle.destroy().await;
                return lost(&problem);
            }
        };
        failpoint::reached("move.resumed");
        vms.introduce(&cluster.state(), vm, vm.boot);
        if !cluster.state().vms.contains_key(&vm.id) {
            // The VM was deleted in the meantime, perhaps while there were no files under its id.
            handle.destroy().await;
        }
        self.job.attach_devices().await;
        running(stopped.map_or(Duration::ZERO, |stopped| started - stopped))
    }

    /// Completes the move of a VM that already lives here. An earlier agent died before it started the VM, or before it
    /// reported that.
    async fn finish(&self, agent: &CancellationToken) {
        let result = match self.job.services.vms.get(self.vm.id) {
            Some(_) => running(Duration::ZERO),
            None => match self.load_again().await {
                Ok(handle) => self.resume(&handle, None).await,
                Err(_) if agent.is_cancelled() => return,
                Err(problem) => lost(&problem),
            },
        };
        self.job.report(vec![(0, result)]).await;
    }

    async fn load_again(&self) -> Result<VmHandle, OperationError> {
        let (Services { host, storage, .. }, snapshot) = (self.job.services, self.job.snapshot);
        let content = snapshot
            .content
            .as_ref()
            .ok_or("its snapshot is not known")?;
        let hardware = launch::snapshot_hardware(&self.vm.spec, content, &host.fitness.now())?;
        let _pin = self
            .job
            .unless_cancelled(storage.obtain(snapshot.id, content, Until::Whole))
            .await??;
        storage.layers_on_disk(MovedFiles::Moment(content)).await?;
        self.load(content, hardware, None).await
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
            .ok_or("its snapshot is gone")?;
        let content = snapshot
            .content
            .as_ref()
            .ok_or("its snapshot is not ready")?;
        launch::snapshot_hardware(&snapshot.spec, content, &host.fitness.now())?;
        let _pin = self
            .job
            .unless_cancelled(storage.obtain(id, content, Until::Whole))
            .await??;
        let is_held = |state: &Arc<State>| {
            state
                .snapshots
                .get(&id)?
                .nodes
                .contains(&cluster.here())
                .then_some(())
        };
        let held = self.job.wait_for(SNAPSHOT_TIMEOUT, is_held).await?;
        held.ok_or("its snapshot was not synced to its new node's disk in time")?;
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
        ..failed(error)
    }
}

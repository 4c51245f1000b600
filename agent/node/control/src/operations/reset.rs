//! Resets a VM to a snapshot. A new process is loaded with the snapshot under a temporary id, as for a fork. Then the
//! VM's process is killed, and the new process takes the VM's id and continues.
//!
//! Until the old process is killed, a failure leaves the VM unchanged. From then on, the operation is always completed,
//! if necessary by a later agent. That agent finds either no files of the VM here, or the VM's next boot.
//!
//! A suspended VM has no old process, and may never have been on this node. Its turning point is [`resume::claim`].

use std::time::Duration;

use common::host::admission::Need;
use domain::{CHILD_BYTES, ChildResult, Power, Vm, VmId};
use os::failpoint;
use storage::transfer::SnapshotPin;
use vms::{
    VmHandle,
    command::{AfterLoad, VmCommand},
    errors::OperationError,
    launch::Child,
    status::VmPhase,
};

use super::{
    job::{Job, OperationPriority, Services, failed, running},
    phases::Phase,
    prepare::Prepared,
    resume,
    start::{GuestStart, StartPolicy},
};

pub(super) struct Reset<'a> {
    job: &'a Job<'a>,
    prepared: &'a mut Prepared,
    vm: &'a Vm,
    /// The number of the VM's boot after the reset.
    boot: u64,
    /// The id of the new process until it replaces the old one.
    temporary: VmId,
    /// Keeps the files of a snapshot that this node does not hold yet.
    fetched: Option<SnapshotPin>,
}

impl<'a> Reset<'a> {
    pub fn new(job: &'a Job<'a>, prepared: &'a mut Prepared) -> Result<Self, OperationError> {
        let vm = job.vm()?;
        Ok(Self {
            job,
            prepared,
            vm,
            boot: vm.boot + 1,
            temporary: job.operation.id.child(0),
            fetched: None,
        })
    }

    /// Each step is named after its [`Phase`].
    pub async fn run(mut self, mut priority: OperationPriority<'_>) -> Result<(), OperationError> {
        let job = self.job;
        resume::check_due(job)?;
        if self.was_done_by_earlier_agent() {
            job.report_vm(running(Duration::ZERO)).await;
            return Ok(());
        }

        let handle = match self.get_ready(&mut priority).await {
            Ok(handle) => handle,
            Err(problem) => return self.abandon(problem).await,
        };

        let result = match self.stop().await {
            Ok(()) => self
                .start(&handle)
                .await
                .unwrap_or_else(|problem| lost(&problem)),
            Err(problem) => failed(&problem),
        };

        if let Some(pin) = self.fetched.take()
            && result.error.is_empty()
        {
            pin.keep_downloading();
        }
        self.report(&handle, result).await;
        Ok(())
    }

    /// The guest may have ended since, with its host. Loading the snapshot again would discard what it wrote to its disk.
    fn was_done_by_earlier_agent(&self) -> bool {
        match self.job.services.vms.phase_of(self.vm.id) {
            Some(
                VmPhase::Running { boot } | VmPhase::Paused { boot } | VmPhase::Ended { boot, .. },
            ) => boot >= self.boot,
            _ => false,
        }
    }

    /// Does all that can fail without harm to the VM. Returns the process that is to become the VM.
    async fn get_ready(
        &mut self,
        priority: &mut OperationPriority<'_>,
    ) -> Result<VmHandle, OperationError> {
        let job = self.job;
        if !job.snapshot.nodes.contains(&job.services.cluster.here()) {
            // A slow source must not hold up the operations that have their files.
            priority.release();
            self.transfer().await?;
        }

        job.enter(Phase::Load);
        job.fetch_layers(&job.state.layers_in(self.vm, self.boot))
            .await?;
        let handle = self.load().await?;

        // Only the guest still has the secrets of its fork, and the snapshot may be from before it got them.
        if self.vm.has_handed_secrets() && self.vm.power == Power::Running {
            job.services.vms.borrow_secrets(self.vm.id).await;
        }

        resume::claim(job).await?;
        Ok(handle)
    }

    /// Fetches as much of the snapshot as the guest needs to start. The rest follows while it runs.
    async fn transfer(&mut self) -> Result<(), OperationError> {
        let job = self.job;
        job.enter(Phase::Transfer);

        let content = job
            .snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotNotReady)?;
        job.hardware(content)?;
        self.fetched = job.fetch_snapshot(content).await?;
        Ok(())
    }

    /// Loads a process with the snapshot.
    async fn load(&mut self) -> Result<VmHandle, OperationError> {
        let Job {
            services, snapshot, ..
        } = *self.job;
        let content = snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotNotReady)?;
        services
            .storage
            .snapshots
            .check_usable(snapshot.id, content)?;

        if self.prepared.ready.is_none() && self.prepared.starting.is_empty() {
            // The operation was not announced to this node.
            self.prepared
                .reserve_ready(services, snapshot, Some(&self.job.operation.owner), 1);
        }
        if let Some(handle) = self.prepared.take_ready(services, self.temporary) {
            return Ok(handle);
        }

        services.host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;
        let hardware = self.job.hardware(content)?;
        let child = Child {
            id: self.temporary,
            boot: self.boot,
            spec: snapshot.spec.clone(),
            owner: Some(self.job.operation.owner.clone()),
        };

        let launcher = &services.launcher;
        let backing = launcher.backing(content)?;
        let check = launcher.check_stream(content);
        let starting = self.prepared.starting.remove(&0);
        let (handle, origin) = launcher
            .load(&child, hardware, &backing, check, starting)
            .await?;
        self.job.timeline.note_origin(origin);
        Ok(handle)
    }

    /// Ends a reset whose snapshot could not be loaded.
    async fn abandon(&self, problem: OperationError) -> Result<(), OperationError> {
        let vms = &self.job.services.vms;
        vms.destroy(self.temporary).await;
        let needs_no_record = self.vm.power == Power::Suspended || self.vm.disk.is_some();
        if needs_no_record || vms.get(self.vm.id).is_some() {
            return Err(problem);
        }

        // The old process was killed before an earlier agent died, so the VM cannot continue unchanged.
        self.job.report_vm(lost(&problem)).await;
        Ok(())
    }

    /// Kills the VM's old process.
    async fn stop(&self) -> Result<(), OperationError> {
        self.job.enter(Phase::Stop);
        failpoint::reached("reset.loaded");

        if self.vm.power == Power::Suspended {
            let log = self
                .job
                .services
                .vms
                .engine()
                .layout
                .vm(&vms::vm_name(self.vm.id))
                .console_log();
            if let Ok(output) = qemu::console::read_log(&log) {
                self.job.keep_console(self.temporary, output).await;
            }
        }

        // Without the old process, the reset can no longer be cancelled.
        if let Some(old) = self.job.services.vms.get(self.vm.id) {
            self.job.check_cancelled()?;
            match old.ask(|done| VmCommand::Replace { done }).await {
                // A sweep has just removed the record, because the snapshot was evicted.
                Err(_) if self.vm.power == Power::Suspended => {}
                replaced => replaced??,
            }
        }
        failpoint::reached("reset.old-killed");
        Ok(())
    }

    /// Makes the loaded process the VM, and starts it.
    async fn start(&self, handle: &VmHandle) -> Result<ChildResult, OperationError> {
        let job = self.job;
        let id = self.vm.id;
        let paused = job.operation.paused;
        let Services { launcher, vms, .. } = job.services;

        job.enter(Phase::Start);
        vms.replace(self.temporary, id);
        let started = launcher
            .resume(handle, id, self.boot, AfterLoad::unless_paused(paused))
            .await?;
        failpoint::reached("reset.resumed");
        let mut result = running(started - job.begun);
        if paused {
            return Ok(result);
        }

        let start = GuestStart {
            job,
            policy: if job.operation.undo.is_some() {
                StartPolicy::UNDO
            } else {
                StartPolicy::RESET
            },
            vm: self.vm,
            boot: self.boot,
            handle,
            has_agent: job
                .snapshot
                .content
                .as_ref()
                .is_some_and(|content| content.agent),
        };
        start
            .complete(&mut result, Some(vms.pending_identities().one()))
            .await?;
        Ok(result)
    }

    /// Reports the result, and ends the new process unless it has become the VM.
    async fn report(&self, handle: &VmHandle, result: ChildResult) {
        let services = self.job.services;
        if !result.error.is_empty() {
            handle.destroy().await;
        }
        self.job.report_vm(result).await;

        // The files of the old process are now unused.
        services.storage.left_over.notify_one();
    }
}

/// The result of a reset that failed after the old process was killed.
fn lost(problem: &OperationError) -> ChildResult {
    let error = format!(
        "its reset failed ({}); start the VM to try again",
        problem.reason()
    );
    ChildResult {
        lost_process: true,
        error,
        ..failed(problem)
    }
}

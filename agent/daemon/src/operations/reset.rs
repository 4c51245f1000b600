//! Resets a VM to a snapshot. A new process is loaded with the snapshot under a temporary id, as for a fork. Then the
//! VM's process is killed, and the new process takes the VM's id and continues.
//!
//! Until the old process is killed, a failure leaves the VM unchanged. From then on, the operation is always completed,
//! if necessary by a later agent. That agent finds either no files of the VM here, or the VM's next boot.

use std::time::Duration;

use domain::{CHILD_BYTES, ChildResult, Vm, VmId};
use os::failpoint;

use super::{
    children,
    job::{Job, Services, failed, running},
    phases::Phase,
    prepare::Prepared,
};
use crate::{
    host::admission::Need,
    vms::{
        VmHandle,
        command::{AfterLoad, VmCommand},
        errors::OperationError,
        launch::{self, Child},
        status::VmPhase,
    },
};

pub(super) struct Reset<'a> {
    job: &'a Job<'a>,
    prepared: &'a mut Prepared,
    vm: &'a Vm,
    /// The number of the VM's boot after the reset.
    boot: u64,
    /// The id of the new process until it replaces the old one.
    temporary: VmId,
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
        })
    }

    pub async fn run(mut self) -> Result<(), OperationError> {
        let (job, id) = (self.job, self.vm.id);
        let Services {
            cluster,
            storage,
            vms,
            ..
        } = job.services;
        if matches!(vms.phase_of(id), Some(VmPhase::Running { boot } | VmPhase::Paused { boot }) if boot >= self.boot)
        {
            // An earlier agent had already completed the reset.
            job.report(vec![(0, running(Duration::ZERO))]).await;
            return Ok(());
        }
        job.enter(Phase::Load);
        job.fetch_layers(&job.state.layers_in(self.vm, self.boot))
            .await?;
        let handle = match self.load().await {
            Ok(handle) => handle,
            Err(problem) => {
                vms.destroy(self.temporary).await;
                if vms.get(id).is_some() {
                    return Err(problem);
                }
                // The old process was killed before an earlier agent died, so the VM cannot continue unchanged.
                job.report(vec![(0, lost(&problem))]).await;
                return Ok(());
            }
        };
        job.enter(Phase::Stop);
        failpoint::reached("reset.loaded");
        let result = match self.kill_old_process().await {
            Ok(()) => self.resume(&handle).await.map_err(|problem| lost(&problem)),
            Err(problem) => Err(failed(problem.reason())),
        };
        if result.is_err() {
            handle.destroy().await;
        }
        job.report(vec![(0, result.unwrap_or_else(|failure| failure))])
            .await;
        // The files of the old process are now unused.
        storage.left_over.notify_one();
        if !cluster.state().vms.contains_key(&id) {
            // The VM was deleted in the meantime, perhaps while there was no process under its id.
            handle.destroy().await;
        }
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
            .ok_or("its snapshot is not ready")?;
        services.storage.store.check_usable(snapshot.id, content)?;
        if self.prepared.ready.is_none() && self.prepared.starting.is_empty() {
            // The operation was not announced to this node.
            self.prepared.ready = Some((snapshot.id, services.pool.take(snapshot.id, 1)));
        }
        if let Some(handle) = self.prepared.take_ready(services, self.temporary) {
            return Ok(handle);
        }
        services.host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;
        let hardware =
            launch::snapshot_hardware(&snapshot.spec, content, &services.host.fitness.now())?;
        let child = Child {
            id: self.temporary,
            boot: self.boot,
            spec: snapshot.spec.clone(),
        };
        let launcher = &services.launcher;
        let (backing, check) = (launcher.backing(content)?, launcher.check_stream(content));
        launcher
            .load(
                &child,
                hardware,
                &backing,
                check,
                self.prepared.starting.remove(&0),
            )
            .await
    }

    async fn kill_old_process(&self) -> Result<(), OperationError> {
        // Without the old process, the reset can no longer be cancelled.
        if let Some(old) = self.job.services.vms.get(self.vm.id) {
            self.job.check_cancelled()?;
            old.ask(|done| VmCommand::Replace { done }).await??;
        }
        failpoint::reached("reset.old-killed");
        Ok(())
    }

    /// Makes the loaded process the VM, and starts it.
    async fn resume(&self, handle: &VmHandle) -> Result<ChildResult, OperationError> {
        let (job, id, paused) = (self.job, self.vm.id, self.job.operation.paused);
        let Services {
            cluster,
            launcher,
            vms,
            ..
        } = job.services;
        job.enter(Phase::Start);
        vms.replace(self.temporary, id);
        let started = launcher
            .resume(handle, id, self.boot, AfterLoad::unless_paused(paused))
            .await?;
        failpoint::reached("reset.resumed");
        if paused {
            return Ok(running(started - job.begun));
        }
        // The VM continues from another moment, so its guest needs the current time and new random numbers.
        vms.introduce(&cluster.state(), self.vm, self.boot);
        let has_agent = job.snapshot.content.as_ref().is_some_and(|it| it.agent);
        let pending = has_agent.then(|| vms.pending_identities().one());
        let result = children::result(job, handle, (id, self.boot), started, pending).await;
        job.attach_devices().await;
        Ok(result)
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
        ..failed(error)
    }
}

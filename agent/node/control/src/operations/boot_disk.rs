//! Forks, resets and resumes that boot a snapshot's disk in place of loading its memory.
//!
//! The disk [includes the guest's cache](SnapshotDisk) if this node can load the memory.
//! Each guest writes to a new layer, so the snapshot stays as it is. A VM's result is reported only when its guest is
//! up. Until then a suspended VM stays suspended in the state, and a failed boot can be dropped.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::PathBuf,
};

use common::host::admission::{self, Need};
use domain::{
    Accelerator, ChildResult, Content, FileId, OperationKind, Power, SHUTDOWN_SESSIONS, Vm, VmId,
};
use futures::future::{join_all, try_join};
use qemu::exits::Cause;
use storage::{
    lineages::Reserved,
    names,
    transfer::{FileName, MovedFiles, SnapshotPin},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use vms::{
    VmHandle,
    command::{BootAttachments, VmCommand},
    errors::OperationError,
    guest::identity::{self, VolumeRoutes},
    launch,
    launcher::{Saving, SnapshotDisk},
    starters::Starters,
    status::VmPhase,
};

use super::{
    claim,
    job::{Job, Services, failed, running},
    phases::Phase,
    resume,
    start::{GuestStart, StartPolicy},
};

pub(super) struct DiskBoot<'a> {
    job: &'a Job<'a>,
    content: &'a Content,
    starters: &'a Starters,
}

/// The disk to boot. Its files stay while this is held.
struct BootFiles {
    disk: SnapshotDisk,
    _borrowed: (SnapshotPin, Reserved),
}

impl<'a> DiskBoot<'a> {
    /// Carries out this node's part. `shutdown` is cancelled when the agent ends.
    pub async fn run(
        job: &'a Job<'a>,
        starters: &'a Starters,
        shutdown: &CancellationToken,
    ) -> Result<(), OperationError> {
        let content = job
            .snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotNotReady)?;
        let boot = Self {
            job,
            content,
            starters,
        };
        if job.operation.kind == OperationKind::Fork {
            return Box::pin(boot.fork()).await;
        }

        // Once the old process is gone, a user can no longer cancel. The next agent completes the reset.
        let outcome = shutdown
            .run_until_cancelled(Box::pin(boot.reset()))
            .await
            .ok_or(OperationError::AgentEnds)?;
        if !shutdown.is_cancelled() {
            let _usually_missing = fs::remove_file(boot.shutdowns_file());
        }
        outcome
    }

    async fn fork(&self) -> Result<(), OperationError> {
        let job = self.job;
        let numbers = job.children();
        let vms: Vec<&Vm> = numbers
            .iter()
            .filter_map(|number| Some(&**job.child(*number)?))
            .collect();
        let files = self.prepare(&vms).await?;
        claim::before_start(job).await?;
        job.check_cancelled()?;

        job.enter(Phase::Start);
        let boots = join_all(
            numbers
                .iter()
                .map(|number| self.boot_child(*number, files.as_ref())),
        );
        let results = job.unless_cancelled(boots).await?;

        job.report(numbers.into_iter().zip(results).collect()).await;
        Ok(())
    }

    async fn boot_child(&self, number: u32, files: Option<&BootFiles>) -> ChildResult {
        let booted = match self.job.child(number) {
            Some(vm) => self.boot(vm, StartPolicy::DISK_FORK, files).await,
            None => Err(OperationError::ChildDeleted),
        };
        booted.unwrap_or_else(|problem| failed(&problem))
    }

    async fn reset(&self) -> Result<(), OperationError> {
        let job = self.job;
        resume::check_due(job)?;
        let old = job.vm()?;
        let next = self.after_reset(old);

        let files = match self.take_over(&next).await {
            Ok(files) => files,
            Err(problem) if self.is_unchanged(old) => return Err(problem),
            Err(problem) => return self.report_failed_reset(old, problem).await,
        };

        job.enter(Phase::Start);
        let booted = self
            .boot(&next, StartPolicy::DISK_RESET, files.as_ref())
            .await;
        job.services.storage.left_over.notify_one();

        match booted {
            Ok(result) => job.report_vm(result).await,
            Err(problem) => self.report_failed_reset(old, problem).await?,
        }
        Ok(())
    }

    /// The VM as it will be booted.
    fn after_reset(&self, vm: &Vm) -> Vm {
        let spec = self.job.state.spec_after_reset(vm);
        Vm {
            boot: vm.boot + 1,
            spec: spec.unwrap_or_else(|| self.job.snapshot.spec.clone()),
            ..vm.clone()
        }
    }

    /// Does all that can fail without harm to the VM. Then ends its old process, and deletes its record.
    async fn take_over(&self, next: &Vm) -> Result<Option<BootFiles>, OperationError> {
        let job = self.job;
        let Some(files) = self.prepare(&[next]).await? else {
            return Ok(None);
        };
        resume::claim(job).await?;

        job.enter(Phase::Stop);
        if let Some(old) = job.services.vms.get(next.id) {
            job.check_cancelled()?;
            // Without an answer, the VM's task has ended already.
            if let Ok(replaced) = old.ask(|done| VmCommand::Replace { done }).await {
                replaced?;
            }
            old.gone().await;
        }
        Ok(Some(files))
    }

    /// False if an earlier agent has ended the VM's old process.
    fn is_unchanged(&self, vm: &Vm) -> bool {
        vm.power == Power::Suspended
            || vm.disk.is_some()
            || self.job.services.vms.get(vm.id).is_some()
    }

    /// Leaves a suspended VM suspended, without what the failed boot has written. Any other VM has failed.
    async fn report_failed_reset(
        &self,
        vm: &Vm,
        problem: OperationError,
    ) -> Result<(), OperationError> {
        if vm.power == Power::Suspended {
            self.destroy(vm.id).await;
            return Err(OperationError::StaysSuspended(Box::new(problem)));
        }

        let result = ChildResult {
            lost_process: true,
            ..failed(&problem)
        };
        self.job.report_vm(result).await;
        Ok(())
    }

    /// Checks that this host can boot `vms`, and fetches their files, which stay while the result is held. Returns
    /// `None` if no VM is left to start.
    async fn prepare(&self, vms: &[&Vm]) -> Result<Option<BootFiles>, OperationError> {
        let job = self.job;
        let Services { host, storage, .. } = job.services;
        let new: Vec<&Vm> = vms
            .iter()
            .copied()
            .filter(|vm| self.adopted(vm).is_none())
            .collect();
        let Some(first) = new.first() else {
            return Ok(None);
        };
        launch::hardware_of(job.state, first, &host.fitness.now())?;
        if job.operation.kind == OperationKind::Reset
            && self.content.accelerator == Accelerator::Kvm
        {
            launch::check_keeps_kvm(job.state, first, &host.fitness.now())?;
        }
        job.services.storage.admit(self.need(&new)).await?;

        job.enter(Phase::Transfer);
        // These futures are so large that their copies in each caller would overflow the stack of a debug build.
        let both = try_join(
            Box::pin(storage.borrow_layers(job.snapshot, self.content)),
            Box::pin(storage.fetch_image(first.spec.image)),
        );
        let borrowed = job.unless_cancelled(both).await??.0;
        Box::pin(job.fetch_layers(&first.spec.attachments.layers)).await?;

        // Users also boot a disk because its snapshot does not load, so no failure here may prevent that.
        let launcher = &job.services.launcher;
        let disk = launcher.disk_of(
            host,
            job.snapshot,
            self.content,
            &job.operation.owner,
            self.saving().await?,
        );
        let disk = job.unless_cancelled(Box::pin(disk)).await?;
        let disk = disk
            .unwrap_or_else(|problem| SnapshotDisk::without_cache(self.content, &problem.reason()));
        storage
            .layers_on_disk(MovedFiles::Disk(&disk.layers))
            .await?;
        Ok(Some(BootFiles {
            disk,
            _borrowed: borrowed,
        }))
    }

    /// A resume ends the suspended guest. Any other snapshot goes on as it is.
    async fn saving(&self) -> Result<Saving, OperationError> {
        let job = self.job;
        let resumed = job.vm().ok().filter(|vm| {
            let suspension = job.state.suspension_of(vm);
            job.operation.kind == OperationKind::Reset
                && suspension.is_some_and(|suspension| suspension.id == job.snapshot.id)
        });
        let Some(vm) = resumed else {
            return Ok(Saving::Cache);
        };

        if !vm.spec.has_volumes() {
            return Ok(Saving::Shutdown(None));
        }

        // A session of a volume must not run twice, because its server would take the requests for repeated ones. After a
        // restart of the agent, the guest therefore gets the next incarnation, as after a reset.
        resume::claim(job).await?;
        let earlier = self.count_shutdown().map_err(OperationError::Flush)?;
        let routes = VolumeRoutes::of(job.state, vm, vm.boot + earlier);
        Ok(Saving::Shutdown(
            routes.filter(|_| earlier < SHUTDOWN_SESSIONS),
        ))
    }

    /// Has one byte for each time that the suspended guest has run with its volumes during this operation.
    fn shutdowns_file(&self) -> PathBuf {
        let root = self.job.services.vms.engine().layout.root();
        root.join(format!("run/shutdowns-{}", self.job.operation.id))
    }

    /// Returns the number of earlier runs.
    fn count_shutdown(&self) -> io::Result<u64> {
        let mut file = File::options()
            .append(true)
            .create(true)
            .open(self.shutdowns_file())?;
        let earlier = file.metadata()?.len();
        file.write_all(b".")?;
        file.sync_all()?;
        Ok(earlier)
    }

    /// The memory of those `vms` that replace no process, and the space of the missing disk layers.
    fn need(&self, vms: &[&Vm]) -> Need {
        let local = &self.job.services.vms;
        let additional = vms.iter().filter(|vm| local.pid_of(vm.id) == 0);
        let layers = self.content.files.disk.iter();
        let missing = layers.filter(|layer| {
            !FileName::DiskLayer(layer.file)
                .path(&local.engine().layout)
                .exists()
        });
        Need {
            memory: additional
                .map(|vm| admission::boot(vm.spec.memory_bytes).memory)
                .sum(),
            disk: missing.map(|layer| layer.bytes).sum(),
        }
    }

    /// The VM's handle, if an earlier agent has started this boot.
    fn adopted(&self, vm: &Vm) -> Option<VmHandle> {
        let handle = self.job.services.vms.get(vm.id)?;
        let is_started = match handle.seen().phase {
            VmPhase::Booting { boot } | VmPhase::Running { boot } | VmPhase::Paused { boot } => {
                boot >= vm.boot
            }
            // A fork has no older process that this could be.
            VmPhase::Unknown => self.job.operation.kind == OperationKind::Fork,
            VmPhase::Absent | VmPhase::Ended { .. } => false,
        };
        is_started.then_some(handle)
    }

    /// Boots a VM, and waits until its guest is up and has its identity and its devices.
    async fn boot(
        &self,
        vm: &Vm,
        policy: StartPolicy,
        files: Option<&BootFiles>,
    ) -> Result<ChildResult, OperationError> {
        let job = self.job;
        let handle = match self.adopted(vm) {
            Some(handle) => self.confirm(vm, handle).await?,
            None => self.start(vm, &files.ok_or(OperationError::NoProcess)?.disk.layers)?,
        };

        self.wait_until_up(vm.id, &handle).await?;

        let mut result = running(job.begun.elapsed());
        let start = GuestStart {
            job,
            policy,
            vm,
            boot: vm.boot,
            handle: &handle,
            has_agent: self.content.agent,
        };
        if let Err(problem) = start.complete(&mut result, None).await {
            handle.destroy().await;
            return Err(problem);
        }

        result
            .failed_steps
            .extend(files.and_then(|files| files.disk.failed_step()));

        // An image without a ready line counts as up from its start, so its failure may have ended the wait for its agent.
        if self.content.agent {
            self.wait_until_up(vm.id, &handle).await?;
        }
        Ok(result)
    }

    async fn wait_until_up(&self, vm: VmId, handle: &VmHandle) -> Result<(), OperationError> {
        let Some(end) = handle.wait_for_boot().await? else {
            return Ok(());
        };
        if end.cause == Cause::StartFailed {
            // There may be no record of the layers. A later start would then boot the bare image.
            self.destroy(vm).await;
        }
        Err(OperationError::NotBooted(end))
    }

    /// Starts a process on a new layer above the snapshot's disk.
    fn start(&self, vm: &Vm, layers: &[FileId]) -> Result<VmHandle, OperationError> {
        let state = self.job.state;
        let Services {
            host, storage, vms, ..
        } = self.job.services;
        let lineage = match layers.first() {
            Some(layer) => vms.lineage_of_layer(&names::layer_name(*layer))?,
            None => None,
        };

        let handle = vms.get_or_create(vm.id, lineage)?;
        handle.set_rates(state, vm.id);
        let launch = launch::boot(state, vm, &host.fitness.now(), handle.place(), None, true)?;
        let starter = self.starters.find_ready(state, vm, &launch);
        let command = VmCommand::Boot {
            launch: Box::new(launch::on_disk(launch, layers)),
            timeout: launch::timeout(launch::image(state, &vm.spec)?),
            equipment: BootAttachments {
                layer_disk: launch::layer_disk(state, &vm.spec.attachments.layers),
                devices: state.devices_of(vm.id, vm.node),
                installer: None,
                image: vm.spec.image,
                storage: storage.clone(),
                starter,
            },
        };
        handle
            .act(command)
            .then_some(handle)
            .ok_or(OperationError::VmDeleted)
    }

    /// Takes over the boot of an earlier agent. The ready line may have passed unseen, so the guest's agent must answer.
    async fn confirm(&self, vm: &Vm, handle: VmHandle) -> Result<VmHandle, OperationError> {
        if matches!(handle.seen().phase, VmPhase::Paused { .. }) {
            handle.act(VmCommand::Resume);
        }
        if !self.content.agent {
            return Ok(handle);
        }

        let deadline = Instant::now() + launch::timeout(launch::image(self.job.state, &vm.spec)?);
        let incarnation = identity::incarnation(vm.id, vm.boot);
        let answer = handle
            .guest()
            .identity_applied(&incarnation, deadline)
            .await;
        answer
            .map(|_| handle)
            .ok_or(OperationError::BootUnconfirmed)
    }

    /// Returns when the VM's process and record are gone.
    async fn destroy(&self, vm: VmId) {
        if let Some(handle) = self.job.services.vms.get(vm)
            && let Ok(Ok(())) = handle.ask(|done| VmCommand::Replace { done }).await
        {
            handle.gone().await;
        }
    }
}

//! Completes the start of a guest: everything between its first instruction and the answer to the user. Forks, forks of
//! groups, resets, boots of a snapshot's disk and moves all end here, and differ only in their [`StartPolicy`].
//!
//! | step | why it is here |
//! |---|---|
//! | 1. Identity | The guest has its parent's name, clock and random numbers until it has applied this, so nothing comes first |
//! | 2. Volumes | The guest mounts them with its identity. If that failed, its programs would write to its own disk unnoticed |
//! | 3. CPUs and memory | The hooks of the later steps may need them |
//! | 4. Disk | Its growth can take seconds, and cannot fail the start |
//! | 5. Application layers | The guest has begun to mount them with its identity, so this only waits |
//! | 6. Devices | A device pins all memory, which fixes the guest's size |
//!
//! Steps 3 to 5 are only for a guest that continues from a snapshot's memory. No step is recorded.
//! After a crash of the agent, the reconciler sends the identity, and `vms::attach` completes the rest.

use std::{convert::Infallible, time::Duration};

use domain::{ChildResult, Vm, VmId};
use tokio::time::{Instant, sleep};
use vms::{
    VmHandle,
    attach::{devices, disk, layers, size},
    errors::OperationError,
    guest::{
        identity,
        pending_identities::{self, PendingIdentity},
    },
};

use super::job::Job;

/// How long a guest has priority while it applies its identity, or its size. A hostile guest never finishes.
const HEAD_START: Duration = Duration::from_secs(3);

/// What a guest continues from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartedFrom {
    /// The memory of a snapshot. The guest has that moment's identity, size and layers.
    Memory,
    /// The disk of a snapshot. The new machine was built with the VM's size and layers.
    Disk,
    /// The VM's own memory on another node. The guest has everything except its devices.
    OtherNode,
}

/// How one kind of start differs from the others.
#[derive(Debug, Clone, Copy)]
pub(super) struct StartPolicy {
    from: StartedFrom,
    /// A new VM fails unless it gets what was asked for, and its start can be cancelled. An existing VM has lost its old
    /// process by now, so it runs with a warning instead.
    is_new_vm: bool,
    /// True if the VM's disk may be larger than the snapshot's. A plain reset returns to the snapshot's size.
    grows_disk: bool,
}

impl StartPolicy {
    pub const FORK: Self = Self {
        from: StartedFrom::Memory,
        is_new_vm: true,
        grows_disk: true,
    };
    pub const UNDO: Self = Self {
        is_new_vm: false,
        ..Self::FORK
    };
    pub const RESET: Self = Self {
        grows_disk: false,
        ..Self::UNDO
    };
    pub const DISK_FORK: Self = Self {
        is_new_vm: true,
        ..Self::DISK_RESET
    };
    pub const DISK_RESET: Self = Self {
        from: StartedFrom::Disk,
        ..Self::RESET
    };
    pub const MOVE: Self = Self {
        from: StartedFrom::OtherNode,
        ..Self::RESET
    };
}

/// A guest that has just begun to run. A paused one does not come here: the reconciler completes it when it continues.
pub(super) struct GuestStart<'a> {
    pub job: &'a Job<'a>,
    pub policy: StartPolicy,
    pub vm: &'a Vm,
    /// The number of the boot that has begun, which the state may not have yet.
    pub boot: u64,
    pub handle: &'a VmHandle,
    /// True if the guest's agent answered at the capture, and is to confirm a new identity.
    pub has_agent: bool,
}

impl GuestStart<'_> {
    /// Adds the times and the warnings to `result`. Fails only for a new VM, whose process the caller must then end.
    /// `pending` holds up the slow steps of other guests until this one has its identity.
    pub async fn complete(
        &self,
        result: &mut ChildResult,
        pending: Option<PendingIdentity>,
    ) -> Result<(), OperationError> {
        let Self {
            job,
            policy,
            vm,
            handle,
            ..
        } = *self;
        debug_assert!(
            result.error.is_empty(),
            "only a guest that runs is completed"
        );

        self.introduce(result).await;
        drop(pending);

        // An existing VM has this problem among the failed steps of its identity.
        if let Some(reason) = handle.guest().volume_problem().filter(|_| policy.is_new_vm) {
            return Err(OperationError::Volumes(reason));
        }

        if policy.from == StartedFrom::Memory {
            self.resize(result).await?;

            let app_layers = &vm.spec.attachments.layers;
            if policy.is_new_vm && app_layers.is_changing {
                layers::confirm(handle, vm.id, app_layers).await?;
            }
        }

        let services = job.services;
        let own = Some(job.operation.id);
        let warning = devices::attach(&services.cluster, &services.vms, vm.id, own).await;
        result.failed_steps.extend(warning);
        Ok(())
    }

    async fn introduce(&self, result: &mut ChildResult) {
        let Self {
            job,
            policy,
            vm,
            boot,
            handle,
            has_agent,
        } = *self;

        // A guest that boots has got its identity from the reconciler, before its agent started.
        if policy.from != StartedFrom::Disk {
            let cluster = &job.services.cluster;
            job.services
                .vms
                .introduce(&cluster.state(), &cluster.authority(), vm, boot);
        }

        match policy.from {
            StartedFrom::Memory | StartedFrom::Disk if has_agent => {
                wait_for_identity(job, handle, vm.id, boot, result).await;
            }
            // `introduce` looks at the VM's source in the state, which may not be this snapshot yet.
            StartedFrom::Memory if job.state.boots_from_disk(&vm.spec) => {
                handle.guest().expect_agent(false)
            }
            StartedFrom::Memory | StartedFrom::Disk | StartedFrom::OtherNode => {}
        }
    }

    /// Gives the guest its VM's size, which may differ from the snapshot's.
    async fn resize(&self, result: &mut ChildResult) -> Result<(), OperationError> {
        let Self {
            job,
            policy,
            vm,
            handle,
            ..
        } = *self;
        let has_other_size = vm.spec.size() != job.snapshot.spec.size();
        let snapshot_bytes = job.snapshot.spec.disk_bytes;
        let has_larger_disk = policy.grows_disk
            && (vm.spec.disk_bytes > snapshot_bytes
                || disk::was_captured_behind(handle.guest(), snapshot_bytes));

        let resized = tokio::select! {
            biased;
            resized = size::apply(&job.services.cluster, vm.id, handle) => resized,
            () = job.cancel.cancelled(), if policy.is_new_vm => return Err(OperationError::Cancelled),
            never = run_first(job, handle), if has_other_size => match never {},
        };
        match resized {
            Err(error) if policy.is_new_vm => return Err(error.into()),
            Err(error) => result.failed_steps.push(format!("size: {}", error.reason)),
            Ok(()) => {}
        }

        if has_larger_disk && let Err(problem) = disk::grow_fork(handle, vm.spec.disk_bytes).await {
            result.failed_steps.push(format!("grow: {problem}"));
        }
        if has_larger_disk || has_other_size {
            result.ready_us = job.begun.elapsed().as_micros() as u64;
        }
        Ok(())
    }
}

/// Waits until a running guest has applied its new identity, and adds the outcome to `result`. The guest continues
/// with that even after a timeout.
async fn wait_for_identity(
    job: &Job<'_>,
    handle: &VmHandle,
    id: VmId,
    boot: u64,
    result: &mut ChildResult,
) {
    let incarnation = identity::incarnation(id, boot);
    let deadline = Instant::now() + pending_identities::TIMEOUT;
    let applied = tokio::select! {
        applied = handle.guest().identity_applied(&incarnation, deadline) => applied,
        () = handle.gone() => return result.failed_steps.push("agent: the VM was deleted".to_owned()),
        never = run_first(job, handle) => match never {},
    };

    match applied {
        Some((at, failed_steps)) => {
            result.ready_us = (at - job.begun).as_micros() as u64;
            result.failed_steps = failed_steps;
        }
        None => result.failed_steps.push(format!(
            "agent: the guest's agent did not answer within {} s after the guest resumed",
            pending_identities::TIMEOUT.as_secs()
        )),
    }
}

/// Lets a new guest run before all others, for [`HEAD_START`] or until the future is dropped. Only a few guests have
/// this priority at once: hundreds together would take the processors from the agent.
async fn run_first(job: &Job<'_>, handle: &VmHandle) -> Infallible {
    if let Some(process) = handle.process() {
        let _turn = job
            .services
            .starting_guests
            .take(&job.operation.owner)
            .await;
        let engine = job.services.vms.engine();
        let _priority = engine
            .priorities
            .first(process, engine.cgroups.of(process.pid).as_deref());
        sleep(HEAD_START).await;
    }
    std::future::pending().await
}

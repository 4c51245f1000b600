//! Resets a VM to a snapshot. A new process is loaded with the snapshot under a temporary id, as for a fork. Then the
//! VM's process is killed, and the new process takes the VM's id and continues.
//!
//! Until the old process is killed, a failure leaves the VM unchanged. From then on, the operation is always completed,
//! if necessary by a later agent. That agent finds either no files of the VM here, or the VM's next boot.

use std::{sync::Arc, time::Duration};

use qemu::failpoint;
use raft::state::{CHILD_BYTES, ChildResult, Operation, Snapshot, State, Vm, VmId};

use super::{Parts, run::Run};
use crate::{
    host::admission::Need,
    storage::names,
    vms::{
        VmHandle,
        command::{Command, Then},
        fork::{
            children::{Became, became, check, destroy, failed, go_on, load_child, running},
            errors::OperationError,
        },
        launch,
        status::VmPhase,
    },
};

impl Run {
    pub(super) async fn reset(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        let vm = state.vms.get(&id).ok_or("the VM was deleted meanwhile")?;
        let boot = vm.boot + 1;
        if self.is_there(id, boot) {
            // An earlier agent had already completed the reset.
            self.report(vec![(0, running(Duration::ZERO))]).await;
            return Ok(());
        }
        self.fetch_layers(&state.layers_in(vm, boot)).await?;
        let handle = match self.load_moment(operation, snapshot, boot).await {
            Ok(handle) => handle,
            Err(problem) => {
                if let Some(scrap) = self.hypervisor.vms.get(operation.id.child(0)) {
                    destroy(&scrap).await;
                }
                if self.hypervisor.vms.get(id).is_some() {
                    return Err(problem);
                }
                // The old process was killed before an earlier agent died, so the VM cannot continue unchanged.
                self.report(vec![(0, lost(&problem))]).await;
                return Ok(());
            }
        };
        self.note("loaded");
        failpoint::reached("reset.loaded");
        let result = self
            .take_place(vm, operation, snapshot, &handle, boot)
            .await;
        self.report(vec![(0, result)]).await;
        // The files of the old process are now unused.
        self.hypervisor.storage.left_over.notify_one();
        if !self.hypervisor.cluster.state().vms.contains_key(&id) {
            // The VM was deleted in the meantime, perhaps while there was no process under its id.
            destroy(&handle).await;
        }
        Ok(())
    }

    fn is_there(&self, vm: VmId, wanted: u64) -> bool {
        let seen = self
            .hypervisor
            .vms
            .get(vm)
            .map(|handle| handle.seen().phase);
        matches!(seen, Some(VmPhase::Running { boot } | VmPhase::Paused { boot }) if boot >= wanted)
    }

    /// Loads a process with the snapshot.
    async fn load_moment(
        &mut self,
        operation: &Operation,
        snapshot: &Snapshot,
        boot: u64,
    ) -> Result<VmHandle, OperationError> {
        let content = snapshot
            .content
            .as_ref()
            .ok_or("its snapshot is not ready")?;
        self.hypervisor
            .storage
            .store
            .check_usable(snapshot.id, content)?;
        let child = launch::Child {
            id: operation.id.child(0),
            boot,
            spec: snapshot.spec.clone(),
        };
        if self.prepared.ready.is_none() && self.prepared.starting.is_empty() {
            // The operation was not announced to this node.
            self.prepared.ready = Some((snapshot.id, self.hypervisor.pool.take(snapshot.id, 1)));
        }
        if let Some(handle) = self.take_ready(child.id) {
            return Ok(handle);
        }
        self.hypervisor.host.admit(Need {
            memory: CHILD_BYTES,
            disk: 0,
        })?;
        let hardware = launch::snapshot_hardware(
            &snapshot.spec,
            content,
            &self.hypervisor.host.fitness.now(),
        )?;
        let starting = self.prepared.starting.remove(&0);
        load_child(
            &self.hypervisor,
            &child,
            hardware,
            &Parts::of(&self.hypervisor, content)?,
            check(&self.hypervisor, names::stream(content)),
            starting,
        )
        .await
    }

    /// Replaces the VM's process with the loaded one.
    async fn take_place(
        &self,
        vm: &Vm,
        operation: &Operation,
        snapshot: &Snapshot,
        handle: &VmHandle,
        boot: u64,
    ) -> ChildResult {
        let scratch = operation.id.child(0);
        let gave_way = async {
            // Without the old process, the reset can no longer be cancelled.
            if let Some(old) = self.hypervisor.vms.get(vm.id) {
                self.check_cancelled()?;
                old.ask(|done| Command::MakeWay { done }).await??;
            }
            Ok::<_, OperationError>(())
        };
        if let Err(problem) = gave_way.await {
            destroy(handle).await;
            return failed(problem.reason());
        }
        failpoint::reached("reset.gave-way");
        self.hypervisor.vms.replace(scratch, vm.id);
        let then = Then::unless_paused(operation.paused);
        match go_on(&self.hypervisor, handle, vm.id, boot, then).await {
            Ok(at) => {
                failpoint::reached("reset.went-on");
                if operation.paused {
                    return running(at - self.begun);
                }
                // The VM continues from another moment, so its guest needs the current time and new random numbers.
                self.hypervisor
                    .introduce(&self.hypervisor.cluster.state(), vm, boot);
                let became = match snapshot
                    .content
                    .as_ref()
                    .is_some_and(|content| content.agent)
                {
                    true => became(handle, vm.id, boot, self.hypervisor.vms.becoming().one()).await,
                    false => Became::default(),
                };
                self.attach_devices(operation).await;
                self.went_on(at, became)
            }
            Err(problem) => {
                destroy(handle).await;
                lost(&problem)
            }
        }
    }
}

/// The result of a reset that failed after the old process was killed.
fn lost(problem: &OperationError) -> ChildResult {
    ChildResult {
        gave_way: true,
        ..failed(format!(
            "its reset failed ({}); start the VM to try again",
            problem.reason()
        ))
    }
}

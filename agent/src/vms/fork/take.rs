//! Receives a VM that moves to this node. Its files come from its old node, and a process is loaded with them under a
//! temporary id, as for a reset. Then this node proposes that the VM lives here, which is the decisive step. Before it,
//! no process here has run as the VM, so a later agent discards the files. After it, the operation is always completed,
//! if necessary by a later agent.

mod prepare;
mod suspended;
mod transfers;

use std::{sync::Arc, time::Duration};

use qemu::failpoint;
use raft::state::{
    Arrive, ChildResult, Content, ObjectId, Operation, Power, Snapshot, Source, State, Vm, VmId,
};
use tokio::{sync::mpsc, time::Instant};

pub use self::transfers::{Arrival, Sent};
use super::{Parts, run::Run};
use crate::{
    storage::{
        names,
        snapshots::Way,
        transfer::{Goods, Stock, Until},
    },
    vms::{
        VmHandle,
        command::Then,
        fork::{
            children::{check, destroy, failed, go_on, load_child, running},
            errors::OperationError,
        },
        launch::{self, Child},
    },
};

/// How long the removal of files from an earlier stay of the VM may take.
const CLEARED_WITHIN: Duration = Duration::from_secs(20);

/// The received parts of a VM.
#[derive(Default)]
struct Received {
    stock: Stock,
    /// A process that waits for the VM's files.
    waiting: Option<VmHandle>,
    /// Console output from the old node.
    printed: Vec<u8>,
}

impl Run {
    /// Receives a VM.
    pub(super) async fn take(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        way: Way<'_>,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        // The old node works now, so background work on files may continue here.
        drop(way);
        if operation.has_arrived() {
            return self.finish(state, operation, snapshot).await;
        }
        let vm = state.vms.get(&id).ok_or("the VM was deleted meanwhile")?;
        self.until_cleared(id).await?;
        let image = self.hypervisor.storage.fetch_image_disk(vm.spec.image);
        self.unless_cancelled(image).await??;
        self.fetch_layers(&vm.spec.attachments.layers).await?;
        if let (Power::Suspended, Source::Snapshot(moment)) = (vm.power, vm.source) {
            return self.take_suspended(state, moment).await;
        }
        let hypervisor = Arc::clone(&self.hypervisor);
        let (_expecting, mut sent) = hypervisor.forks.expect(self.operation);
        let mut received = Received::default();
        let taken = self
            .take_transfers(vm, operation, &mut sent, &mut received)
            .await;
        if taken.is_err()
            && let Some(scrap) = self.hypervisor.vms.get(self.operation.child(0))
        {
            destroy(&scrap).await;
        }
        taken
    }

    /// Handles transfers up to the last one.
    async fn take_transfers(
        &mut self,
        vm: &Arc<Vm>,
        operation: &Operation,
        sent: &mut mpsc::Receiver<Sent>,
        received: &mut Received,
    ) -> Result<(), OperationError> {
        loop {
            let next = self.unless_cancelled(sent.recv()).await?;
            let Sent { arrival, done } = next.ok_or("the old node has stopped sending")?;
            // A transfer may be repeated after a failure, so cut the output to the earlier length.
            received.printed.truncate(arrival.printed_before as usize);
            received.printed.extend_from_slice(&arrival.printed);
            let prepared = self.prepare(vm, operation, received, &arrival);
            let prepared = self.unless_cancelled(prepared).await.flatten();
            let taken = match (prepared, arrival.last) {
                (Ok(_), false) => Ok(()),
                (Ok(handle), true) => self.arrive(vm, operation, &arrival, handle).await,
                (Err(problem), _) => Err(problem),
            };
            let taken = taken.map_err(Arc::new);
            // The sender may have stopped waiting.
            let _gone = done.send(taken.clone());
            if taken.is_err() || arrival.last {
                return taken.map_err(OperationError::Shared);
            }
        }
    }

    /// Waits for `work`, unless the operation is cancelled first.
    async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, OperationError> {
        tokio::select! {
            done = work => Ok(done),
            () = self.cancel.cancelled() => Err(OperationError::Cancelled),
        }
    }

    /// Waits until the files of an earlier stay of the VM are removed, and the state shows that.
    async fn until_cleared(&self, vm: VmId) -> Result<(), OperationError> {
        let here = self.hypervisor.cluster.here();
        let is_cleared = |state: &Arc<State>| {
            let left = state.tombstones.get(&ObjectId::Left(vm));
            let is_left = left.is_some_and(|left| left.nodes.contains(&here));
            (!is_left && self.hypervisor.vms.get(vm).is_none()).then_some(())
        };
        let deadline = Instant::now() + CLEARED_WITHIN;
        let cleared = self.unless_cancelled(self.hypervisor.cluster.wait_for(deadline, is_cleared));
        cleared
            .await?
            .ok_or("its new node still has files of it from an earlier stay".into())
    }

    /// The VM under its temporary id.
    fn child(&self, vm: &Vm) -> Child {
        Child {
            id: self.operation.child(0),
            boot: vm.boot,
            spec: vm.spec.clone(),
        }
    }

    /// Records in the cluster that the VM lives here, and then starts it.
    async fn arrive(
        &self,
        vm: &Arc<Vm>,
        operation: &Operation,
        arrival: &Arrival,
        handle: Option<VmHandle>,
    ) -> Result<(), OperationError> {
        failpoint::reached("move.ready");
        let told = self.hypervisor.cluster.report(
            Arrive {
                operation: self.operation,
                node: self.hypervisor.cluster.here(),
                content: arrival.content.clone(),
                disk: arrival.disk.clone(),
            }
            .into(),
        );
        match told.await {
            Some(Ok(())) => {}
            Some(Err(refused)) => return Err(refused.into()),
            None => return Err(OperationError::AgentEnds),
        }
        self.note("it lives here");
        failpoint::reached("move.arrived");
        if let Some(handle) = handle {
            let result = self
                .go_on_here(vm, operation, &handle, arrival.stopped)
                .await;
            self.report(vec![(0, result)]).await;
        }
        Ok(())
    }

    /// Turns the loaded process into the VM, and starts it.
    async fn go_on_here(
        &self,
        vm: &Arc<Vm>,
        operation: &Operation,
        handle: &VmHandle,
        stopped: Option<Instant>,
    ) -> ChildResult {
        if !self.hypervisor.vms.rename(self.operation.child(0), vm.id) {
            destroy(handle).await;
            return lost("there are already files or a process of it on this node");
        }
        let then = match operation.paused {
            true => Then::Pause,
            false => Then::Arrive,
        };
        match go_on(&self.hypervisor, handle, vm.id, vm.boot, then).await {
            Ok(at) => {
                failpoint::reached("move.went-on");
                self.hypervisor
                    .introduce(&self.hypervisor.cluster.state(), vm, vm.boot);
                if !self.hypervisor.cluster.state().vms.contains_key(&vm.id) {
                    // The VM was deleted in the meantime, perhaps while there were no files under its id.
                    destroy(handle).await;
                }
                self.attach_devices(operation).await;
                running(stopped.map_or(Duration::ZERO, |stopped| at - stopped))
            }
            Err(problem) => {
                destroy(handle).await;
                lost(&problem.reason())
            }
        }
    }

    /// Completes the move of a VM that already lives here. An earlier agent died before it started the VM, or before it
    /// reported that.
    async fn finish(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        let result = match (state.vms.get(&id), &snapshot.content) {
            (None, _) => failed("it was deleted".to_owned()),
            (Some(_), _) if self.hypervisor.vms.get(id).is_some() => running(Duration::ZERO),
            (Some(vm), Some(content)) => {
                let loaded = self.load_again(vm, snapshot, content).await;
                match loaded {
                    Ok(handle) => self.go_on_here(vm, operation, &handle, None).await,
                    Err(_) if self.hypervisor.cancel.is_cancelled() => return Ok(()),
                    Err(problem) => lost(&problem.reason()),
                }
            }
            (Some(_), None) => lost("its snapshot is not known"),
        };
        self.report(vec![(0, result)]).await;
        Ok(())
    }

    /// Loads a new process with the VM's last snapshot.
    async fn load_again(
        &self,
        vm: &Vm,
        snapshot: &Snapshot,
        content: &Content,
    ) -> Result<VmHandle, OperationError> {
        let hypervisor = &self.hypervisor;
        let hardware = launch::snapshot_hardware(&vm.spec, content, &hypervisor.host.fitness.now());
        let hardware = hardware?;
        let obtained = self.unless_cancelled(hypervisor.storage.obtain(
            snapshot.id,
            content,
            Until::Whole,
        ));
        let _kept = obtained.await??;
        hypervisor
            .storage
            .layers_on_disk(Goods::Moment(content))
            .await?;
        let stream = check(hypervisor, names::stream(content));
        let (child, parts) = (self.child(vm), Parts::of(hypervisor, content)?);
        load_child(hypervisor, &child, hardware, &parts, stream, None).await
    }
}

/// The result of a move that failed after the VM had left its old node.
fn lost(problem: &str) -> ChildResult {
    ChildResult {
        gave_way: true,
        ..failed(format!(
            "it was moved, but could not continue there ({problem}); start the VM to try again"
        ))
    }
}

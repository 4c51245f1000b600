//! Moves a VM from this node to another one. The VM is captured while it runs, and the capture is sent ahead. Then the
//! VM is stopped, and the last changes follow. Until the cluster has recorded the new node, a failure lets the VM
//! continue here: the reconciler resumes it as soon as the operation has ended.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use proto::peer::ReceiveVmRequest;
use qemu::{
    console::{Mark, read_log_since},
    failpoint,
    machine::capture::Afterwards,
    names::LayerName,
};
use raft::{
    codec,
    state::{
        Actor, Arrive, Command as Change, Content, FileId, NodeId, Operation, OperationState,
        Power, Proposal, Snapshot, State, Vm, VmId,
    },
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status};

use super::{fresh_file, release, run::Run};
use crate::{
    storage::{names, snapshots::Way},
    vms::{
        command::Command, fork::errors::OperationError, hypervisor::Hypervisor, status::VmPhase,
        vm_name,
    },
};

/// Maximum number of captures that are sent while the VM runs. Each one contains fewer changes than the last.
const MOST_ROUNDS: u32 = 4;
/// If a round was no longer than this, few pages have changed since, and no further round is needed.
const SHORT: Duration = Duration::from_secs(1);
/// How long to wait for a node that does not answer, while the VM runs.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long to wait for a node that does not answer, while the VM is stopped.
const SILENT_PATIENCE: Duration = Duration::from_secs(5);
/// How long the VM may be stopped in total, if the new node answers.
const STILL_PATIENCE: Duration = Duration::from_secs(30);
/// How long the new node may take to fetch the snapshot of a suspended VM.
const MOMENT_PATIENCE: Duration = Duration::from_secs(600);
/// Pause before a node that did not answer is asked again.
const PAUSE: Duration = Duration::from_millis(20);
/// Interval between two checks whether the operation has ended.
const LOOK: Duration = Duration::from_secs(1);

impl Run {
    /// Moves a VM of this node to the operation's target node.
    pub(super) async fn give(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        way: Way<'_>,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        let vm = state.vms.get(&id).ok_or("the VM was deleted meanwhile")?;
        let to = operation.to.ok_or("it has no target node")?;
        if vm.power != Power::Suspended && self.hypervisor.vms.pid_of(id) != 0 {
            return self.give_running(state, operation, snapshot, way).await;
        }
        drop(way);
        match vm.power {
            // The new node fetches the VM's snapshot from the nodes that hold it.
            Power::Suspended => self.taken_over(MOMENT_PATIENCE).await,
            _ => self.give_disk(vm, to).await,
        }
    }

    async fn give_running(
        &mut self,
        state: &Arc<State>,
        operation: &Operation,
        snapshot: &Snapshot,
        way: Way<'_>,
    ) -> Result<(), OperationError> {
        let id = operation.vm.ok_or("it has no VM")?;
        let vm = state.vms.get(&id).ok_or("the VM was deleted meanwhile")?;
        let to = operation.to.ok_or("it has no target node")?;
        if vm.power == Power::Running && self.stands_still(id) {
            // An earlier agent stopped the VM for the move. How much the new node has received is unknown.
            return Err(
                "its node's agent ended while it was stopped for the move; it continues there"
                    .into(),
            );
        }
        self.admit(operation, &[])?;
        let mut way = Some(way);
        let mut printed = Printed::of(&self.hypervisor, id);
        for _ in 0..MOST_ROUNDS {
            let begun = Instant::now();
            let content = self
                .capture(state, operation, Afterwards::GoOn, None)
                .await?;
            failpoint::reached("move.captured-ahead");
            way = None;
            let arrival = self.arrival(to, Some(content), None);
            printed.read_on().await;
            self.hand(to, arrival, None, PATIENCE, &printed).await?;
            failpoint::reached("move.sent-ahead");
            self.forget_capture().await;
            if begun.elapsed() < SHORT {
                break;
            }
        }
        drop(way);
        let hypervisor = Arc::clone(&self.hypervisor);
        let _way = hypervisor.storage.store.give_way();
        let content = self
            .capture(state, operation, Afterwards::Hold, None)
            .await?;
        let captured = Instant::now();
        failpoint::reached("move.stopped");
        let before = content.report.agent_pause_us + content.report.write_us;
        let stopped = captured.checked_sub(Duration::from_micros(before));
        let stopped = stopped.filter(|_| vm.power == Power::Running);
        self.note("captured for the last time");
        tracing::debug!(snapshot = %snapshot.id, bytes = content.stream_bytes, "a VM is stopped to be moved");
        let arrival = self.arrival(to, Some(content), None);
        let last = Some(stopped.unwrap_or(captured));
        printed.read_on().await;
        let over = async {
            self.hand(to, arrival, last, SILENT_PATIENCE, &printed)
                .await?;
            failpoint::reached("move.handed");
            self.taken_over(STILL_PATIENCE).await
        };
        let over = timeout(STILL_PATIENCE, over).await;
        over.unwrap_or_else(|_| Err(OperationError::NotTakenOver(STILL_PATIENCE)))
    }

    fn stands_still(&self, vm: VmId) -> bool {
        let seen = self
            .hypervisor
            .vms
            .get(vm)
            .map(|handle| handle.seen().phase);
        matches!(seen, Some(VmPhase::Paused { .. }))
    }

    /// Moves a VM that has no process.
    async fn give_disk(&mut self, vm: &Vm, to: NodeId) -> Result<(), OperationError> {
        let disk = match self.hypervisor.vms.get(vm.id) {
            Some(handle) => {
                let layer = names::layer_name(fresh_file(self.operation));
                let disk_bytes = vm.spec.disk_bytes;
                let frozen = handle.ask(|done| Command::FreezeDisk {
                    layer,
                    disk_bytes,
                    done,
                });
                frozen.await??
            }
            None => None,
        };
        failpoint::reached("move.disk-frozen");
        let disk = match disk {
            Some(layers) => Some(ids(&layers)?),
            // The VM came to this node without a process, and has not been started since.
            None => vm.disk.clone(),
        };
        let arrival = self.arrival(to, None, disk);
        let printed = Printed::of(&self.hypervisor, vm.id);
        self.hand(to, arrival, Some(Instant::now()), PATIENCE, &printed)
            .await?;
        self.taken_over(PATIENCE).await
    }

    /// The command with which the new node records the VM's arrival.
    fn arrival(&self, node: NodeId, content: Option<Content>, disk: Option<Vec<FileId>>) -> Change {
        Arrive {
            operation: self.operation,
            node,
            content,
            disk,
        }
        .into()
    }

    /// Releases the last capture, which was sent or is useless, so that the next capture gets new files.
    async fn forget_capture(&mut self) {
        if let Some(capture) = self.prepared.capture.take() {
            release(&self.hypervisor, capture).await;
        }
    }

    /// Asks the new node to take the VM's files. `last` is set for the final transfer, to the time at which the VM was
    /// stopped.
    async fn hand(
        &self,
        to: NodeId,
        arrival: Change,
        last: Option<Instant>,
        patience: Duration,
        printed: &Printed,
    ) -> Result<(), OperationError> {
        let state = self.hypervisor.cluster.state();
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: self.hypervisor.cluster.now(),
            command: arrival,
        };
        let arrival = codec::encode_proposal(&proposal, state.version);
        let mut silent_since = None;
        loop {
            let request = ReceiveVmRequest {
                operation: self.operation.to_string(),
                arrival: arrival.clone().into(),
                last: last.is_some(),
                stopped_us: last.map_or(0, |since| since.elapsed().as_micros() as u64),
                printed: printed.new.clone(),
                printed_before: printed.before,
            };
            let handed = tokio::select! {
                handed = self.handed_once(to, request) => handed,
                () = self.is_over() => return Ok(()),
                () = self.cancel.cancelled() => return Err(OperationError::Cancelled),
            };
            let refused = match handed {
                Ok(()) => return Ok(()),
                Err(status) if status.code() == Code::FailedPrecondition => {
                    return Err(OperationError::Refused(status.message().to_owned()));
                }
                Err(status) => status,
            };
            let since = *silent_since.get_or_insert_with(Instant::now);
            if since.elapsed() > patience {
                let name = state.nodes.get(&to).map_or("?", |node| node.name.as_str());
                return Err(OperationError::Refused(format!(
                    "node {name} does not take it: {}",
                    refused.message()
                )));
            }
            sleep(PAUSE).await;
        }
    }

    async fn handed_once(&self, to: NodeId, request: ReceiveVmRequest) -> Result<(), Status> {
        let client = self.hypervisor.cluster.peers.client(to).await;
        let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        client.receive_vm(request).await.map(drop)
    }

    /// Waits until the operation has ended or belongs to the new node.
    async fn is_over(&self) {
        while self.taken_over(LOOK).await.is_err() {
            if self.cancel.is_cancelled() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the operation has ended, or the VM lives on the new node.
    async fn taken_over(&self, patience: Duration) -> Result<(), OperationError> {
        let is_over = |state: &Arc<State>| {
            let found = state.operations.get(&self.operation);
            let goes_on = found.is_some_and(|operation| {
                operation.state == OperationState::Open && !operation.has_arrived()
            });
            (!goes_on).then_some(())
        };
        let over = self
            .hypervisor
            .cluster
            .wait_for(Instant::now() + patience, is_over);
        let over = tokio::select! {
            over = over => over,
            () = self.cancel.cancelled() => return Err(OperationError::Cancelled),
        };
        over.ok_or(OperationError::NotTakenOver(patience))
    }
}

/// The VM's console output, which is sent along with the VM.
struct Printed {
    log: PathBuf,
    mark: Mark,
    before: u64,
    new: Bytes,
}

impl Printed {
    fn of(hypervisor: &Hypervisor, vm: VmId) -> Self {
        let layout = &hypervisor.vms.engine().layout;
        Self {
            log: layout.vm(&vm_name(vm)).console_log(),
            mark: Mark::default(),
            before: 0,
            new: Bytes::new(),
        }
    }

    /// Reads the new output for the next transfer. A failure is only logged, because the move does not depend on it.
    async fn read_on(&mut self) {
        self.before += self.new.len() as u64;
        let (log, mut mark) = (self.log.clone(), self.mark);
        let read = spawn_blocking(move || read_log_since(&log, &mut mark).map(|new| (new, mark)));
        match read.await.map_err(io::Error::other).flatten() {
            Ok((new, mark)) => (self.new, self.mark) = (new.into(), mark),
            Err(error) => {
                self.new.clear();
                tracing::warn!(log = %self.log.display(), %error, "cannot send a VM's console output to its new node");
            }
        }
    }
}

fn ids(layers: &[LayerName]) -> Result<Vec<FileId>, OperationError> {
    let id = |layer: &LayerName| layer.0.parse::<VmId>().map(|id| id.0);
    let ids: Result<Vec<FileId>, _> = layers.iter().map(id).collect();
    ids.map_err(|_| "the name of a disk layer is not a valid id".into())
}

//! Moves a VM from this node to another one. The VM is captured while it runs, and the capture is sent ahead. Then the
//! VM is stopped, and the last changes follow. Until the cluster has recorded the new node, a failure lets the VM
//! continue here: the reconciler resumes it as soon as the operation has ended.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use domain::{Actor, Arrive, Content, FileId, NodeId, Power, Proposal, State, Vm, VmId, codec};
use os::failpoint;
use proto::peer::ReceiveVmRequest;
use qemu::{
    console::{Mark, read_log_since},
    machine::capture::AfterCapture,
    names::LayerName,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status};

use super::{
    capture::capture,
    job::{Job, Precedence},
    phases::Phase,
    prepare::{Prepared, fresh_file},
};
use crate::{
    storage::names,
    vms::{Vms, command::VmCommand, errors::OperationError, status::VmPhase, vm_name},
};

/// Maximum number of captures that are sent while the VM runs. Each one contains fewer changes than the last.
const MAX_ROUNDS: u32 = 4;
/// If a round was no longer than this, few pages have changed since, and no further round is needed.
const SHORT_ROUND: Duration = Duration::from_secs(1);
/// How long to wait for a target that does not answer, while the VM runs.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a target that does not answer, while the VM is stopped.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the VM may be stopped in total, if the target answers.
const MAX_DOWNTIME: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// Interval between two checks whether the operation has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct MoveSource<'a> {
    job: &'a Job<'a>,
    prepared: &'a mut Prepared,
    vm: &'a Vm,
    target: NodeId,
    console: ConsoleOutput,
}

impl<'a> MoveSource<'a> {
    pub fn new(job: &'a Job<'a>, prepared: &'a mut Prepared) -> Result<Self, OperationError> {
        let vm = job.vm()?;
        let target = job.operation.to.ok_or("it has no target node")?;
        let console = ConsoleOutput::of(&job.services.vms, vm.id);
        Ok(Self {
            job,
            prepared,
            vm,
            target,
            console,
        })
    }

    pub async fn run(self, precedence: Precedence<'_>) -> Result<(), OperationError> {
        if self.vm.power != Power::Suspended && self.job.services.vms.pid_of(self.vm.id) != 0 {
            return self.send_running(precedence).await;
        }
        drop(precedence);
        self.job.enter(Phase::Peer);
        match self.vm.power {
            Power::Suspended => self.wait_for_fetch().await,
            _ => self.send_disk().await,
        }
    }

    async fn send_running(mut self, precedence: Precedence<'_>) -> Result<(), OperationError> {
        let (job, is_running) = (self.job, self.vm.power == Power::Running);
        if is_running
            && matches!(
                job.services.vms.phase_of(self.vm.id),
                Some(VmPhase::Paused { .. })
            )
        {
            // An earlier agent stopped the VM for the move. How much the target has received is unknown.
            return Err(
                "its node's agent ended while it was stopped for the move; it continues there"
                    .into(),
            );
        }
        job.admit()?;
        let mut precedence = Some(precedence);
        for _ in 0..MAX_ROUNDS {
            let begun = Instant::now();
            let content = capture(job, self.prepared, AfterCapture::Resume, None).await?;
            failpoint::reached("move.captured-ahead");
            drop(precedence.take());
            job.enter(Phase::Peer);
            self.console.read_new().await;
            self.send(Some(content), None, None, TIMEOUT).await?;
            failpoint::reached("move.sent-ahead");
            // The next capture gets new files.
            self.prepared.release_capture(job.services).await;
            if begun.elapsed() < SHORT_ROUND {
                break;
            }
        }
        let _io = job.services.storage.store.pause_background_io();
        let content = capture(job, self.prepared, AfterCapture::Hold, None).await?;
        let captured = Instant::now();
        failpoint::reached("move.stopped");
        let before = Duration::from_micros(content.report.agent_pause_us + content.report.write_us);
        let stopped = captured
            .checked_sub(before)
            .filter(|_| is_running)
            .unwrap_or(captured);
        job.enter(Phase::Peer);
        tracing::debug!(snapshot = %job.snapshot.id, bytes = content.stream_bytes, "a VM is stopped to be moved");
        self.console.read_new().await;
        let handover = async {
            self.send(Some(content), None, Some(stopped), STOPPED_TIMEOUT)
                .await?;
            failpoint::reached("move.handed");
            self.wait_for_arrival(MAX_DOWNTIME).await
        };
        timeout(MAX_DOWNTIME, handover)
            .await
            .unwrap_or(Err(OperationError::NotTakenOver(MAX_DOWNTIME)))
    }

    /// Waits while the target fetches the snapshot of a suspended VM. The target gives up if its transfer stalls, so this
    /// side only watches for the loss of the target.
    async fn wait_for_fetch(&self) -> Result<(), OperationError> {
        let heartbeats = &self.job.services.cluster.heartbeats;
        loop {
            let arrival = self.wait_for_arrival(TIMEOUT).await;
            let is_lost = heartbeats
                .unheard_for(self.target)
                .is_none_or(|silence| silence > TIMEOUT);
            if is_lost || !matches!(arrival, Err(OperationError::NotTakenOver(_))) {
                return arrival;
            }
        }
    }

    /// Moves a VM that has no process.
    async fn send_disk(self) -> Result<(), OperationError> {
        let mut frozen = None;
        if let Some(handle) = self.job.services.vms.get(self.vm.id) {
            let layer = names::layer_name(fresh_file(self.job.operation.id));
            let disk_bytes = self.vm.spec.disk_bytes;
            frozen = handle
                .ask(|done| VmCommand::FreezeDisk {
                    layer,
                    disk_bytes,
                    done,
                })
                .await??;
        }
        failpoint::reached("move.disk-frozen");
        let disk = match frozen {
            Some(layers) => Some(ids(&layers)?),
            // The VM came to this node without a process, and has not been started since.
            None => self.vm.disk.clone(),
        };
        self.send(None, disk, Some(Instant::now()), TIMEOUT).await?;
        self.wait_for_arrival(TIMEOUT).await
    }

    /// Asks the target to fetch the VM's files. `stopped` is set for the final transfer, to the time at which the VM was
    /// stopped. Gives up if the target does not answer for `timeout`.
    async fn send(
        &self,
        content: Option<Content>,
        disk: Option<Vec<FileId>>,
        stopped: Option<Instant>,
        timeout: Duration,
    ) -> Result<(), OperationError> {
        let (cluster, operation) = (&self.job.services.cluster, self.job.operation.id);
        let state = cluster.state();
        // The command with which the target records the VM's arrival.
        let command = Arrive {
            operation,
            node: self.target,
            content,
            disk,
        }
        .into();
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: cluster.now(),
            command,
        };
        let arrival = Bytes::from(codec::encode_proposal(&proposal, state.version));
        let mut silent_since = None;
        loop {
            let request = ReceiveVmRequest {
                operation: operation.to_string(),
                arrival: arrival.clone(),
                last: stopped.is_some(),
                stopped_us: stopped.map_or(0, |since| since.elapsed().as_micros() as u64),
                printed: self.console.new.clone(),
                printed_before: self.console.before,
            };
            let call = async {
                let client = cluster.peers.client(self.target).await;
                let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
                client.receive_vm(request).await
            };
            let status = tokio::select! {
                answer = call => match answer {
                    Ok(_) => return Ok(()),
                    Err(status) => status,
                },
                ended = self.ended() => return ended,
            };
            if status.code() == Code::FailedPrecondition {
                return Err(OperationError::Refused(status.message().to_owned()));
            }
            if silent_since.get_or_insert_with(Instant::now).elapsed() > timeout {
                let name = state.node_name(self.target);
                return Err(OperationError::Refused(format!(
                    "node {name} does not take it: {}",
                    status.message()
                )));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Like [`Self::wait_for_arrival`], without a timeout.
    async fn ended(&self) -> Result<(), OperationError> {
        loop {
            match self.wait_for_arrival(POLL_INTERVAL).await {
                Err(OperationError::NotTakenOver(_)) => {}
                ended => return ended,
            }
        }
    }

    /// Waits until the operation has ended, or the VM lives on the target.
    async fn wait_for_arrival(&self, timeout: Duration) -> Result<(), OperationError> {
        let is_over = |state: &Arc<State>| {
            self.job
                .open_in(state)
                .is_none_or(|it| it.has_arrived())
                .then_some(())
        };
        self.job
            .wait_for(timeout, is_over)
            .await?
            .ok_or(OperationError::NotTakenOver(timeout))
    }
}

/// The VM's console output, which is sent along with the VM.
struct ConsoleOutput {
    log: PathBuf,
    mark: Mark,
    before: u64,
    new: Bytes,
}

impl ConsoleOutput {
    fn of(vms: &Vms, vm: VmId) -> Self {
        let layout = &vms.engine().layout;
        Self {
            log: layout.vm(&vm_name(vm)).console_log(),
            mark: Mark::default(),
            before: 0,
            new: Bytes::new(),
        }
    }

    /// Reads the new output for the next transfer. A failure is only logged, because the move does not depend on it.
    async fn read_new(&mut self) {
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

//! Moves a VM from this node to another one. A single log entry, `Arrive`, decides which of the two may run it.
//!
//! ```text
//! old node                        new node (move_target)        log
//! capture while the guest runs -> fetch                                    up to four rounds
//! pause, capture --------------> fetch, sync, load ----------> Arrive      the guest runs nowhere
//!                                 continue the guest <-------- committed
//! kill the process <------------------------------------------ tombstone
//! ```
//!
//! If the move fails before `Arrive`, the VM continues here: the reconciler resumes it as soon as the operation has ended.
//! This node never decides that by a timeout of its own, because `Arrive` may be on its way. It can only propose the
//! failure, and the log orders the two.
//!
//! After `Arrive`, only the new node may run the VM. If necessary, that node loads the snapshot again, and this one keeps the
//! files until then. The VM cannot move back before this node has cleaned up.
//!
//! A restarted agent may have an outdated state, so the VM's record says `stays_paused` before the pause. An agent continues
//! such a VM, or starts one of which it has no files, only after catching up with the cluster. Without a majority, the VM
//! stays paused.

use std::{io, path::PathBuf, time::Duration};

use bytes::Bytes;
use domain::{Actor, Arrive, Content, FileId, NodeId, Power, Proposal, Vm, VmId, codec};
use os::failpoint;
use proto::peer::ReceiveVmRequest;
use qemu::{
    console::{Mark, read_log_since},
    machine::capture::AfterCapture,
    names::DiskLayerName,
};
use storage::names;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};
use tonic::{Code, Status};
use vms::{Vms, command::VmCommand, errors::OperationError, status::VmPhase, vm_name};

use super::{
    capture::{capture, file_id},
    job::{Job, OperationPriority},
    phases::Phase,
    prepare::{Prepared, fresh_file},
};

/// Maximum number of captures that are sent while the VM runs.
const MAX_ROUNDS: u32 = 4;
/// If a round was no longer than this, few pages have changed since, and no further round is needed.
const SHORT_ROUND: Duration = Duration::from_secs(1);
/// How long to wait for a target that does not answer, while the VM runs.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a target that does not answer, while the VM is stopped.
const STOPPED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the VM may be stopped if the target answers, apart from the time that its last changes need.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The last changes may take this many times as long as the round before them suggests.
const TRANSFER_MARGIN: f64 = 4.0;
/// How long the VM may be stopped in any case.
const MAX_DOWNTIME: Duration = Duration::from_secs(3600);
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

/// What the target is asked to fetch.
enum Transfer {
    /// A capture of the VM, which still runs here.
    Ahead(Content),
    /// The last capture. The VM has not run since `stopped`.
    Last { content: Content, stopped: Instant },
    /// The disk of a VM without a process, with its layers if it has any.
    Disk(Option<Vec<FileId>>),
}

/// One capture that was sent while the VM ran.
#[derive(Clone, Copy)]
struct Round {
    bytes: u64,
    took: Duration,
}

impl Round {
    /// How long the VM may be stopped for a last capture of `bytes` that follows this round.
    fn downtime_limit(self, bytes: u64) -> Duration {
        let growth = (bytes as f64 / self.bytes.max(1) as f64).max(1.0);
        let seconds =
            HANDOVER_TIMEOUT.as_secs_f64() + self.took.as_secs_f64() * growth * TRANSFER_MARGIN;
        Duration::from_secs_f64(seconds.min(MAX_DOWNTIME.as_secs_f64()))
    }
}

impl<'a> MoveSource<'a> {
    pub fn new(job: &'a Job<'a>, prepared: &'a mut Prepared) -> Result<Self, OperationError> {
        let vm = job.vm()?;
        let target = job.operation.to.ok_or(OperationError::NoTarget)?;
        debug_assert_ne!(
            target,
            job.services.cluster.here(),
            "the target runs `MoveTarget`"
        );
        let console = ConsoleOutput::of(&job.services.vms, vm.id);
        Ok(Self {
            job,
            prepared,
            vm,
            target,
            console,
        })
    }

    pub async fn run(mut self, mut priority: OperationPriority<'_>) -> Result<(), OperationError> {
        let job = self.job;
        let is_suspended = self.vm.power == Power::Suspended;
        if is_suspended || job.services.vms.pid_of(self.vm.id) == 0 {
            priority.release();
            job.enter(Phase::Peer);
            return if is_suspended {
                self.wait_for_fetch().await
            } else {
                self.send_disk().await
            };
        }

        self.check_not_interrupted()?;
        job.admit().await?;

        let round = self.send_rounds(&mut priority).await?;

        let _io = job.services.storage.snapshots.pause_background_io();
        let (content, stopped) = self.capture_and_stay_paused().await?;
        let limit = round.downtime_limit(content.files.added_bytes);
        self.hand_over_to_peer(Transfer::Last { content, stopped }, limit)
            .await
    }

    /// Fails if an earlier agent stopped the VM for this move. How much the target has received is then unknown.
    fn check_not_interrupted(&self) -> Result<(), OperationError> {
        let phase = self.job.services.vms.phase_of(self.vm.id);
        if self.vm.power == Power::Running && matches!(phase, Some(VmPhase::Paused { .. })) {
            return Err(OperationError::MoveInterrupted);
        }
        Ok(())
    }

    /// Sends captures of the running VM as long as that shortens its downtime. Returns the last round.
    async fn send_rounds(
        &mut self,
        priority: &mut OperationPriority<'_>,
    ) -> Result<Round, OperationError> {
        let mut round = self.send_round(priority).await?;
        let mut took_before = Duration::MAX;
        for _ in 1..MAX_ROUNDS {
            // A guest that writes faster than the link only adds to its disk in further rounds.
            if round.took < SHORT_ROUND || round.took > took_before / 4 * 3 {
                break;
            }
            took_before = round.took;
            round = self.send_round(priority).await?;
        }
        Ok(round)
    }

    async fn send_round(
        &mut self,
        priority: &mut OperationPriority<'_>,
    ) -> Result<Round, OperationError> {
        let begun = Instant::now();
        let content = capture(self.job, self.prepared, AfterCapture::Resume, None).await?;
        let bytes = content.files.added_bytes;
        failpoint::reached("move.captured-ahead");
        priority.release();

        self.job.enter(Phase::Peer);
        self.console.read_new().await;
        self.send(Transfer::Ahead(content), TIMEOUT).await?;
        failpoint::reached("move.sent-ahead");

        // The next capture gets new files.
        self.prepared.release_capture(self.job.services).await;
        Ok(Round {
            bytes,
            took: begun.elapsed(),
        })
    }

    /// Captures the VM for the last time, and leaves it stopped. Also returns when it stopped.
    async fn capture_and_stay_paused(&mut self) -> Result<(Content, Instant), OperationError> {
        let content = capture(self.job, self.prepared, AfterCapture::StayPaused, None).await?;
        let captured = Instant::now();
        failpoint::reached("move.stopped");
        tracing::debug!(snapshot = %self.job.snapshot.id, bytes = content.stream_bytes, "a VM is stopped to be moved");

        // The downtime of a running VM began during the capture.
        let downtime =
            Duration::from_micros(content.report.agent_pause_us + content.report.write_us);
        let stopped = if self.vm.power == Power::Running {
            captured.checked_sub(downtime).unwrap_or(captured)
        } else {
            captured
        };
        Ok((content, stopped))
    }

    /// Sends the last capture, and waits until the VM lives on the target.
    async fn hand_over_to_peer(
        &mut self,
        last: Transfer,
        limit: Duration,
    ) -> Result<(), OperationError> {
        self.job.enter(Phase::Peer);
        self.console.read_new().await;

        let handover = async {
            self.send(last, STOPPED_TIMEOUT).await?;
            failpoint::reached("move.handed");
            self.wait_for_arrival(limit).await
        };
        timeout(limit, handover)
            .await
            .unwrap_or(Err(OperationError::NotTakenOver(limit)))
    }

    /// Waits while the target fetches the snapshot of a suspended VM. The target gives up if its transfer stalls, so
    /// this side only watches for the loss of the target.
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
        self.send(Transfer::Disk(disk), TIMEOUT).await?;
        self.wait_for_arrival(TIMEOUT).await
    }

    /// Asks the target to fetch the VM's files. Gives up if the target does not answer for `timeout`.
    async fn send(&self, transfer: Transfer, timeout: Duration) -> Result<(), OperationError> {
        let cluster = &self.job.services.cluster;
        let target_name = cluster.state().node_name(self.target);
        let stopped = match &transfer {
            Transfer::Ahead(_) => None,
            Transfer::Last { stopped, .. } => Some(*stopped),
            Transfer::Disk(_) => Some(Instant::now()),
        };
        let arrival = self.encode_arrival(transfer);

        let mut silent_since = None;
        loop {
            let request = ReceiveVmRequest {
                operation: self.job.operation.id.to_string(),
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
                return Err(OperationError::TargetUnreachable {
                    node: target_name,
                    cause: status.message().to_owned(),
                });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Encodes the command with which the target records the VM's arrival.
    fn encode_arrival(&self, transfer: Transfer) -> Bytes {
        let (content, disk) = match transfer {
            Transfer::Ahead(content) | Transfer::Last { content, .. } => (Some(content), None),
            Transfer::Disk(layers) => (None, layers),
        };
        let arrive = Arrive {
            operation: self.job.operation.id,
            node: self.target,
            content,
            disk,
        };

        let cluster = &self.job.services.cluster;
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: cluster.now(),
            command: arrive.into(),
        };
        codec::encode_proposal(&proposal).into()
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

    /// Waits until the operation has ended, or the VM lives on the target. Fails if the VM is deleted.
    async fn wait_for_arrival(&self, timeout: Duration) -> Result<(), OperationError> {
        let arrival = self.job.wait_for(timeout, |state| {
            let open = self.job.open_in(state);
            if open.is_none_or(|operation| operation.has_arrived()) {
                return Some(Ok(()));
            }
            let is_deleted = !state.vms.contains_key(&self.vm.id);
            is_deleted.then_some(Err(OperationError::VmDeleted))
        });
        arrival
            .await?
            .ok_or(OperationError::NotTakenOver(timeout))?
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

        let log = self.log.clone();
        let mut mark = self.mark;
        let read = spawn_blocking(move || read_log_since(&log, &mut mark).map(|new| (new, mark)));
        match read.await.map_err(io::Error::other).flatten() {
            Ok((new, mark)) => {
                self.new = new.into();
                self.mark = mark;
            }
            Err(error) => {
                self.new.clear();
                tracing::warn!(log = %self.log.display(), %error, "cannot send a VM's console output to its new node");
            }
        }
    }
}

fn ids(layers: &[DiskLayerName]) -> Result<Vec<FileId>, OperationError> {
    let ids: Option<_> = layers.iter().map(|layer| file_id(&layer.0)).collect();
    ids.ok_or(OperationError::InvalidLayerName)
}

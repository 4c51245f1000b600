//! QEMU processes that are started in advance and belong to no snapshot yet. Each one waits without memory and disk
//! layers, which it gets when a child of its kind is started. The image is already open. They serve children that were
//! not prepared, and cost one process each.

use std::{sync::Arc, time::Duration};

use domain::{Holding, State, VmId};
use parking_lot::Mutex;
use qemu::machine::{Launch, StartPriority};
use tokio::time::Instant;
use ulid::Ulid;

use super::{
    VmHandle, Vms,
    command::VmCommand,
    errors::OperationError,
    launch::{self, ProcessProfile},
};
use crate::{cluster::Cluster, host::Host, storage::Storage};

/// How long the profile that a child needed last is preferred.
const RECENT: Duration = Duration::from_secs(120);
/// How long no process is started after one failed or ended unexpectedly.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// A waiting process that belongs to no VM.
#[derive(Debug)]
pub struct WaitingProcess {
    /// Its temporary id.
    pub id: VmId,
    /// Its task.
    pub handle: VmHandle,
    kind: ProcessProfile,
}

/// The waiting processes of a node.
#[derive(Debug)]
pub struct WaitingProcesses {
    cluster: Arc<Cluster>,
    host: Arc<Host>,
    storage: Arc<Storage>,
    vms: Arc<Vms>,
    /// Number of processes to keep.
    count: usize,
    waiting: Mutex<Vec<WaitingProcess>>,
    /// The kind that was needed last, and when.
    last: Mutex<Option<(ProcessProfile, Instant)>>,
    /// Time of the last failed start or unexpected end.
    failed: Mutex<Option<Instant>>,
}

impl WaitingProcesses {
    /// Creates an empty collection that keeps `count` processes.
    pub fn new(
        cluster: Arc<Cluster>,
        host: Arc<Host>,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        count: u32,
    ) -> Self {
        Self {
            cluster,
            host,
            storage,
            vms,
            count: count as usize,
            waiting: Mutex::default(),
            last: Mutex::default(),
            failed: Mutex::default(),
        }
    }

    /// Takes a waiting process of this kind, if there is one, and records that the kind was needed.
    pub fn take(&self, kind: &ProcessProfile) -> Option<WaitingProcess> {
        *self.last.lock() = Some((kind.clone(), Instant::now()));
        let mut waiting = self.waiting.lock();
        let found = waiting
            .iter()
            .position(|process| process.kind == *kind && self.is_usable(process))?;
        Some(waiting.swap_remove(found))
    }

    fn is_usable(&self, process: &WaitingProcess) -> bool {
        let pid = process.handle.pid();
        pid != 0 && !self.storage.damaged.is_open_in(pid)
    }

    /// Ensures that a process of this kind is waiting, for a child that will soon be created here.
    pub async fn expect(&self, kind: ProcessProfile) {
        *self.last.lock() = Some((kind.clone(), Instant::now()));
        let waits = self
            .waiting
            .lock()
            .iter()
            .any(|process| process.kind == kind);
        if self.count > 0
            && !waits
            && let Err(problem) = self.make(kind, StartPriority::Awaited).await
        {
            // The start of the child will meet and report the same problem.
            tracing::debug!(
                problem = problem.reason(),
                "cannot start a process in advance"
            );
        }
    }

    /// The kind of process to keep: the one needed recently, or else the kind of the newest active VM on this node.
    fn needed_kind(&self, state: &State) -> Option<ProcessProfile> {
        let last = self.last.lock().clone();
        if let Some((kind, at)) = last
            && at.elapsed() < RECENT
            // An image that this node has evicted would be fetched back.
&& (state.is_held_by(Holding::Image(kind.image), self.cluster.here()) || self.storage.fetching().contains(&kind.image))
        {
            return Some(kind);
        }
        let here = state.vms.active_of(self.cluster.here());
        let newest = here.max_by_key(|vm| (vm.created_at, vm.id))?;
        let lineage = self.vms.get(newest.id)?.lineage();
        let fitness = self.host.fitness.now();
        let hardware = launch::hardware_of(state, newest, &fitness).ok()?;
        ProcessProfile::of(state, &newest.spec, hardware, lineage, &fitness).ok()
    }

    /// Returns the processes that are no longer needed, and the kind of a missing one. `room` is true if there is
    /// memory for waiting processes.
    pub fn compare(
        &self,
        state: &State,
        room: bool,
    ) -> (Vec<WaitingProcess>, Option<ProcessProfile>) {
        let needed_kind = self.needed_kind(state).filter(|_| room && self.count > 0);
        let mut waiting = self.waiting.lock();
        let leaving: Vec<WaitingProcess> = waiting
            .extract_if(.., |process| {
                !self.is_usable(process) || needed_kind.as_ref() != Some(&process.kind)
            })
            .collect();
        if leaving.iter().any(|process| process.handle.pid() == 0) {
            self.note_failure();
        }

        let rests = self
            .failed
            .lock()
            .is_some_and(|at| at.elapsed() < AFTER_FAILURE);
        let missing = needed_kind.filter(|_| !rests && waiting.len() < self.count);
        (leaving, missing)
    }

    /// Pauses new starts for a while.
    fn note_failure(&self) {
        *self.failed.lock() = Some(Instant::now());
    }

    /// Removes and returns all waiting processes.
    pub fn take_all(&self) -> Vec<WaitingProcess> {
        std::mem::take(&mut *self.waiting.lock())
    }

    /// Starts a process of this kind.
    pub async fn make(
        &self,
        kind: ProcessProfile,
        priority: StartPriority,
    ) -> Result<(), OperationError> {
        self.storage
            .fetch_image_disk(kind.image)
            .await
            .inspect_err(|_| self.note_failure())?;

        let id = VmId(Ulid::new().0);
        let handle = self.vms.get_or_create(id, kind.lineage)?;
        let launch = Launch {
            priority,
            ..launch::shapeless(id, kind.clone(), handle.place())
        };
        let started = handle
            .ask(|done| VmCommand::Prestart {
                launch: Box::new(launch),
                done,
            })
            .await?;

        if started.is_err() {
            self.note_failure();
            handle.destroy().await;
        } else {
            self.waiting
                .lock()
                .push(WaitingProcess { id, handle, kind });
        }
        Ok(started?)
    }
}

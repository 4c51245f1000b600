//! Preparations for an operation that is not committed yet: prepares the capture, and starts children's processes.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU16, Ordering},
    },
};

use domain::{
    CaptureMode, DERIVED_IDS, FileId, MAX_CHILDREN, OperationId, Snapshot, SnapshotId, State, VmId,
    VmSpec,
};
use os::{failpoint, priority::RaisedPriority};
use qemu::{
    fork_server::NoCopy,
    hardware::Hardware,
    machine::capture::{Mode, PrepareRequest},
    names::StreamName,
};
use storage::names;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use ulid::Ulid;
use vms::{
    VmHandle,
    command::VmCommand,
    errors::OperationError,
    launch::{self, Child},
    launcher::{Backing, Starting},
    pool::ReadyFork,
};

use super::job::Services;

/// What an operation's children come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parent {
    /// A VM that will be captured.
    Vm(VmId),
    Snapshot(SnapshotId),
}

/// The children that an operation will probably have on one node.
#[derive(Debug, Default)]
pub struct ExpectedChildren {
    pub numbers: Vec<u32>,
    /// `None` if the announcement does not name their owner.
    pub owner: Option<String>,
}

/// The results of preparations.
#[derive(Debug, Default)]
pub(super) struct Prepared {
    pub capture: Option<PendingCapture>,
    /// Gives the parent the priority of its children until they are loaded. Otherwise its guest would stall
    /// meanwhile on a host without an idle processor.
    pub parent_priority: Option<RaisedPriority>,
    /// Children from the pool, and their snapshot.
    pub ready: Option<(SnapshotId, Vec<ReadyFork>)>,
    /// Children whose processes are being started, by number.
    pub starting: BTreeMap<u32, Starting>,
}

/// A capture that a VM's task has been asked for, and whose snapshot is not in the state yet.
#[derive(Debug)]
pub(super) struct PendingCapture {
    vm: VmId,
    pub stream: StreamName,
    /// Stops the preparation as well as the capture.
    pub cancel: CancellationToken,
}

impl PendingCapture {
    pub fn new(vm: VmId, operation: OperationId) -> Self {
        Self {
            vm,
            stream: names::stream_name(fresh_file(operation)),
            cancel: CancellationToken::new(),
        }
    }
}

/// What the processes of an operation's children have in common.
struct ChildTemplate<'a> {
    operation: OperationId,
    spec: &'a VmSpec,
    owner: Option<String>,
    hardware: Hardware,
    backing: Backing,
    /// The snapshot's stream, if it has been written.
    stream: Option<StreamName>,
}

impl ChildTemplate<'_> {
    /// Starts a process for each of these children.
    fn start_all(&self, services: &Services, children: &[u32]) -> BTreeMap<u32, Starting> {
        children
            .iter()
            .map(|&number| (number, self.start(services, number)))
            .collect()
    }

    fn start(&self, services: &Services, number: u32) -> Starting {
        let child = Child {
            id: self.operation.child(number),
            boot: 1,
            spec: self.spec.clone(),
            owner: self.owner.clone(),
        };
        let launcher = Arc::clone(&services.launcher);
        let hardware = self.hardware.clone();
        let backing = self.backing.clone();
        let stream = self.stream.clone();
        let start = async move { launcher.start(&child, hardware, &backing, stream).await };

        Starting {
            backing: self.backing.clone(),
            disk_bytes: self.spec.disk_bytes,
            owner: self.owner.clone(),
            started: AbortOnDropHandle::new(services.tasks.spawn(start)),
        }
    }
}

impl Prepared {
    /// Prepares the capture, and starts the children's processes with the files to which the snapshot will refer. After
    /// a failure nothing is prepared: the operation itself will meet and report the same problem.
    pub async fn new(
        services: &Services,
        state: &State,
        operation: OperationId,
        parent: Parent,
        children: ExpectedChildren,
        mode: CaptureMode,
    ) -> Self {
        let prepared = match parent {
            Parent::Vm(vm) => Self::for_vm(services, state, operation, vm, &children, mode).await,
            Parent::Snapshot(id) => Self::for_snapshot(services, state, operation, id, &children),
        };

        prepared.unwrap_or_else(|problem| {
            tracing::debug!(%operation, problem = problem.reason(), "cannot prepare an operation");
            Self::default()
        })
    }

    async fn for_vm(
        services: &Services,
        state: &State,
        operation: OperationId,
        id: VmId,
        children: &ExpectedChildren,
        mode: CaptureMode,
    ) -> Result<Self, OperationError> {
        let vm = state.vms.get(&id).ok_or(OperationError::VmUnknown)?;
        if vm.node != services.cluster.here() {
            return Ok(Self::default());
        }

        let handle = services.vms.get(id).ok_or(OperationError::NoProcess)?;
        let (expected, priority) = handle.ask(|done| VmCommand::Expect { done }).await??;
        let parent_priority = (!children.numbers.is_empty()).then_some(priority);

        // Nothing waits for this command. The capture follows in the VM's queue, and handles all problems itself.
        let capture = PendingCapture::new(id, operation);
        let request = PrepareRequest {
            stream: capture.stream.clone(),
            layer: names::layer_name(fresh_file(operation)),
            mode: engine_mode(mode),
            cancel: capture.cancel.clone(),
        };
        handle.tell(VmCommand::Prepare(request)).await?;

        // Children that will be copies of the parent's process cannot start before its capture.
        let are_copies = expected.can_be_served
            && children
                .owner
                .as_ref()
                .is_none_or(|owner| *owner == vm.ownership.owner);
        let numbers = if are_copies {
            &[][..]
        } else {
            &children.numbers
        };

        let template = ChildTemplate {
            operation,
            spec: &vm.spec,
            owner: children.owner.clone(),
            hardware: expected.hardware,
            backing: Backing {
                lineage: handle.lineage(),
                layers: expected.layers,
            },
            stream: None,
        };
        Ok(Self {
            capture: Some(capture),
            parent_priority,
            starting: template.start_all(services, numbers),
            ..Self::default()
        })
    }

    fn for_snapshot(
        services: &Services,
        state: &State,
        operation: OperationId,
        id: SnapshotId,
        children: &ExpectedChildren,
    ) -> Result<Self, OperationError> {
        let snapshot = state
            .snapshots
            .get(&id)
            .ok_or(OperationError::SnapshotUnknown)?;
        let content = snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotNotReady)?;
        let spec = &snapshot.spec;
        if !snapshot.nodes.contains(&services.cluster.here()) {
            return Ok(Self::default());
        }

        // Only the operation will know whether its child can be a copy.
        let stream = names::stream_name(content.stream);
        let server = services.vms.engine().fork_servers.find(&stream, None);
        if children.owner.is_none() && matches!(server, Err(NoCopy::OtherOwner)) {
            return Ok(Self::default());
        }

        services.storage.snapshots.check_usable(id, content)?;
        let template = ChildTemplate {
            operation,
            spec,
            owner: children.owner.clone(),
            hardware: launch::snapshot_hardware(spec, content, &services.host.fitness.now())?,
            backing: services.launcher.backing(content)?,
            stream: Some(stream),
        };

        // Ready forks take the highest child numbers; processes are started for the rest.
        let mut prepared = Self::default();
        let numbers = &children.numbers;
        let ready =
            prepared.reserve_ready(services, snapshot, children.owner.as_deref(), numbers.len());
        let rest = &numbers[..numbers.len().saturating_sub(ready)];
        prepared.starting = template.start_all(services, rest);
        Ok(prepared)
    }

    /// Reserves up to `count` ready forks of a snapshot. Returns how many the pool had. Takes none if `owner` can have
    /// copies of a fork server, which answer sooner.
    pub fn reserve_ready(
        &mut self,
        services: &Services,
        snapshot: &Snapshot,
        owner: Option<&str>,
        count: usize,
    ) -> usize {
        let servers = &services.vms.engine().fork_servers;
        let stream = snapshot
            .content
            .as_ref()
            .map(|content| names::stream_name(content.stream));
        if stream.is_some_and(|stream| servers.find(&stream, owner).is_ok()) {
            return 0;
        }

        let snapshot = snapshot.id;
        let forks = services.pool.take(snapshot, count as u32);
        let reserved = forks.len();
        self.ready = Some((snapshot, forks));
        reserved
    }

    /// Takes a reserved fork, and gives it the id `child`. `None` if they are used up, the next one has a damaged disk, or
    /// `child` already exists here.
    pub fn take_ready(&mut self, services: &Services, child: VmId) -> Option<VmHandle> {
        let (snapshot, ready) = self.ready.as_mut()?;
        let fork = ready.pop()?;
        if services.storage.damaged.is_open_in(fork.handle.pid()) {
            services.pool.discard(fork);
            return None;
        }
        if services.vms.rename(fork.id, child) {
            failpoint::reached("pool.taken");
            return Some(fork.handle);
        }
        // The child exists: an earlier agent had started it.
        services.pool.give_back(*snapshot, vec![fork]);
        None
    }

    /// Tells the captured VM that its snapshot has been recorded in the state, or never will be.
    pub async fn release_capture(&mut self, services: &Services) {
        if let Some(capture) = self.capture.take()
            && let Some(vm) = services.vms.get(capture.vm)
        {
            capture.cancel.cancel();
            // If its task has ended, there are no preparations left.
            let _gone = vm.tell(VmCommand::Unprepare(capture.stream)).await;
        }
    }

    /// Returns unused forks to the pool, and kills the processes that were started for children, even if their start is
    /// still in progress.
    pub async fn discard_children(&mut self, services: &Services, operation: OperationId) {
        if let Some((snapshot, unused)) = self.ready.take() {
            services.pool.give_back(snapshot, unused);
        }
        for (number, starting) in std::mem::take(&mut self.starting) {
            starting.started.abort();
            drop(starting.started.await);
            services.vms.destroy(operation.child(number)).await;
        }

        self.parent_priority = None;
    }
}

/// Returns a new id for a file of a capture: its base and stream, or the new overlay. The id derives from the
/// operation, so that the file is not collected while the operation is running. Ids are never reused: two captures of a
/// VM may be prepared at once, and after an agent died during a capture, the next one repeats it while a report on the
/// first may still reach the state.
pub(super) fn fresh_file(operation: OperationId) -> FileId {
    // Start at a random number, because an earlier agent may have used ids for the same operation.
    static COUNT: LazyLock<AtomicU16> = LazyLock::new(|| AtomicU16::new(Ulid::generate().0 as u16));
    // Files take the ids from `FIRST` up to twice that. Lower ones are for the operation, its snapshot and its children.
    const FIRST: u16 = 0x4000;
    const _: () = assert!(2 + MAX_CHILDREN <= FIRST as u32 && 2 * FIRST as u128 <= DERIVED_IDS);

    let place = FIRST + COUNT.fetch_add(1, Ordering::Relaxed) % FIRST;
    operation.0 + u128::from(place)
}

pub(super) fn engine_mode(mode: CaptureMode) -> Mode {
    match mode {
        CaptureMode::Auto => Mode::Auto,
        CaptureMode::Paused => Mode::Paused,
        CaptureMode::Live => Mode::Live,
    }
}

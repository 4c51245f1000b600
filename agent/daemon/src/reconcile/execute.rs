//! Carries out planned actions. Nothing here blocks: actions on VMs go to the VMs' tasks, and all others get their own
//! task.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use client::failure::chain;
use domain::{
    Command as Change, FailOperation, Forgotten, LostSnapshot, NodeId, ObjectId, OperationId,
    OperationKind, OperationState, Purged, ReportVms, SnapshotId, State, VmId,
};
use os::failpoint;
use qemu::{layout::Layout, machine::Engine, names::VmName, record::VmRecord};
use tokio::time::Instant;

use super::{
    collect::{referenced, unreferenced},
    plan::Action,
    trim::{known_files, trim},
};
use crate::{
    host::admission,
    node::Node,
    storage::{
        files::FileSet,
        names,
        snapshots::work::{self, Work},
    },
    vms::{
        VmHandle,
        command::{BootAttachments, VmCommand},
        errors::OperationError,
        launch, vm_name,
    },
};

/// Time limit for a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed report.
const REPORT_PAUSE: Duration = Duration::from_millis(250);
/// With this many VMs on the node, a deletion does not wait for a search for unused files.
const MANY_VMS: usize = 250;
/// The pause between two searches then grows by this time for each VM.
const SWEEP_PAUSE_PER_VM: Duration = Duration::from_millis(10);

/// Starts to carry out an action.
pub fn execute(node: &Arc<Node>, state: &Arc<State>, action: Action) {
    match action {
        Action::FetchImage(image) => node.storage.begin_fetch(image),
        Action::FetchSnapshot(snapshot) => node.storage.begin_obtaining(snapshot),

        Action::Boot { vm, boot } => start(node, vm, boot, None, |handle| {
            boot_command(node, state, vm, handle)
        }),
        Action::Restore {
            vm,
            boot,
            snapshot,
            paused,
        } => {
            start(node, vm, boot, Some(snapshot), |handle| {
                restore_command(node, state, vm, snapshot, paused, handle)
            });
        }
        Action::Pause(vm) => act(node, vm, VmCommand::Pause),
        Action::Resume(vm) => act(node, vm, VmCommand::Resume),
        Action::Stop(vm) => act(node, vm, VmCommand::Stop),
        Action::Kill(vm) => act(node, vm, VmCommand::Kill),
        Action::Destroy(vm) => act(node, vm, VmCommand::Destroy),
        Action::Plug(vm) => node.networks.plug_soon(state, vm),

        Action::Run(operation) => node.operations.start(operation),
        Action::GiveUp {
            operation,
            running: true,
            ..
        } => node.operations.cancel(operation),
        Action::GiveUp {
            operation,
            reason,
            cancelled,
            running: false,
        } => {
            let failure = FailOperation {
                operation,
                reason,
                cancelled,
            };
            report(node, failure.into());
        }

        Action::Report(reports) => report_vms(node, reports),

        Action::Secure(snapshot) => work::begin(&node.storage, state, Work::Secure, snapshot),
        Action::Verify(snapshot) => work::begin(&node.storage, state, Work::Verify, snapshot),
        Action::ReportLost { snapshot, reason } => report_lost(node, state, snapshot, reason),
        Action::Collect(objects) => collect(node, objects),
    }
}

fn act(node: &Node, vm: VmId, command: VmCommand) {
    if let Some(handle) = node.vms.get(vm) {
        // If the VM's task cannot take the command now, the next plan repeats it.
        handle.act(command);
    }
}

/// Reports that a snapshot is lost, which is final. So first reads the state after a barrier, and reports only if the
/// snapshot is unchanged since the plan: the state of an agent that has just started may not show yet that the
/// snapshot's files are on disk.
fn report_lost(node: &Arc<Node>, state: &State, snapshot: SnapshotId, reason: String) {
    let planned_for = state.snapshots.get(&snapshot).cloned();
    let context = Arc::clone(node);
    node.tasks.spawn(async move {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        if let Err(error) = context.cluster.raft.read_barrier(deadline).await {
            tracing::debug!(%error, "cannot report a lost snapshot yet; the next plan repeats the report");
            return;
        }
        if context.cluster.state().snapshots.get(&snapshot) == planned_for.as_ref() {
            let node = context.cluster.here();
            report(
                &context,
                LostSnapshot { snapshot,
                    node,
                    reason, }.into(),
            );
        }
    });
}

/// Sends a report, in one attempt. Reports are idempotent, and the next plan repeats a failed one.
pub(super) fn report(node: &Arc<Node>, change: Change) {
    let context = Arc::clone(node);
    if !node.begin_report() {
        return;
    }
    node.tasks.spawn(async move {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        if let Err(error) = context.cluster.propose(None, change, deadline).await {
            tracing::debug!(%error, "cannot send a report; the next plan repeats it");
            // Without a leader, the next report would fail at once, too.
            tokio::time::sleep(REPORT_PAUSE).await;
        }
        context.end_report();
    });
}

fn report_vms(node: &Arc<Node>, reports: Vec<domain::VmReport>) {
    let change = ReportVms {
        node: node.cluster.here(),
        reports,
    };
    report(node, change.into());
}

/// Starts a VM, in the lineage of a snapshot or in a new one.
fn start(
    node: &Arc<Node>,
    vm: VmId,
    boot: u64,
    snapshot: Option<SnapshotId>,
    command: impl FnOnce(&VmHandle) -> Result<VmCommand, OperationError>,
) {
    let state = node.cluster.state();
    let content = snapshot.and_then(|id| state.snapshots.get(&id)?.content.as_ref());
    // Disk layers that came with the VM from another node.
    let disk = state.vms.get(&vm).and_then(|vm| vm.disk.as_ref());
    let lineage = match (content, disk.and_then(|disk| disk.first())) {
        _ if node.vms.get(vm).is_some() => Ok(None),
        (Some(content), _) => node.vms.lineage_of(&names::base_name(content.base)),
        (None, Some(layer)) => node.vms.lineage_of_layer(&names::layer_name(*layer)),
        (None, None) => Ok(None),
    };
    let handle = match lineage.and_then(|lineage| node.vms.get_or_create(vm, lineage)) {
        Ok(handle) => handle,
        Err(error) => return report_no_user(node, vm, boot, chain(&error)),
    };

    let command = command(&handle).unwrap_or_else(|error| {
        let problem = error.reason();
        tracing::warn!(%vm, problem, "cannot start a VM");
        VmCommand::CannotStart { boot, problem }
    });
    handle.act(command);
}

/// Reports that a VM cannot start without a user id. It has no task that could record the failure.
fn report_no_user(node: &Arc<Node>, vm: VmId, boot: u64, no_user: String) {
    tracing::warn!(%vm, no_user, "cannot start a VM");
    let failed = domain::VmReport {
        vm,
        boot,
        phase: domain::Phase::Failed,
        reason: no_user,
        ending: None,
        restarts: 0,
        next_start: None,
    };
    report_vms(node, vec![failed]);
}

fn boot_command(
    node: &Node,
    state: &State,
    vm: VmId,
    handle: &VmHandle,
) -> Result<VmCommand, OperationError> {
    let spec = state.vms.get(&vm).ok_or(OperationError::Deleted)?;
    let record = VmRecord::load(&node.vms.engine().layout.vm(&vm_name(vm)))?;
    let layers = record.as_ref().map(VmRecord::layers_with_next);
    let has_run = record.as_ref().is_some_and(|record| record.has_run);

    let mut launch = launch::boot(
        state,
        spec,
        &node.host.fitness.now(),
        handle.place(),
        layers,
        has_run,
    )?;
    if let (None, Some(disk)) = (&record, &spec.disk) {
        launch = launch::on_disk(launch, disk);
    }
    launch.seed = launch::seed(state, spec, &node.settings.guest_program)?;

    let fitness = node.host.fitness.now();
    let installer = launch::installer(
        spec,
        launch::image(state, &spec.spec)?,
        &launch,
        &fitness,
        &node.settings.guest,
        &node.settings.guest_program,
    )?;

    node.host.admit(admission::boot(spec.spec.memory_bytes))?;
    let timeout = launch::image(state, &spec.spec).map(launch::timeout)?;
    Ok(VmCommand::Boot {
        launch: Box::new(launch),
        timeout,
        equipment: BootAttachments {
            layer_disk: launch::layer_disk(state, &spec.spec.attachments.layers),
            devices: state.devices_of(vm, spec.node),
            installer,
        },
    })
}

fn restore_command(
    node: &Node,
    state: &State,
    vm: VmId,
    snapshot: SnapshotId,
    paused: bool,
    handle: &VmHandle,
) -> Result<VmCommand, OperationError> {
    let spec = state.vms.get(&vm).ok_or(OperationError::Deleted)?;
    let record = state.snapshots.get(&snapshot);
    let (record, content) = record
        .and_then(|record| Some((record, record.content.as_ref()?)))
        .ok_or(launch::Incompatible::NoSnapshot(snapshot))?;
    if record.nodes.is_empty() {
        return Err(OperationError::Lost {
            snapshot,
            reason: record.lost.clone(),
        });
    }

    let below: Vec<_> = content
        .layers
        .iter()
        .copied()
        .map(names::layer_name)
        .collect();
    let launch = launch::snapshot_hardware(&record.spec, content, &node.host.fitness.now())
        .and_then(|hardware| {
            launch::restore(
                state,
                &launch::Child::of(spec),
                hardware,
                handle.place(),
                &below,
            )
        })?;

    Ok(VmCommand::Restore {
        launch: Box::new(launch),
        stream: names::stream(content),
        layer_disk: launch::layer_disk(state, &spec.spec.attachments.layers),
        paused,
    })
}

/// The shortest time between two searches for unused files. A search reads the records of all VMs, so a node with many
/// VMs collects their deletions, unless its disk is filling up.
pub(super) fn sweep_interval(node: &Node) -> Duration {
    let vms = node.cluster.state().vms.count_of(node.cluster.here());
    if vms < MANY_VMS {
        return Duration::ZERO;
    }

    match qemu::host::disk_space(node.vms.engine().layout.root()) {
        Ok(space) if space.free > node.host.reserves.disk + space.total / 10 => {
            SWEEP_PAUSE_PER_VM * vms as u32
        }
        Ok(_) | Err(_) => Duration::ZERO,
    }
}

/// Removes files that nothing refers to, then reports that the deleted `objects` are gone from this node.
fn collect(node: &Arc<Node>, objects: Vec<ObjectId>) {
    // The VMs' processes and folders are gone. The next search finds their other files without the tombstones.
    let can_wait = objects
        .iter()
        .all(|object| matches!(object, ObjectId::Vm(_) | ObjectId::Snapshot(_)));
    if can_wait && !sweep_interval(node).is_zero() {
        node.storage.left_over.notify_one();
        let purged = Purged {
            node: node.cluster.here(),
            objects,
        };
        return report(node, purged.into());
    }

    if !node.storage.begin_collection() {
        return;
    }
    let context = Arc::clone(node);
    node.tasks.spawn(async move {
        match sweep(&context).await {
            Ok(()) => {
                failpoint::reached("remove.swept");
                let node = context.cluster.here();
                let purged = Purged { node, objects };
                context.cluster.report(purged.into()).await;
                failpoint::reached("remove.purged");
            }
            Err(error) => {
                tracing::warn!(error = %chain(&error), "cannot remove unused files; trying again")
            }
        }
        context.storage.end_collection();
        context.wake.notify_one();
    });
}

/// Reasons why unused files could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum SweepError {
    /// Without a quorum, the latest state is unknown, so all files are kept.
    #[error("cannot read the latest state")]
    Barrier(#[from] raft::node::ReadError),
    /// A file could not be inspected or removed.
    #[error("cannot remove a file")]
    Io(#[from] io::Error),
    /// A VM's record cannot be read, so its files are unknown.
    #[error(transparent)]
    Record(#[from] qemu::record::RecordError),
}

/// Removes files to which neither the latest state nor a VM of this node refers, and [trims](super::trim) the others.
///
/// The order protects files that are created, or change their owner, in the meantime. Files are listed before the open
/// operations: an operation that starts later has no files in the list, and an operation that ends later has its files
/// in the state. The records of VMs are read both before and after the state, because a capture passes files from a VM
/// to a snapshot, and a fork passes files from a snapshot to a VM.
pub async fn sweep(node: &Arc<Node>) -> Result<(), SweepError> {
    let engine = Arc::clone(node.vms.engine());
    let (mut present, earlier_records) =
        blocking(move || Ok((list_files(&engine.layout)?, records(&engine)?))).await?;
    if node.storage.is_importing() {
        present.images.clear();
    }

    // Read the downloads before the state: a finished download is in the state before it leaves this list.
    let downloading = node.storage.transfers.wanted();
    let mut in_flight = node.operations.in_flight();
    let deadline = Instant::now() + Duration::from_secs(5);
    node.cluster.raft.read_barrier(deadline).await?;
    let state = node.cluster.state();

    // Files that a VM's new node receives are kept until it is known where the VM lives, even if an agent dies.
    let moves = state.operations.values().filter(|operation| {
        operation.kind == OperationKind::Move && operation.state == OperationState::Open
    });
    in_flight.extend(moves.map(|operation| operation.id));

    let engine = Arc::clone(node.vms.engine());
    let here = node.cluster.here();
    blocking(move || {
        let candidates = present.without(&downloading);
        let records = [earlier_records, records(&engine)?];
        free_unused(&engine, &state, here, candidates, &in_flight, &records)
    })
    .await
}

fn list_files(layout: &Layout) -> io::Result<FileSet> {
    let mut images = names(&layout.images(), "")?;
    images.retain(|name| !name.ends_with(".part"));
    Ok(FileSet {
        bases: names(&layout.bases(), "")?,
        streams: names(&layout.streams(), "")?,
        layers: names(&layout.layers(), ".qcow2")?,
        images,
    })
}

/// Removes the `candidates` that nothing refers to, and trims the others. `records` were read before and after `state`.
fn free_unused(
    engine: &Engine,
    state: &State,
    node: NodeId,
    candidates: FileSet,
    in_flight: &BTreeSet<OperationId>,
    records: &[BTreeMap<String, VmRecord>; 2],
) -> Result<(), SweepError> {
    let layout = &engine.layout;
    let forgotten = state.forgotten.as_ref();
    // Files that are complete, and that no running operation has created.
    let settled = unreferenced(&candidates, &FileSet::default(), in_flight, forgotten).bases;

    let mut free = candidates;
    for records in records {
        let referenced = referenced(state, node, records);
        free = unreferenced(&free, &referenced, in_flight, forgotten);
    }
    if let Some(forgotten) = forgotten {
        free.images
            .retain(|image| !is_of(forgotten, &layout.images().join(image)));
    }
    remove_files(layout, free)?;

    let mut known = known_files(state, node);
    known.retain(|file| settled.contains(&file.0));
    if !known.is_empty() {
        let records = records.iter().flat_map(BTreeMap::values);
        trim(&engine.bases, known, records, names(&layout.streams(), "")?)?;
    }
    Ok(())
}

fn remove_files(layout: &Layout, files: FileSet) -> io::Result<()> {
    let folders = [
        (layout.bases(), files.bases, ""),
        (layout.streams(), files.streams, ""),
        (layout.layers(), files.layers, ".qcow2"),
        (layout.images(), files.images, ""),
    ];
    for (folder, names, ending) in folders {
        for name in names {
            tracing::debug!(folder = %folder.display(), name, "removing a file that nothing refers to");
            match fs::remove_file(folder.join(format!("{name}{ending}"))) {
                // Another task may have removed the file in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
            failpoint::reached("remove.file-removed");
        }
    }
    Ok(())
}

/// Runs blocking file operations outside the async runtime's threads.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SweepError> + Send + 'static,
) -> Result<T, SweepError> {
    crate::blocking::blocking(move || Ok(work())).await?
}

/// Reads the records of all VMs on this node, by VM id.
fn records(engine: &Engine) -> Result<BTreeMap<String, VmRecord>, SweepError> {
    // Prevents renames during the listing: a folder that is renamed in between could be missed.
    let _names_stay = engine.naming.read();
    let mut records = BTreeMap::new();
    for name in names(&engine.layout.vms(), "")? {
        let record = VmRecord::load(&engine.layout.vm(&VmName(name.clone())))?;
        records.extend(record.map(|record| (name, record)));
    }
    Ok(records)
}

/// True if a file was last written in a period that the state has lost.
fn is_of(forgotten: &Forgotten, file: &Path) -> bool {
    let written = fs::metadata(file).and_then(|metadata| metadata.modified());
    let at = written.map(|at| at.duration_since(UNIX_EPOCH).unwrap_or_default());
    at.is_ok_and(|at| {
        let at = u64::try_from(at.as_millis()).unwrap_or(u64::MAX);
        (forgotten.from..=forgotten.to).contains(&at)
    })
}

fn names(folder: &Path, ending: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        if let Some(name) = name.to_str().and_then(|name| name.strip_suffix(ending)) {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

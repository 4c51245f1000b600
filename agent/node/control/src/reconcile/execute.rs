//! Carries out planned actions. Nothing here blocks: actions on VMs go to the VMs' tasks, and all others get their own
//! task.

use std::{sync::Arc, time::Duration};

use client::failure::chain;
use common::host::admission;
use domain::{
    ClaimVms, Command as Change, FailOperation, LostSnapshot, ObjectId, Purged, ReportVms,
    SnapshotId, State, VmId,
};
use os::failpoint;
use qemu::record::VmRecord;
use storage::{
    names,
    snapshots::work::{self, Work},
};
use tokio::time::Instant;
use vms::{
    VmHandle,
    command::{BootAttachments, ShutdownReason, VmCommand},
    errors::OperationError,
    launch,
    starters::Choice,
    vm_name,
};

use super::{plan::Action, sweep::sweep};
use crate::node::Node;

/// Time limit for a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a failed report.
const REPORT_PAUSE: Duration = Duration::from_millis(250);
/// With this many VMs on the node, a deletion does not wait for a search for unused files.
const MANY_VMS: usize = 250;
/// The pause between two searches then grows by this time for each VM.
const SWEEP_PAUSE_PER_VM: Duration = Duration::from_millis(10);
/// With this many snapshots in the cluster, a deletion does not wait for a search either.
const MANY_SNAPSHOTS: usize = 2_500;
/// Each snapshot adds this pause after a search. Every copy that arrives asks for one, and so do thinned checkpoints.
pub(super) const SWEEP_PAUSE_PER_SNAPSHOT: Duration = Duration::from_micros(200);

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
                restore_command(node, state, vm, snapshot, paused, handle).map(Some)
            });
        }
        Action::Pause(vm) => act(node, vm, VmCommand::Pause),
        Action::Resume(vm) => act(node, vm, VmCommand::Resume),
        Action::Stop(vm) => act(node, vm, VmCommand::Stop(ShutdownReason::Requested)),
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
                cause: None,
            };
            report(node, failure.into());
        }

        Action::FailStart { vm, boot, image } => start(node, vm, boot, None, |_| {
            let problem = format!(
                "its image {image} was lost with a node; import it again, and create a new VM"
            );
            Ok(Some(VmCommand::CannotStart {
                boot,
                problem,
                obstacle: None,
            }))
        }),
        Action::Claim(vms) => {
            let claim = ClaimVms {
                node: node.cluster.here(),
                vms,
            };
            report(node, claim.into());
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
            let lost = LostSnapshot {
                snapshot,
                node: context.cluster.here(),
                reason,
            };
            report(&context, lost.into());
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

/// Starts a VM, in the lineage of a snapshot or in a new one. Without a command, a later plan repeats the start.
fn start(
    node: &Arc<Node>,
    vm: VmId,
    boot: u64,
    snapshot: Option<SnapshotId>,
    command: impl FnOnce(&VmHandle) -> Result<Option<VmCommand>, OperationError>,
) {
    let state = node.cluster.state();
    let content = snapshot.and_then(|id| state.snapshots.get(&id)?.content.as_ref());
    // Disk layers that came with the VM from another node.
    let disk = state.vms.get(&vm).and_then(|vm| vm.disk.as_ref());
    let lineage = match (content, disk.and_then(|disk| disk.first())) {
        _ if node.vms.get(vm).is_some() => Ok(None),
        (Some(content), _) => node.vms.lineage_of(content),
        (None, Some(layer)) => node.vms.lineage_of_layer(&names::layer_name(*layer)),
        (None, None) => Ok(None),
    };
    let handle = match lineage.and_then(|lineage| node.vms.get_or_create(vm, lineage)) {
        Ok(handle) => handle,
        Err(error) => return report_no_user(node, vm, boot, chain(&error)),
    };

    handle.set_rates(&state, vm);
    let command = command(&handle).unwrap_or_else(|error| {
        let problem = error.reason();
        tracing::warn!(%vm, problem, "cannot start a VM");
        Some(VmCommand::CannotStart {
            boot,
            problem,
            obstacle: error.obstacle(),
        })
    });
    if let Some(command) = command {
        handle.act(command);
    }
}

/// Reports that a VM cannot start without a user id. It has no task that could record the failure.
fn report_no_user(node: &Arc<Node>, vm: VmId, boot: u64, no_user: String) {
    tracing::warn!(%vm, no_user, "cannot start a VM");
    let failed = domain::VmReport {
        vm,
        boot,
        phase: domain::Phase::Failed,
        reason: no_user,
        failure: None,
        ending: None,
        restarts: 0,
        next_start: None,
    };
    report_vms(node, vec![failed]);
}

/// Returns `None` while the VM waits for its starter.
fn boot_command(
    node: &Node,
    state: &State,
    vm: VmId,
    handle: &VmHandle,
) -> Result<Option<VmCommand>, OperationError> {
    let spec = state.vms.get(&vm).ok_or(OperationError::Deleted)?;
    let record = VmRecord::load(&node.vms.engine().layout.vm(&vm_name(vm)))?;
    let layers = record.as_ref().map(VmRecord::layers_with_next);
    let has_run = record.as_ref().is_some_and(|record| record.has_run);
    if record
        .as_ref()
        .is_some_and(|record| record.hardware.accelerator == qemu::hardware::Accelerator::Kvm)
    {
        launch::check_keeps_kvm(state, spec, &node.host.fitness.now())?;
    }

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
    let starter = match node.starters.choose(state, spec, &launch, timeout) {
        Choice::Load(starter) => Some(starter),
        Choice::Boot => None,
        Choice::Wait => return Ok(None),
    };

    Ok(Some(VmCommand::Boot {
        launch: Box::new(launch),
        timeout,
        equipment: BootAttachments {
            layer_disk: launch::layer_disk(state, &spec.spec.attachments.layers),
            devices: state.devices_of(vm, spec.node),
            installer,
            image: spec.spec.image,
            storage: node.storage.clone(),
            starter,
        },
    }))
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
    if record.is_lost() {
        return Err(OperationError::Lost {
            snapshot,
            reason: record.lost.clone(),
        });
    }

    // A fork that was to boot its disk without the snapshot's processor, and failed before it ran.
    if !spec.spec.may_nest() && record.spec.may_nest() {
        return Err(launch::Incompatible::NestedMemory.into());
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

/// The shortest time between two searches for unused files. A search reads the records of the node's VMs, and visits
/// all snapshots. With many of either, a node collects the deletions, unless its disk is filling up.
pub(super) fn sweep_interval(node: &Node) -> Duration {
    let state = node.cluster.state();
    let vms = state.vms.count_of(node.cluster.here());
    let snapshots = state.snapshots.len();
    if vms < MANY_VMS && snapshots < MANY_SNAPSHOTS {
        return Duration::ZERO;
    }

    match qemu::host::disk_space(node.vms.engine().layout.root()) {
        Ok(space) if space.free > node.host.reserves.disk + space.total / 10 => {
            (SWEEP_PAUSE_PER_VM * vms as u32).max(SWEEP_PAUSE_PER_SNAPSHOT * snapshots as u32)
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

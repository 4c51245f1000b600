//! Captures the VM of an operation, and describes the result for the replicated state.

use std::{pin::pin, time::Duration};

use common::metrics;
use domain::{
    Accelerator, Content, CpuFeatures, FileId, FileUse, OperationKind, Rejection, Safety,
    SnapshotFiles, VmId,
};
use os::failpoint;
use qemu::{
    fork_server::{Purpose, ServedFor},
    machine::capture::{AfterCapture, CaptureRequest, Captured, Ticket},
    names::StreamName,
};
use storage::names;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use vms::{
    VmHandle, attach::devices, command::VmCommand, errors::OperationError, guest::flush, report,
    status::VmPhase,
};

use super::{
    job::Job,
    phases::Phase,
    prepare::{PendingCapture, Prepared, engine_mode, fresh_file},
};

/// Interval between two checks whether the VM of a capture was deleted. A shorter capture completes even then.
const DELETION_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long [`flush_ahead`] may delay a capture.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that reports a capture to the cluster while children load.
pub(super) struct PendingReport(pub JoinHandle<Option<Result<(), Rejection>>>);

impl PendingReport {
    /// Waits until the report is in the state. A refusal means that the operation has ended.
    pub async fn committed(self) -> Result<(), OperationError> {
        self.0.await?.transpose()?;
        Ok(())
    }
}

/// Lets a running guest write its cache ahead of a capture that may be kept for long. The disk then has its files also
/// where the memory cannot be loaded, such as after an upgrade of QEMU. The capture is complete without this.
pub(super) async fn flush_ahead(job: &Job<'_>) -> Result<(), OperationError> {
    let vm = job.vm()?;
    if let Some(handle) = job.services.vms.get(vm.id)
        && matches!(handle.seen().phase, VmPhase::Running { .. })
        && handle.guest().answers()
        && vm.spec.disk_bytes > 0
    {
        let flushed = job.unless_cancelled(timeout(FLUSH_TIMEOUT, flush(handle.guest())));
        if let Err(error) = flushed.await?.unwrap_or_else(|late| Err(late.into())) {
            tracing::info!(vm = vm.name, %error, "a guest did not write its cache before a capture");
        }
    }
    Ok(())
}

/// Captures the operation's VM, which then continues. It gets its devices back also after a failure.
pub(super) async fn capture_and_resume(
    job: &Job<'_>,
    prepared: &mut Prepared,
) -> Result<Content, OperationError> {
    let captured = capture(job, prepared, AfterCapture::Resume, None).await;
    job.attach_devices().await;

    let content = captured?;
    failpoint::reached("operation.captured");
    Ok(content)
}

/// Captures the operation's VM. `with` joins the captures of several VMs.
pub(super) async fn capture(
    job: &Job<'_>,
    prepared: &mut Prepared,
    after_capture: AfterCapture,
    with: Option<Ticket>,
) -> Result<Content, OperationError> {
    job.enter(Phase::Capture);
    job.check_cancelled()?;

    let vm = job.vm()?;
    let handle = job
        .services
        .vms
        .get(vm.id)
        .ok_or(OperationError::NoProcess)?;
    devices::detach(job.state, vm, &handle).await?;

    let id = job.operation.id;
    let PendingCapture { stream, cancel, .. } = &*prepared
        .capture
        .get_or_insert_with(|| PendingCapture::new(vm.id, id));
    let purpose = match job.operation.kind {
        OperationKind::Snapshot => Some(Purpose::Snapshot),
        OperationKind::Fork => Some(Purpose::Fork),
        OperationKind::Suspend => Some(Purpose::Suspension),
        // A VM that moves does not continue here.
        OperationKind::Move | OperationKind::Reset => None,
    };
    let request = CaptureRequest {
        stream: stream.clone(),
        layer: names::layer_name(fresh_file(id)),
        disk_bytes: vm.spec.disk_bytes,
        mode: engine_mode(job.operation.mode),
        after_capture,
        served_for: purpose.map(|purpose| ServedFor {
            owner: vm.ownership.owner.clone(),
            snapshot: job.snapshot.id.to_string(),
            purpose,
        }),
        ticket: with,
        cancel: cancel.clone(),
    };
    let captured = capture_while_wanted(job, vm.id, &handle, request).await?;
    metrics::capture(&captured.report);

    // The VM's task does this while the operation continues. Only a guest that starts without its files gains from it.
    let here = job.services.cluster.here();
    let may_start_elsewhere = matches!(
        job.operation.kind,
        OperationKind::Snapshot | OperationKind::Suspend
    ) || job
        .state
        .vms
        .made_from(job.snapshot.id)
        .any(|child| child.node != here);
    if may_start_elsewhere {
        let _gone = handle.tell(VmCommand::SaveWorkingSet(stream.clone())).await;
    }

    let fitness = job.services.host.fitness.now();
    let mut content = content_of(
        &captured,
        stream,
        has_agent(job, vm, &handle),
        fitness.processor.to_string(),
    )
    .ok_or(OperationError::InvalidCaptureName)?;

    // The host has left out what it does not offer of the guest's model.
    let present = captured.hardware.cpu_features.present.split(',');
    content.cpu_features = present
        .filter(|name| fitness.cpu_features.all.contains(name))
        .collect();
    Ok(content)
}

/// A guest that has been paused since its start has not been able to answer, but has the agent of its snapshot.
fn has_agent(job: &Job<'_>, vm: &domain::Vm, handle: &VmHandle) -> bool {
    let source = vm
        .source
        .snapshot()
        .and_then(|id| job.state.snapshots.get(&id)?.content.as_ref());
    handle.guest().answers()
        || vm.phase == domain::Phase::Paused && source.is_some_and(|content| content.agent)
}

/// Asks the VM's task for a capture, and stops it if the operation is cancelled or the VM is deleted.
async fn capture_while_wanted(
    job: &Job<'_>,
    vm: VmId,
    handle: &VmHandle,
    request: CaptureRequest,
) -> Result<Captured, OperationError> {
    let cancel = request.cancel.clone();
    let mut capturing = pin!(handle.ask(|done| VmCommand::Capture { request, done }));
    let reason = tokio::select! {
        biased;
        captured = &mut capturing => return Ok(captured??),
        () = job.cancel.cancelled() => OperationError::Cancelled,
        () = deletion(job, vm) => OperationError::VmDeleted,
    };

    // The operation protects the capture's files, so it must not end first.
    cancel.cancel();
    capturing.await?.map_err(|_| reason)
}

async fn deletion(job: &Job<'_>, vm: VmId) {
    loop {
        sleep(DELETION_POLL_INTERVAL).await;
        if !job.services.cluster.state().vms.contains_key(&vm) {
            return;
        }
    }
}

/// Describes a capture for the replicated state. `agent` is true if the guest's agent answered. Returns `None` if a
/// file name is not an id.
fn content_of(
    captured: &Captured,
    stream: &StreamName,
    agent: bool,
    processor: String,
) -> Option<Content> {
    let hardware = &captured.hardware;
    let files = files_of(captured)?;

    Some(Content {
        base: files.memory.first()?.file,
        stream: file_id(&stream.0)?,
        layers: files.disk.iter().map(|used| used.file).collect(),
        accelerator: match hardware.accelerator {
            qemu::hardware::Accelerator::Kvm => Accelerator::Kvm,
            qemu::hardware::Accelerator::Tcg => Accelerator::Tcg,
        },
        cpu_model: hardware.cpu_model.clone(),
        processor,
        cpu_features: CpuFeatures::default(),
        qemu_version: captured.qemu_version.clone(),
        machine: hardware.machine.name().to_owned(),
        devices: hardware
            .devices
            .iter()
            .map(|device| device.name())
            .collect(),
        agent,
        base_bytes: files.memory.iter().map(|used| used.bytes).sum(),
        stream_bytes: captured.stream_bytes,
        stream_checksum: captured.stream_checksum,
        layer_bytes: captured.layer_bytes,
        files,
        safety: Safety::Memory,
        report: report::capture_report(&captured.report),
    })
}

fn files_of(captured: &Captured) -> Option<SnapshotFiles> {
    let memory = captured
        .memory
        .iter()
        .map(|(name, bytes)| file_use(&name.0, *bytes));
    let disk = captured
        .layers
        .iter()
        .zip(&captured.layer_sizes)
        .map(|(name, bytes)| file_use(&name.0, *bytes));

    Some(SnapshotFiles {
        memory: memory.collect::<Option<_>>()?,
        disk: disk.collect::<Option<_>>()?,
        added_bytes: captured.new_memory_bytes + captured.stream_bytes + captured.layer_bytes,
    })
}

fn file_use(name: &str, bytes: u64) -> Option<FileUse> {
    file_id(name).map(|file| FileUse { file, bytes })
}

/// Parses the name of one of the engine's files.
pub(super) fn file_id(name: &str) -> Option<FileId> {
    name.parse::<VmId>().ok().map(|id| id.0)
}

//! Captures the VM of an operation, and describes the result for the replicated state.

use domain::{Accelerator, Content, FileUse, Safety, SnapshotFiles, VmId};
use qemu::{
    machine::capture::{AfterCapture, Captured, Ticket},
    names::StreamName,
};

use super::{
    job::Job,
    phases::Phase,
    prepare::{Prepared, engine_mode, fresh_file},
};
use crate::{
    metrics,
    storage::names,
    vms::{attach::devices, command::VmCommand, errors::OperationError, report},
};

/// Captures the operation's VM. `with` joins the captures of several VMs.
pub(super) async fn capture(
    job: &Job<'_>,
    prepared: &mut Prepared,
    after_capture: AfterCapture,
    with: Option<Ticket>,
) -> Result<Content, OperationError> {
    job.enter(Phase::Capture);
    job.check_cancelled()?;
    let (vm, id) = (job.vm()?, job.operation.id);
    let handle = job.services.vms.get(vm.id).ok_or("the VM has no process")?;
    devices::detach(job.state, vm, &handle).await?;
    let (_, stream) = &*prepared
        .capture
        .get_or_insert_with(|| (vm.id, names::stream_name(fresh_file(id))));
    let command = |done| VmCommand::Capture {
        stream: stream.clone(),
        layer: names::layer_name(fresh_file(id)),
        disk_bytes: vm.spec.disk_bytes,
        mode: engine_mode(job.operation.mode),
        after_capture,
        with,
        done,
    };
    let captured = handle.ask(command).await??;
    metrics::capture(&captured.report);
    let processor = job.services.host.fitness.now().processor.to_string();
    content_of(&captured, stream, handle.guest().answers(), processor)
        .ok_or("the names of the capture's files are not valid ids".into())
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
    let file = |name: &str| name.parse::<VmId>().ok().map(|id| id.0);
    let used = |name: &str, bytes: &u64| {
        Some(FileUse {
            file: file(name)?,
            bytes: *bytes,
        })
    };
    let memory = captured
        .memory
        .iter()
        .map(|(name, bytes)| used(&name.0, bytes));
    let disk = captured
        .layers
        .iter()
        .zip(&captured.layer_sizes)
        .map(|(name, bytes)| used(&name.0, bytes));
    let files = SnapshotFiles {
        memory: memory.collect::<Option<_>>()?,
        disk: disk.collect::<Option<_>>()?,
        added_bytes: captured.new_memory_bytes + captured.stream_bytes + captured.layer_bytes,
    };
    Some(Content {
        base: files.memory.first()?.file,
        stream: file(&stream.0)?,
        layers: files.disk.iter().map(|used| used.file).collect(),
        accelerator: match hardware.accelerator {
            qemu::hardware::Accelerator::Kvm => Accelerator::Kvm,
            qemu::hardware::Accelerator::Tcg => Accelerator::Tcg,
        },
        cpu_model: hardware.cpu_model.clone(),
        processor,
        qemu_version: captured.qemu_version.clone(),
        machine: hardware.machine.name().to_owned(),
        devices: hardware
            .devices
            .iter()
            .map(|device| device.name().to_owned())
            .collect(),
        agent,
        base_bytes: files.memory.iter().map(|used| used.bytes).sum(),
        stream_bytes: captured.stream_bytes,
        stream_checksum: captured.stream_checksum,
        layer_bytes: captured.layer_bytes,
        files: if captured.is_flat {
            SnapshotFiles::default()
        } else {
            files
        },
        safety: Safety::Memory,
        report: report::capture_report(&captured.report),
    })
}

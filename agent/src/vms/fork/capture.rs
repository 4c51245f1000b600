//! Gets the snapshot of an operation: captures the VM here, or waits until another node has captured it.

use std::{sync::Arc, time::Duration};

use qemu::{
    machine::capture::{Afterwards, Captured, Ticket},
    names::StreamName,
};
use raft::state::{
    Accelerator, Content, FileUse, Operation, OperationState, Safety, SnapshotFiles, State, VmId,
};
use tokio::time::Instant;

use super::{engine_mode, errors::OperationError, fresh_file, run::Run};
use crate::{
    metrics,
    storage::names,
    vms::{attach::devices, command::Command, report},
};

/// How long to wait for another node's capture before the check is repeated.
const CAPTURE_LOOK: Duration = Duration::from_secs(60);

impl Run {
    /// Waits until another node has captured the parent.
    pub(super) async fn captured_elsewhere(&self) -> Result<Content, OperationError> {
        let id = self.operation;
        let captured = |state: &Arc<State>| {
            let open = state.operations.get(&id);
            let Some(open) = open.filter(|found| found.state == OperationState::Open) else {
                return Some(Err("it ended without this node".into()));
            };
            let snapshot = state.snapshots.get(&open.snapshot)?;
            snapshot.content.clone().map(Ok)
        };
        loop {
            // Wait as long as the operation is open, because the other node may be offline for a while.
            let deadline = Instant::now() + CAPTURE_LOOK;
            tokio::select! {
                found = self.hypervisor.cluster.wait_for(deadline, captured) => if let Some(content) = found {
                    return content;
                },
                () = self.cancel.cancelled() => return Err(OperationError::Cancelled),
            }
        }
    }

    /// Captures the operation's VM. `with` joins the captures of several VMs.
    pub(super) async fn capture(
        &mut self,
        state: &State,
        operation: &Operation,
        afterwards: Afterwards,
        with: Option<Ticket>,
    ) -> Result<Content, OperationError> {
        self.check_cancelled()?;
        let id = operation.vm.ok_or("it has no VM to capture")?;
        let vm = state.vms.get(&id).ok_or("the VM was deleted meanwhile")?;
        let handle = self.hypervisor.vms.get(id).ok_or("the VM has no process")?;
        devices::detach(state, vm, &handle).await?;
        let (_, stream) = self
            .prepared
            .capture
            .get_or_insert_with(|| (id, names::stream_name(fresh_file(self.operation))))
            .clone();
        let asked = stream.clone();
        let (disk_bytes, mode) = (vm.spec.disk_bytes, engine_mode(operation.mode));
        let captured = handle
            .ask(|done| Command::Capture {
                stream: asked,
                layer: names::layer_name(fresh_file(self.operation)),
                disk_bytes,
                mode,
                afterwards,
                with,
                done,
            })
            .await??;
        metrics::capture(&captured.report);
        let agent = handle.guest().answers();
        let processor = self.hypervisor.host.fitness.now().processor.to_string();
        content_of(&captured, &stream, agent, processor)
            .ok_or("the names of the capture's files are not valid ids".into())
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

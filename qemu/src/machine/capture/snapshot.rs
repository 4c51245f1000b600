//! The part of a capture after the pause: writes the snapshot's stream and makes all its files readable for forks.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use os::{failpoint, files::remove_if_there, untrusted};
use tokio::time::Instant;

use super::{
    draft::Draft,
    errors::{CaptureError, memory, write},
    guest_memory::GuestMemory,
    pause::PausedState,
    report::explain,
    request::Captured,
    tasks::blocking,
};
use crate::{
    checksum::{self, Checksum},
    hardware::Hardware,
    layout::{VmDir, share},
    machine::{engine::Engine, errors::MachineError, instance::Instance, uefi},
    memory::{Delta, Memory},
    names::{BaseName, DiskLayerName, StreamName},
    page_set::page_count,
    record::VmRecord,
    sparse::{self, allocated_bytes},
    stream::{self, Block, PagesInStream},
};

/// Upper limit for the size of the device state, bytes. Typical are a few hundred KiB.
const MAX_DEVICE_STATE: u64 = 64 << 20;

/// Writes the files of a snapshot, and records that the next capture builds on it.
pub(super) async fn save(
    vm: &mut Instance,
    memory: &mut GuestMemory,
    state: PausedState,
) -> Result<(Captured, PagesInStream), CaptureError> {
    let begun = Instant::now();
    let guest = memory.opened()?;
    let writer = SnapshotWriter::new(vm, &guest.lock());
    let writing = blocking(move || writer.write_files(state));
    let (written, verified) = tokio::join!(writing, memory.verify_seal(vm));
    let (mut captured, draft, pages) = written?;
    verified?;

    let mut record = vm.record.clone();
    if record.has_shared_memory && record.captured.is_none() {
        record.sealed_as = Some(draft.target.name);
    }
    record.delta_base = draft.map.files().first().cloned();
    record.captured = Some(draft.map);

    // If this fails, the capture's files are removed, and the next one must build on the previous map.
    record.save(&vm.dir).map_err(MachineError::from)?;
    vm.record = record;
    guest.lock().set_delta(Delta::written(draft.pending));
    failpoint::reached("capture.saved");

    captured.report.write = begun.elapsed();
    captured.report.note = explain(&captured.report);
    Ok((captured, pages))
}

/// Removes the files of a failed capture. The operation fails as well, and so do the forks that wait for it.
pub(super) fn discard(vm: &Instance, stream: &StreamName) {
    let layout = &vm.engine.layout;
    for path in [
        layout.base(&BaseName(stream.0.clone())),
        layout.stream(stream),
    ] {
        if let Err(error) = remove_if_there(&path) {
            tracing::warn!(
                %error, path = %path.display(),
                "cannot remove a file of a failed capture; the garbage collection will remove it"
            );
        }
    }
}

/// What the thread that writes a snapshot knows of the machine.
struct SnapshotWriter {
    engine: Arc<Engine>,
    dir: VmDir,
    hardware: Hardware,
    qemu_version: String,
    /// User id of the process.
    owner: Option<u32>,
    main_memory: Block,
    /// Whether KSM may have merged pages, which then seem to be written.
    is_merged: bool,
}

impl SnapshotWriter {
    fn new(vm: &Instance, guest: &Memory) -> Self {
        Self {
            engine: Arc::clone(&vm.engine),
            dir: vm.dir.clone(),
            hardware: vm.record.hardware.clone(),
            qemu_version: vm.qmp.version().to_owned(),
            owner: vm.record.user.map(|(uid, _)| uid),
            main_memory: guest.main().clone(),
            is_merged: guest.is_merged(),
        }
    }

    /// Completes the memory, writes the stream, and freezes the disk's layers.
    fn write_files(
        self,
        mut state: PausedState,
    ) -> Result<(Captured, Draft, PagesInStream), CaptureError> {
        let draft = &mut state.prepared.draft;
        if self.is_merged {
            draft
                .sift_buffered(&state.prepared.unsifted)
                .map_err(memory("compare the guest's memory with its files"))?;
        }
        draft.finish().map_err(write("memory"))?;

        let (stream_bytes, stream_checksum, pages) = self.save_stream(&state)?;
        if let (Some(newest), true) = (state.layers.first(), state.has_new_layer) {
            uefi::append_captured(&state.firmware, &self.engine.layout.layer(newest))
                .map_err(write("disk layer"))?;
        }
        let layer_sizes = self
            .freeze_layers(&state.layers)
            .map_err(write("disk layer"))?;

        let draft = state.prepared.draft;
        let memory = used_bytes(&draft).map_err(write("memory"))?;
        let new_memory = memory.iter().find(|(name, _)| *name == draft.target.name);
        let new_layer = if state.has_new_layer {
            layer_sizes.first()
        } else {
            None
        };
        state.prepared.report.new_base = new_memory.is_some();

        let captured = Captured {
            new_memory_bytes: new_memory.map_or(0, |(_, bytes)| *bytes),
            memory,
            layer_bytes: new_layer.map_or(0, |bytes| *bytes),
            layers: state.layers,
            layer_sizes,
            hardware: self.hardware,
            qemu_version: self.qemu_version,
            stream_bytes,
            stream_checksum,
            report: state.prepared.report,
        };
        Ok((captured, draft, pages))
    }

    /// Writes the stream, and lets the lineage read it. Returns its size, its checksum and the place of its pages.
    fn save_stream(
        &self,
        state: &PausedState,
    ) -> Result<(u64, Checksum, PagesInStream), CaptureError> {
        let draft = &state.prepared.draft;
        let devices = untrusted::read(&state.devices, self.owner, MAX_DEVICE_STATE)
            .map_err(memory("read the devices' state"))?;
        let mut content = stream::assemble(
            self.hardware.machine.name(),
            &self.main_memory,
            &draft.pages,
            &state.firmware,
            &devices,
        )?;
        content.add_map(&draft.map);

        let path = self.engine.layout.stream(&state.prepared.stream);
        let checksum = write_stream(&path, &content).map_err(write("stream"))?;
        failpoint::write("capture.stream-written").map_err(write("stream"))?;

        share(&path, draft.target.lineage).map_err(write("stream"))?;
        failpoint::reached("capture.stream-shared");
        Ok((content.len(), checksum, content.pages()))
    }

    /// Freezes all layers, not only the newest: an earlier capture that failed may have left a layer that is not frozen
    /// yet. Returns the disk space of each, bytes.
    fn freeze_layers(&self, layers: &[DiskLayerName]) -> io::Result<Vec<u64>> {
        if let Some(newest) = layers.first()
            && !self.engine.overlays.is_frozen(newest)?
        {
            // The record has named the next overlay since before the pause, so a sync is enough.
            VmRecord::sync(&self.dir)?;
        }

        let mut sizes = Vec::new();
        for layer in layers {
            self.engine.overlays.freeze(layer)?;
            let file = fs::metadata(self.engine.layout.layer(layer))?;
            sizes.push(allocated_bytes(&file));
        }
        failpoint::write("capture.layers-frozen")?;
        Ok(sizes)
    }
}

/// Returns the files of the memory, each with the bytes that the snapshot uses of it. Holes count as used, as far as
/// the file's size allows.
fn used_bytes(draft: &Draft) -> io::Result<Vec<(BaseName, u64)>> {
    let mut files = Vec::new();
    for (name, used) in draft.map.files().iter().zip(draft.map.used_pages()) {
        let stored = allocated_bytes(&fs::metadata(draft.target.layout.base(name))?);
        let used = sparse::bytes(page_count(&used) as u32);
        files.push((name.clone(), stored.min(used)));
    }
    Ok(files)
}

/// Writes a stream and computes its checksum. The checksum is computed from memory, not from the file, so it detects
/// write errors.
fn write_stream(path: &Path, stream: &stream::Stream<'_>) -> io::Result<Checksum> {
    let file = File::create(path)?;
    let mut at = 0;
    for part in stream.parts() {
        sparse::write(&file, &part, at)?;
        at += part.len() as u64;
    }
    Ok(checksum::of_parts(&stream.parts()))
}

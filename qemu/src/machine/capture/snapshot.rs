//! The part of a capture after the pause: writes the snapshot's stream and makes all its files readable for forks.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use os::{failpoint, untrusted};
use tokio::time::Instant;

use super::{
    CaptureError, Captured,
    draft::Draft,
    memory,
    pause::PausedState,
    prepared::Prepared,
    report::explain,
    tasks::{blocking, lock},
    write,
};
use crate::{
    checksum::{self, Checksum},
    layout::share,
    machine::{Machine, MachineError},
    memory::Delta,
    names::BaseName,
    page_set::page_count,
    sparse::{self, allocated_bytes},
    stream,
};

/// Upper limit for the size of the device state, bytes. Typical are a few hundred KiB.
const MAX_DEVICE_STATE: u64 = 64 << 20;

impl Machine {
    /// Writes the stream. Then makes the files of the snapshot readable for the lineage.
    pub(super) async fn write_snapshot(
        &mut self,
        prepared: Prepared,
        moment: PausedState,
    ) -> Result<Captured, CaptureError> {
        let begun = Instant::now();
        let Prepared {
            stream,
            mut draft,
            unsifted,
            mut report,
            ..
        } = prepared;
        let guest = self.memory_ref()?;
        let (main, is_merged) = {
            let guest = lock(&guest);
            (guest.main().clone(), guest.is_merged())
        };
        let (engine, record) = (Arc::clone(&self.engine), &self.record);
        let (machine, lineage) = (record.hardware.machine.clone(), record.lineage());
        let owner = record.user.map(|(uid, _)| uid);
        let (hardware, qemu_version) = (record.hardware.clone(), self.qemu_version().to_owned());
        let (mut captured, draft) = blocking(move || {
            if is_merged {
                let sifted = draft.sift_held(&unsifted);
                sifted.map_err(memory("compare the guest's memory with its files"))?;
            }
            draft.finish().map_err(write("memory"))?;
            let devices = untrusted::read(&moment.devices, owner, MAX_DEVICE_STATE)
                .map_err(memory("read the devices' state"))?;
            let mut content = stream::assemble(
                machine.name(),
                &main,
                &draft.pages,
                &moment.others,
                &devices,
            )?;
            if draft.target.has_layers {
                content.add_map(&draft.map);
            }
            let path = engine.layout.stream(&stream);
            let stream_checksum = write_stream(&path, &content).map_err(write("stream"))?;
            failpoint::write("capture.stream-written").map_err(write("stream"))?;
            share(&path, lineage).map_err(write("stream"))?;
            failpoint::reached("capture.stream-shared");
            // Freezes all layers, not only the newest: an earlier capture that failed may have left a layer that only
            // the VM's own process can read.
            let mut layer_sizes = Vec::new();
            for layer in &moment.layers {
                let frozen = engine
                    .overlays
                    .freeze(layer)
                    .and_then(|()| fs::metadata(engine.layout.layer(layer)));
                layer_sizes.push(allocated_bytes(&frozen.map_err(write("disk layer"))?));
            }
            failpoint::write("capture.layers-frozen").map_err(write("disk layer"))?;
            let memory = used_bytes(&draft).map_err(write("memory"))?;
            let new_memory = memory.iter().find(|(name, _)| *name == draft.target.name);
            report.new_base = new_memory.is_some();
            let captured = Captured {
                new_memory_bytes: new_memory.map_or(0, |(_, bytes)| *bytes),
                memory,
                is_flat: !draft.target.has_layers,
                layer_bytes: layer_sizes
                    .first()
                    .filter(|_| moment.layer_moved)
                    .map_or(0, |bytes| *bytes),
                layers: moment.layers,
                layer_sizes,
                hardware,
                qemu_version,
                stream_bytes: content.len(),
                stream_checksum,
                report,
            };
            Ok((captured, draft))
        })
        .await?;

        let mut record = self.record.clone();
        if record.has_shared_memory && record.captured.is_none() {
            record.sealed_as = Some(draft.target.name);
        }
        record.delta_base = draft.map.files().first().cloned();
        record.captured = draft.target.has_layers.then_some(draft.map);
        // If this fails, the capture's files are removed, and the next one must build on the previous map.
        record.save(&self.dir).map_err(MachineError::from)?;
        self.record = record;
        self.early.was_captured(&self.record);
        lock(&guest).set_delta(Delta::written(draft.pending));
        failpoint::reached("capture.saved");
        captured.report.write = begun.elapsed();
        captured.report.note = explain(&captured.report);
        Ok(captured)
    }
}

/// Returns the files of the memory, each with the bytes that the snapshot uses of it. Holes count as used, as far as
/// the file's size allows.
fn used_bytes(draft: &Draft) -> io::Result<Vec<(BaseName, u64)>> {
    let of_file = |(name, used): (&BaseName, Vec<_>)| {
        let stored = allocated_bytes(&fs::metadata(draft.target.layout.base(name))?);
        Ok((
            name.clone(),
            stored.min(sparse::bytes(page_count(&used) as u32)),
        ))
    };
    draft
        .map
        .files()
        .iter()
        .zip(draft.map.used_pages())
        .map(of_file)
        .collect()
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

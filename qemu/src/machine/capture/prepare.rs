//! The part of a capture before the pause: opens the disk's next overlay, flushes the disk, and copies memory while the
//! guest runs.

use std::{
    fs::File,
    io,
    sync::{Arc, atomic::Ordering},
};

use os::failpoint;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    CaptureError, Expected, Mode, Report, Step,
    draft::{Draft, Target},
    memory,
    prepared::Prepared,
    seal::Seal,
    tasks::{blocking, lock},
};
use crate::{
    disk,
    hardware::Device,
    machine::{Machine, MachineError, system},
    memory::{Changes, Memory, Tracking},
    memory_map::MemoryMap,
    names::{BaseName, LayerName, StreamName},
    qmp::{BlockdevAdd, QueryRamblock},
    spec::overlay_node,
};

impl Machine {
    /// Does the work for a capture that can be done before it is certain that the capture is wanted.
    ///
    /// `stream` names the snapshot. `layer` names the overlay that the disk uses after the capture; the name must never
    /// have been used. Calling this again for the same snapshot has no effect.
    pub async fn prepare(
        &mut self,
        stream: &StreamName,
        layer: &LayerName,
        mode: Mode,
    ) -> Result<(), CaptureError> {
        if self
            .prepared
            .as_ref()
            .is_some_and(|prepared| prepared.stream == *stream)
        {
            return Ok(());
        }
        if self.record.has_devices {
            return Err(MachineError::NotReady("devices of the host are plugged in").into());
        }
        self.prepared = None;
        self.early.discard();
        let begun = Instant::now();
        let tracked = self.open_memory().await?;
        if mode == Mode::Live && !tracked {
            return Err(CaptureError::NotTracked(
                "its kernel is older than Linux 6.7, or write tracking is off",
            ));
        }
        let live = tracked && mode != Mode::Paused;
        self.open_next_overlay(layer).await?;
        self.flush_disk().await?;
        failpoint::reached("capture.flushed");

        let (draft, seal) = self.begin_draft(BaseName(stream.0.clone())).await?;
        let mut prepared = Prepared {
            stream: stream.clone(),
            draft,
            seal,
            unread: Changes::default(),
            unsifted: Vec::new(),
            report: Report {
                live,
                ..Report::default()
            },
        };
        if live && prepared.seal.is_none() {
            self.remove_many_marks().await?;
            prepared = self.copy(prepared, Step::Begin)?.await?;
        }
        failpoint::reached_by("capture.prepared", self.process.id().pid);
        prepared.report.ahead = begun.elapsed();
        self.prepared = Some(prepared);
        Ok(())
    }

    /// Begins the memory of a snapshot. `name` is the name for its new file.
    async fn begin_draft(&mut self, name: BaseName) -> Result<(Draft, Option<Seal>), CaptureError> {
        let (record, engine) = (&self.record, &self.engine);
        // An agent that has just started may not know yet that the cluster has memory layers.
        let needs_layers = record.has_shared_memory
            || record.captured.is_some()
            || record.mapped.is_some()
            || record.hardware.devices.contains(&Device::Balloon);
        let target = Target {
            layout: engine.layout.clone(),
            bases: engine.bases.clone(),
            name,
            lineage: record.lineage(),
            has_layers: needs_layers || engine.memory_layers.load(Ordering::Relaxed),
        };
        let early = self.early.map().filter(|_| target.has_layers);
        let (map, seal) = match early.or_else(|| record.builds_on()) {
            Some(map) => (map, None),
            None if record.has_shared_memory => self.begin_seal(&target.name).await?,
            None => (MemoryMap::zeros(record.memory_pages()), None),
        };
        Ok((Draft::new(target, map), seal))
    }

    /// Returns the expected result of a capture. Returns quickly.
    pub fn expect(&self) -> Result<Expected, CaptureError> {
        let layers = if self.disk_is_untouched()? {
            self.record.layers[1..].to_vec()
        } else {
            if let Some(top) = self.record.layers.first() {
                let shared = self.engine.overlays.share(top);
                shared.map_err(memory("make the VM's disk readable for its forks"))?;
            }
            self.record.layers.clone()
        };
        let hardware = self.record.hardware.clone();
        Ok(Expected { layers, hardware })
    }

    /// Returns whether nothing was written to the topmost layer. The layer can then be left out of the snapshot.
    pub(super) fn disk_is_untouched(&self) -> Result<bool, CaptureError> {
        let Some(top) = self.record.layers.first() else {
            return Ok(false);
        };
        let has_layer_below = self.record.layers.len() > 1 || self.record.image_disk.is_some();
        Ok(has_layer_below
            && self
                .engine
                .overlays
                .is_untouched(top)
                .map_err(memory("read the size of the VM's disk"))?)
    }

    /// Discards the work done in advance for a snapshot. No written page is lost by this, since `delta` includes the
    /// results of all scans. The garbage collection removes the file of its memory.
    pub fn forget_prepared(&mut self, stream: &StreamName) {
        self.prepared.take_if(|prepared| prepared.stream == *stream);
    }

    /// Opens the overlay in QEMU that the disk will switch to.
    async fn open_next_overlay(&mut self, name: &LayerName) -> Result<(), MachineError> {
        if self.record.layers.is_empty() || self.spare.is_some() {
            return Ok(());
        }
        if self.engine.layout.layer(name).exists() {
            // The file may be an overlay of another capture that is in use.
            return Err(MachineError::NotReady(
                "an overlay with this name exists already",
            ));
        }
        let disk_bytes = self.disk_bytes().await?;
        self.engine.overlays.prepare(disk_bytes).await?;
        self.engine
            .overlays
            .create(name, disk_bytes, self.record.user)?;
        failpoint::write("capture.overlay-made")
            .map_err(system("cannot create the disk's next overlay"))?;
        // Save the record before the overlay can be in use. If the process is lost, the VM is started with the overlay
        // on top of the disk. This is correct whether the overlay was used or is still empty.
        self.record.next_layer = Some(name.clone());
        self.record.save(&self.dir)?;
        failpoint::reached("capture.overlay-saved");
        self.qmp
            .run(BlockdevAdd(overlay_node(&disk::layer_node(name))))
            .await?;
        self.spare = Some(name.clone());
        failpoint::reached("capture.overlay-open");
        Ok(())
    }

    /// Flushes the disk's file from the page cache. Otherwise `stop` would do this during the pause.
    pub(super) async fn flush_disk(&self) -> Result<(), CaptureError> {
        let Some(top) = self.record.layers.first() else {
            return Ok(());
        };
        let path = self.engine.layout.layer(top);
        blocking(move || {
            File::open(&path)
                .and_then(|file| file.sync_data())
                .map_err(memory("flush the VM's disk"))
        })
        .await
    }

    /// Opens the guest's memory, once per process. Returns whether writes are tracked.
    pub(super) async fn open_memory(&mut self) -> Result<bool, CaptureError> {
        if self.memory.is_none() {
            let blocks = self
                .qmp
                .run(QueryRamblock)
                .await
                .map_err(MachineError::from)?;
            let mut opened = Memory::open(
                &self.process,
                &blocks.human_readable_text,
                self.engine.tracking,
                self.record
                    .hardware
                    .devices
                    .contains(&Device::Balloon)
                    .then(|| self.library()),
                self.record.merge_memory,
                self.fresh,
            )
            .map_err(memory("open the guest's memory"))?;
            if opened.main().used != self.record.hardware.memory_bytes {
                let other = io::Error::other("QEMU reports a different memory size");
                return Err(memory("open the guest's memory")(other));
            }
            opened.add_paged_out(&self.record.paged_out);
            self.memory = Some(Arc::new(Mutex::new(opened)));
        }
        Ok(lock(&*self.memory_ref()?).is_tracked())
    }

    /// Pauses the guest for a moment if many of its pages are marked as written: see [`Tracking::Marks`]. Otherwise all
    /// of these pages would have to be copied during the pause. Returns the changes until then.
    pub(super) async fn remove_many_marks(&mut self) -> Result<Changes, CaptureError> {
        if self.engine.tracking != Some(Tracking::Marks) {
            return Ok(Changes::default());
        }
        let guest = self.memory_ref()?;
        let scan = memory("scan the guest's memory");
        let has_many = {
            let guest = Arc::clone(&guest);
            blocking(move || lock(&guest).has_many_marks().map_err(scan)).await?
        };
        if !has_many {
            return Ok(Changes::default());
        }
        let running = self.is_running().await?;
        let held = self.hold_port().await?;
        let raised_priority = self.raise_priority();
        if running {
            self.pause().await?;
        }
        let scan = memory("scan the guest's memory");
        let scanned = blocking(move || lock(&guest).scan_paused().map_err(scan)).await;
        // Continue the guest even after a failure.
        if running {
            self.cont().await?;
        }
        drop((raised_priority, held));
        scanned
    }
}

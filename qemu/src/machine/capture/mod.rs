//! Captures a running machine: memory, devices and disk at one instant, with a pause of a few milliseconds.
//!
//! Most of the work is done before the pause, by [`Machine::prepare`]: it opens the next overlay, flushes the disk, and
//! copies memory. Pages that the guest writes meanwhile are copied again until few are left. During the pause the disk
//! switches to the new overlay, the device state is saved, and the pages written since the last round are read. The
//! stream is written after the guest continues.

mod copier;
mod draft;
mod early;
mod errors;
mod page_out;
mod pause;
mod plan;
mod prepare;
pub(super) mod prepared;
mod report;
mod seal;
mod snapshot;
mod tasks;
mod together;

use std::{sync::Arc, time::Duration};

use os::failpoint;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::{
    copier::Copier,
    errors::{memory, write},
    prepared::Prepared,
    tasks::{blocking, lock},
    together::Stage,
};
use super::{Machine, MachineError};
use crate::{
    checksum::Checksum,
    hardware::Hardware,
    layout::remove_if_there,
    memory::Memory,
    names::{BaseName, LayerName, StreamName},
};

pub(crate) use self::{early::Early, seal::Freeing};
pub use self::{
    early::EarlyBases,
    errors::CaptureError,
    page_out::PageOut,
    report::Report,
    together::{Ticket, together},
};

/// Delay between `cont` and writing the snapshot. The guest has the processors to itself in this time, so that it can
/// answer its clients: without the delay its first response came up to 5 ms after `cont`, with it within 2 ms. The
/// processes of the forks also start in this time.
const WRITE_DELAY: Duration = Duration::from_millis(2);

/// How to copy memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Copies memory while the guest runs if writes are tracked, otherwise during the pause.
    Auto,
    /// Copies all memory during the pause.
    Paused,
    /// Copies memory while the guest runs. Fails if writes are not tracked.
    Live,
}

/// The expected result of a capture. Forks may be started with it before the capture. Afterwards it must be compared
/// with [`Captured`], since the guest may have changed the result meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected {
    /// Layers of the disk, newest first.
    pub layers: Vec<LayerName>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
}

/// Result of a capture: the content of the snapshot.
#[derive(Debug, Clone)]
pub struct Captured {
    /// The files of the memory, oldest first, with the bytes that the snapshot uses of each. Never empty.
    pub memory: Vec<(BaseName, u64)>,
    /// Whether the memory is one flat base, and the stream has no memory map.
    pub is_flat: bool,
    /// Layers of the disk, newest first.
    pub layers: Vec<LayerName>,
    /// Disk space of each of `layers`, bytes.
    pub layer_sizes: Vec<u64>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
    pub qemu_version: String,
    /// Size of the base or memory layer that this capture created, bytes.
    pub new_memory_bytes: u64,
    /// Size of the stream, bytes.
    pub stream_bytes: u64,
    pub stream_checksum: Checksum,
    /// Size of the newest layer, bytes. 0 if nothing was written to the disk since the previous capture.
    pub layer_bytes: u64,
    /// Statistics of the capture.
    pub report: Report,
}

/// What the guest does after a capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterCapture {
    /// The guest continues if it ran before.
    Resume,
    /// The guest stays paused until [`Machine::resume`].
    Hold,
}

/// Steps of copying memory. [`Copier`] has a function for each.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// While the guest runs, in [`Machine::prepare`].
    Begin,
    /// While the guest runs, immediately before the pause.
    CatchUp,
    /// During the pause.
    Last,
}

impl Machine {
    /// Captures the machine. A fork can boot only if the guest's kernel ran: see [`Machine::kernel_runs`].
    ///
    /// `running` says whether the guest runs now. If so, it continues afterwards, unless `after_capture` is
    /// [`AfterCapture::Hold`]. `with` is the machine's part in a joint capture: either all its machines are captured at
    /// the same instant, or none. `disk_bytes` is the disk size of the snapshot; a smaller disk grows first.
    #[allow(clippy::too_many_arguments)] // The parameters are unrelated.
    pub async fn capture(
        &mut self,
        stream: &StreamName,
        layer: &LayerName,
        disk_bytes: u64,
        mode: Mode,
        running: bool,
        after_capture: AfterCapture,
        with: Option<Ticket>,
    ) -> Result<Captured, CaptureError> {
        self.ensure_disk_size(disk_bytes).await?;
        self.prepare(stream, layer, mode).await?;
        wait_for_others(with.as_ref(), Stage::Prepared).await?;
        let Some(prepared) = self.prepared.take() else {
            return Err(CaptureError::Machine(MachineError::NotReady(
                "the preparation of the capture was discarded",
            )));
        };
        if after_capture == AfterCapture::Hold {
            self.record.held = true;
            self.record.save(&self.dir).map_err(MachineError::from)?;
        }
        let result = self
            .pause_and_capture(prepared, running, after_capture, with)
            .await;
        if let Ok(captured) = &result {
            self.merging.captured(stream, captured.layer_bytes > 0);
        }
        if result.is_err() {
            self.discard(stream);
            // Save the record even after a failure, since the disk may have switched to the new overlay.
            self.record.save(&self.dir).map_err(MachineError::from)?;
        }
        result
    }

    /// Pauses the guest, captures its state, lets it continue, and writes the snapshot.
    async fn pause_and_capture(
        &mut self,
        mut prepared: Prepared,
        running: bool,
        after_capture: AfterCapture,
        with: Option<Ticket>,
    ) -> Result<Captured, CaptureError> {
        let begun = Instant::now();
        if prepared.report.live && prepared.seal.is_none() {
            prepared.unread = self.remove_many_marks().await?;
        }
        let (flushed, held) = tokio::join!(self.flush_disk(), self.hold_port());
        flushed?;
        let held = held?;
        if prepared.report.live {
            prepared = self.copy(prepared, Step::CatchUp)?.await?;
        }
        let devices = self.engine.layout.root().join(self.dir.device_state());
        // Remove the file instead of overwriting it: a file system writes a file to disk on close if its old content
        // was replaced.
        remove_if_there(&devices).map_err(write("devices' state"))?;
        prepared.report.ahead += begun.elapsed();
        wait_for_others(with.as_ref(), Stage::Ready).await?;
        while let Ok(event) = self.events.try_recv() {
            self.note(&event);
        }
        let raised_priority = self.raise_priority();
        let begun = Instant::now();
        let resume = running && after_capture == AfterCapture::Resume;
        let taken = self.take(prepared).await;
        drop(held);
        let before_others = Instant::now();
        let all_taken = match &taken {
            Ok(_) => wait_for_others(with.as_ref(), Stage::Taken).await,
            Err(_) => Ok(()),
        };
        // Drop the ticket before `cont`: if this capture failed, the other machines learn it at once.
        drop(with);
        failpoint::reached("capture.all-taken");
        let before_cont = Instant::now();
        // Continue the guest even after a failure.
        let resumed = match resume {
            true => self.cont().await,
            false => Ok(()),
        };
        drop(raised_priority);
        failpoint::reached("capture.resumed");
        // Return the first error, since the others may be its consequences.
        let (mut prepared, moment) = taken?;
        all_taken?;
        resumed?;
        prepared.report.others = before_cont - before_others;
        prepared.report.cont = before_cont.elapsed();
        prepared.report.agent_pause = begun.elapsed();
        if resume {
            prepared.report.pause = self.pause_by_events().await?;
            sleep(WRITE_DELAY).await;
        }
        self.write_snapshot(prepared, moment).await
    }

    /// Removes the files of a failed capture. The operation fails as well, and so do the forks that wait for it.
    fn discard(&self, stream: &StreamName) {
        let layout = &self.engine.layout;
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

    /// Returns the guest's memory, which [`Machine::prepare`] has opened.
    fn memory_ref(&self) -> Result<Arc<Mutex<Memory>>, CaptureError> {
        self.memory
            .clone()
            .ok_or(CaptureError::Machine(MachineError::NotReady(
                "the guest's memory was not opened",
            )))
    }

    /// Copies memory on a blocking thread.
    fn copy(
        &self,
        prepared: Prepared,
        step: Step,
    ) -> Result<impl Future<Output = Result<Prepared, CaptureError>> + use<>, CaptureError> {
        let guest = self.memory_ref()?;
        Ok(blocking(move || {
            let mut guest = lock(&guest);
            let mut copier = Copier {
                guest: &mut guest,
                prepared,
            };
            match step {
                Step::Begin => copier.begin()?,
                Step::CatchUp => copier.catch_up()?,
                Step::Last => copier.last()?,
            }
            Ok(copier.prepared)
        }))
    }
}

/// Waits for the other machines of a joint capture, if there are any.
async fn wait_for_others(with: Option<&Ticket>, stage: Stage) -> Result<(), CaptureError> {
    match with {
        Some(ticket) => ticket.come_to(stage).await,
        None => Ok(()),
    }
}

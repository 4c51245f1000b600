//! Captures a running machine: memory, devices and disk at one instant, with a pause of a few milliseconds.
//!
//! ```text
//! guest   runs ----------------------------------------| paused |--- runs ---------------
//! memory  | all changed pages | round 2 | round 3 | .. | rest   |
//! disk    | open the next overlay, flush ------------  | switch |
//! devices                                              | save   |
//!         prepare             catch_up                 pause    snapshot: write the stream
//! ```
//!
//! Whatever can be done beside the running guest is done there, and only has to be nearly right. A page that is written
//! after its copy is found by the next scan, and the last scan is in the pause. Everything that is read in the pause
//! therefore belongs to one instant. The first capture of a booted VM can do without a copy: its memory is a shared file,
//! which is sealed in the pause, and becomes the base (`seal`).
//!
//! - The flush is awaited once before `catch_up`, and never between rounds:
//!   even a short wait lets a busy guest dirty enough memory for another long
//!   round. Without the flush, QEMU's `stop` would do it during the pause. A guest that outruns the copy is slowed down
//!   (`throttle`).
//! - Traffic to the guest agent is held back during the last rounds and the pause. QEMU moves that data even while the guest is
//!   paused, which would make the snapshot inconsistent.
//! - A scan forgets the pages that it returns. So their list is kept until a capture has succeeded, and other work that scans
//!   must not come between the rounds. That is why it is here, too: `early` bases, `page_out`, `share` for layers that forks
//!   use, and `free` for sealed memory.
//! - A capture that fails lets the guest continue; for a suspension or a move, the reconciler does that.
//!   The switch of the disk cannot be taken back, so the VM's record is saved
//!   in any case.
//! - For a suspension or a move, the record says `stays_paused` before the pause. Otherwise the next agent would continue a
//!   guest that may be running elsewhere.

mod catch_up;
mod copier;
mod draft;
mod early;
mod errors;
mod flush;
mod free;
mod guest_memory;
mod overlay;
mod page_copy;
mod page_out;
mod pause;
mod plan;
mod prepare;
mod prepared;
mod report;
mod request;
mod seal;
mod share;
mod snapshot;
mod tasks;
mod throttle;
mod together;

use tokio::time::sleep_until;

use self::{
    early::EarlyBase,
    free::Freeing,
    guest_memory::GuestMemory,
    page_out::FullBlocks,
    pause::Pause,
    prepared::Prepared,
    share::Sharing,
    tasks::unless_cancelled,
    throttle::Throttle,
    together::{Stage, wait_for_others},
};
use super::{
    chain::DiskChain,
    copy::{self, PlannedServer},
    engine::Engine,
    errors::NotReady,
    instance::{DiskRates, Instance},
};
use crate::{
    names::{BaseName, StreamName},
    record::VmRecord,
    spec::Start,
};

pub(super) use self::{draft::large_holes, overlay::expected};
pub use self::{
    early::settings::EarlyBases,
    errors::{CaptureError, MemberFailure},
    page_out::PageOut,
    report::Report,
    request::{AfterCapture, CaptureRequest, Captured, Expected, Mode, PrepareRequest},
    share::ShareStep,
    together::{Ticket, together},
};

/// What a machine keeps for its captures.
pub(super) struct Capturer {
    memory: GuestMemory,
    /// Work done ahead for the next capture.
    prepared: Option<Prepared>,
    early_base: EarlyBase,
    freeing: Freeing,
    full_blocks: FullBlocks,
    sharing: Sharing,
}

/// Work on the guest's memory between captures.
pub(super) enum MemoryWork {
    CheckEarlyBase,
    CopyEarly,
    FreeSealed,
    ShareLayer,
}

impl Capturer {
    /// For a process that this agent has started.
    pub fn new(vm: &Instance, start: &Start) -> Self {
        Self {
            memory: GuestMemory::fresh(),
            prepared: None,
            early_base: if start.boots() {
                EarlyBase::new(vm)
            } else {
                EarlyBase::off()
            },
            freeing: Freeing::default(),
            full_blocks: FullBlocks::default(),
            sharing: Sharing::default(),
        }
    }

    /// For a process of an earlier agent.
    pub fn adopt(vm: &Instance) -> Self {
        Self {
            memory: GuestMemory::default(),
            prepared: None,
            early_base: EarlyBase::new(vm),
            freeing: Freeing::default(),
            full_blocks: FullBlocks::default(),
            sharing: Sharing::default(),
        }
    }

    /// Captures the machine. After a failure no file of the snapshot is left.
    pub async fn capture(
        &mut self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        request: CaptureRequest,
        is_running: bool,
        has_layer_files: bool,
    ) -> Result<Captured, CaptureError> {
        disk.ensure_size(vm, request.disk_bytes).await?;
        self.prepare(vm, disk, request.preparation()).await?;
        let others = wait_for_others(request.ticket.as_ref(), Stage::Prepared);
        unless_cancelled(&request.cancel, others).await?;

        let prepared = self.prepared.take().ok_or(NotReady::PreparationDiscarded)?;
        debug_assert!(
            prepared.stream == request.stream,
            "the pages were copied for this snapshot"
        );
        debug_assert!(
            !vm.record.has_devices,
            "a device writes to memory unseen by the scans"
        );
        if request.after_capture == AfterCapture::StayPaused {
            vm.update_record(|record| record.stays_paused = true)?;
        }
        let server = match request
            .served_for
            .map(|served_for| (served_for, copy::check_source(vm)))
        {
            Some((served_for, Ok(build))) => Some(PlannedServer {
                served_for,
                disk_bytes: if vm.record.layers.is_empty() {
                    0
                } else {
                    disk.size(vm).await?
                },
                has_layer_files,
                has_disk_rates: vm.disk_rates != Some(DiskRates::default()),
                build,
            }),
            Some((_, Err(reason))) => {
                vm.engine.fork_servers.remove(&request.stream, reason);
                None
            }
            _ => None,
        };
        let pause = Pause {
            starts_server: server.is_some(),
            ticket: request.ticket,
            resumes: is_running && request.after_capture == AfterCapture::Resume,
        };

        let mut throttle = Throttle::default();
        let captured = self
            .complete(vm, disk, prepared, pause, &mut throttle, server)
            .await;
        if let Err(error) = throttle.release(vm).await {
            tracing::warn!(%error, "a VM's disks stay slow after its capture");
        }

        if captured.is_err() {
            snapshot::discard(vm, &request.stream);
            // The disk may have switched to the new overlay.
            vm.save_record()?;
        }
        captured
    }

    /// Turns a prepared capture into a snapshot.
    async fn complete(
        &mut self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        prepared: Prepared,
        pause: Pause,
        throttle: &mut Throttle,
        server: Option<PlannedServer>,
    ) -> Result<Captured, CaptureError> {
        prepare::lend_files_for_pause(vm).await?;
        let ticket = pause.ticket.as_ref();
        let (prepared, port) = catch_up::run(vm, &self.memory, prepared, throttle, ticket).await?;

        let mut state = pause.run(vm, disk, &self.memory, prepared, port).await?;

        let file = state.prepared.draft.target.name.clone();
        let stream = state.prepared.stream.clone();
        let server = server.zip(state.server.take());
        let (captured, pages) = snapshot::save(vm, &mut self.memory, state).await?;
        self.sharing.note_capture(vm, file);
        self.early_base.note_capture(&vm.record);

        if let Some((mut planned, started)) = server {
            planned.has_disk_rates |= throttle.has_limited_disks();
            let offering =
                async { copy::offer_server(vm, planned, started?, &stream, pages).await };
            if let Err(reason) = offering.await {
                tracing::warn!(%stream, %reason, "the forks of a snapshot will be loaded");
                vm.engine.fork_servers.remove(&stream, reason);
            }
        }
        Ok(captured)
    }

    /// Prepares a capture, unless that was done. Replaces the preparation of another capture.
    pub async fn prepare(
        &mut self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        request: PrepareRequest,
    ) -> Result<(), CaptureError> {
        if request.cancel.is_cancelled() {
            return Err(CaptureError::Cancelled);
        }
        if let Some(prepared) = &mut self.prepared
            && prepared.stream == request.stream
        {
            prepared.cancel = request.cancel;
            return Ok(());
        }
        if vm.record.has_devices {
            return Err(NotReady::HasDevices.into());
        }

        self.prepared = None;
        self.early_base.discard();

        let early_map = self.early_base.map();
        let prepared = prepare::begin(vm, disk, &mut self.memory, early_map, request).await?;
        self.prepared = Some(prepared);
        Ok(())
    }

    pub fn is_prepared(&self) -> bool {
        self.prepared.is_some()
    }

    /// Discards the work done in advance for a snapshot. No written page is lost by this, since `delta` includes the
    /// results of all scans. The garbage collection removes the file of its memory.
    pub fn forget_prepared(&mut self, stream: &StreamName) {
        self.prepared.take_if(|prepared| prepared.stream == *stream);
    }

    /// Drops all work that scans the guest's memory, because a device of the host will write to it.
    pub fn stop_scanning(&mut self) {
        self.early_base = EarlyBase::off();
        self.sharing = Sharing::default();
        self.prepared = None;
    }

    /// Waits until work on the guest's memory is due. Cancellation safe.
    pub async fn next_work(&mut self, engine: &Engine, record: &VmRecord) -> MemoryWork {
        loop {
            let is_copying = self.early_base.is_copying() && !self.is_prepared();
            let can_free = record.sealed_as.is_some() && !self.is_prepared();
            let can_share = !record.stays_paused && !self.is_prepared();

            tokio::select! {
                () = self.early_base.next_check() => return MemoryWork::CheckEarlyBase,
                Some(turn) = self.early_base.next_turn(engine) => self.early_base.begin(turn),
                () = std::future::ready(()), if is_copying => return MemoryWork::CopyEarly,
                () = sleep_until(self.freeing.check_at), if can_free => return MemoryWork::FreeSealed,
                () = self.sharing.next_step(), if can_share => return MemoryWork::ShareLayer,
            }
        }
    }

    pub fn check_early_base(&mut self, vm: &Instance) {
        self.early_base.check(vm, self.prepared.is_some());
    }

    pub async fn copy_early(
        &mut self,
        vm: &mut Instance,
        name: BaseName,
    ) -> Result<(), CaptureError> {
        self.early_base.step(vm, &mut self.memory, name).await
    }

    pub async fn free_sealed_pages(&mut self, vm: &Instance) -> Result<(), CaptureError> {
        self.freeing.run(vm, &mut self.memory).await
    }

    pub async fn share_layer(&mut self, vm: &mut Instance) -> Result<ShareStep, CaptureError> {
        self.sharing.step(vm, &self.memory, &mut self.freeing).await
    }

    pub async fn page_out(
        &mut self,
        vm: &mut Instance,
        disk_reserve: u64,
    ) -> Result<PageOut, CaptureError> {
        // Devices of the host pin the memory.
        if vm.record.has_devices {
            return Ok(PageOut::Nothing);
        }

        // Prepared captures and early bases rely on seeing the result of every scan.
        if self.is_prepared() {
            return Ok(PageOut::Busy);
        }
        self.early_base.discard();

        page_out::step(
            vm,
            &mut self.memory,
            &mut self.freeing,
            &mut self.full_blocks,
            disk_reserve,
        )
        .await
    }
}

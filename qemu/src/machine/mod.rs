//! One machine: a QEMU process with its memory and its disk. The owner of a [`Machine`] is the only one that changes
//! it.
//!
//! A machine consists of parts that each keep their own state. All of them act on the `Instance`, which is the process
//! with its connections and its record. This file only passes requests to the parts.

pub mod capture;
mod chain;
mod claim;
mod copy;
mod devices;
mod disk_rates;
mod end;
mod engine;
mod errors;
mod firmware;
mod initrd;
mod instance;
mod launch;
mod layer_disk;
mod load;
pub mod merge;
mod network;
mod nodes;
mod prefault;
mod recorder;
mod rescue;
mod rest;
mod screen;
mod seed;
mod size;
mod spawn;
mod start;
pub mod starter;
pub mod trial;
mod uefi;

use std::{collections::BTreeSet, os::fd::OwnedFd, sync::Arc, time::Duration};

use os::{
    failpoint, own_time::OwnTimer, priority::RaisedPriority, process::ProcessId, vfio::Passed,
};
use tokio::{
    net::UnixStream,
    sync::{broadcast, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use self::{
    capture::{
        CaptureError, CaptureRequest, Captured, Capturer, Expected, MemoryWork, PageOut,
        PrepareRequest, ShareStep,
    },
    chain::DiskChain,
    errors::system,
    instance::Instance,
    layer_disk::AppLayerFiles,
    load::Loader,
    merge::Merger,
    prefault::Scope,
    recorder::Recorder,
    screen::InputDevices,
};
use crate::{
    checksum::CheckedStream,
    console::Wire,
    hardware::Device,
    layer_disk::AppLayerDisk,
    memory::MainMemory,
    memory_slots::Grant,
    names::{BaseName, DiskLayerName, StreamName, VmName},
    network_link::NetworkLink,
    page_set::page_count,
    port::Line,
    qmp::{HumanMonitorCommand, QueryBlockstats, QueryRamblock, SystemPowerdown},
    record::VmRecord,
    screen::InputEvent,
    sparse,
    spec::Start,
};

pub use self::{
    copy::fork_server_for,
    end::{Ending, kill_recorded},
    engine::Engine,
    errors::{LoadProblem, MachineError, NotReady},
    instance::{DiskRates, GuestState, refused_calls},
    launch::{Launch, StartPriority},
    layer_disk::has_layer_disk,
    rescue::{Rescue, RescueOutcome},
    rest::freeze_disk,
    screen::Delivery,
    start::new_record,
};

/// Masks IRQs 8 to 15 in the second 8259 interrupt controller.
const MASK_UPPER_IRQS: &str = "o /b 0xa1 0xff";

/// A machine with a running QEMU process.
pub struct Machine {
    vm: Instance,
    disk: DiskChain,
    loader: Loader,
    recorder: Recorder,
    capturer: Capturer,
    merger: Merger,
    layer_files: AppLayerFiles,
    input: InputDevices,
    /// Whether the guest's kernel is known to have started, or needs nothing from QEMU to start.
    kernel_ran: bool,
}

/// Events for the machine's owner.
#[derive(Debug)]
pub enum MachineEvent {
    /// The QEMU process has ended.
    Ended(Result<Ending, MachineError>),
    /// A merge can continue.
    Merge,
    /// A part of the guest's memory can be copied to its early base.
    CopyEarly,
    /// It is time for `Machine::free_sealed_pages`.
    FreeSealed,
    /// It is time for [`Machine::share_layer`].
    ShareLayer,
    /// The guest was stopped. [`Machine::state`] returns whether QEMU did this by itself.
    GuestStopped,
}

/// The process, from its start to its end.
impl Machine {
    /// Starts a QEMU process and connects to it. The guest is not started yet.
    pub async fn launch(engine: &Arc<Engine>, mut launch: Launch) -> Result<Self, MachineError> {
        let (vm, loader) = start::launch(engine, &mut launch).await?;
        Ok(Self {
            disk: DiskChain::new(&launch),
            loader,
            recorder: Recorder::default(),
            capturer: Capturer::new(&vm, &launch.start),
            merger: Merger::default(),
            layer_files: AppLayerFiles::new(Some(AppLayerDisk::default())),
            input: InputDevices::default(),
            kernel_ran: !matches!(launch.start, Start::Boot { .. }),
            vm,
        })
    }

    /// Connects to a process that an earlier agent started. Does not affect the guest. Returns `None` if the process
    /// has ended.
    pub async fn adopt(
        engine: &Arc<Engine>,
        name: &VmName,
        record: VmRecord,
        console: Wire,
        port: Option<&Line>,
        network_link: &NetworkLink,
    ) -> Result<Option<Self>, MachineError> {
        let Some(mut vm) = start::adopt(engine, name, record, console, port, network_link).await?
        else {
            return Ok(None);
        };
        Ok(Some(Self {
            disk: DiskChain::adopt(&mut vm).await?,
            loader: Loader::default(),
            recorder: Recorder::default(),
            capturer: Capturer::adopt(&vm),
            merger: Merger::adopt(&mut vm).await?,
            layer_files: AppLayerFiles::new(None),
            input: InputDevices::default(),
            // A snapshot is only created when the kernel runs. Only guests that boot from their disk have that device.
            kernel_ran: vm.record.base.is_some() || vm.has_device(Device::Generation),
            vm,
        }))
    }

    /// Waits until the machine needs its owner. Cancellation safe.
    pub async fn next_event(&mut self) -> MachineEvent {
        loop {
            // Do not change the chain while a capture is prepared: forks may have been started with the current chain.
            if self.vm.reported.merge_job_ended && !self.capturer.is_prepared() {
                return MachineEvent::Merge;
            }
            if std::mem::take(&mut self.vm.reported.guest_stopped) {
                return MachineEvent::GuestStopped;
            }

            tokio::select! {
                event = self.vm.events.recv() => match event {
                    Some(event) => self.vm.note(&event),
                    // QEMU closes the session when it ends.
                    None => return MachineEvent::Ended(self.ended().await),
                },
                () = self.merger.wait_for_turn(&self.vm.engine) => return MachineEvent::Merge,
                work = self.capturer.next_work(&self.vm.engine, &self.vm.record) => match work {
                    MemoryWork::CheckEarlyBase => self.capturer.check_early_base(&self.vm),
                    MemoryWork::CopyEarly => return MachineEvent::CopyEarly,
                    MemoryWork::FreeSealed => return MachineEvent::FreeSealed,
                    MemoryWork::ShareLayer => return MachineEvent::ShareLayer,
                },
            }
        }
    }

    /// Kills the process and waits until it has ended.
    pub async fn kill(&mut self) -> Result<Ending, MachineError> {
        self.start_kill()?;
        self.ended().await
    }

    /// Sends `SIGKILL` to the process without waiting until it has ended. The guest stops at once, but the kernel may
    /// still be releasing the process's resources when this returns.
    pub fn start_kill(&mut self) -> Result<(), MachineError> {
        end::start_kill(&mut self.vm)
    }

    /// Waits until the process has ended. Cancellation safe: dropping the future loses nothing.
    pub async fn ended(&mut self) -> Result<Ending, MachineError> {
        end::wait(&mut self.vm).await
    }

    /// Writes the rest of the console output to the log. Call this after the process has ended.
    pub async fn drain_console(&mut self) {
        self.vm.console.drain().await;
    }

    /// The VM's record in its current state.
    pub fn record(&self) -> &VmRecord {
        &self.vm.record
    }

    /// Identity of the QEMU process.
    pub fn process(&self) -> ProcessId {
        self.vm.process.id()
    }

    /// Version of QEMU, such as "10.0.2".
    pub fn qemu_version(&self) -> &str {
        self.vm.qmp.version()
    }

    /// Becomes true when the guest has printed its ready line.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.vm.console.ready()
    }

    /// Subscribes to the guest's console output from now on.
    pub fn follow_console(&self) -> broadcast::Receiver<Vec<u8>> {
        self.vm.console.follow()
    }

    /// Gives the process priority over those of other guests until the result is dropped.
    pub fn raise_priority(&self) -> RaisedPriority {
        self.vm.raise_priority()
    }

    /// Starts a timeout for the guest, which leaves out the time in which the host starves it.
    pub fn timer(&self, timeout: Duration) -> OwnTimer {
        self.vm.timer(timeout)
    }

    /// Changes the record and saves it.
    pub fn update_record(
        &mut self,
        change: impl FnOnce(&mut VmRecord),
    ) -> Result<(), MachineError> {
        self.vm.update_record(change)
    }
}

/// Loading, starting and pausing the guest.
impl Machine {
    /// Loads a stream. The machine must have been started for one.
    pub async fn load(&mut self, stream: &CheckedStream) -> Result<(), MachineError> {
        self.loader.load(&mut self.vm, stream).await?;

        // The window of a copy's parent shows what that VM reads from its volumes.
        if self
            .loader
            .copied
            .take()
            .is_some_and(|copied| copied.has_layer_files)
        {
            self.layer_files = AppLayerFiles::new(None);
            self.layer_files
                .set(&self.vm, &AppLayerDisk::default())
                .await?;
        }
        if let Some(memory) = self.loader.memory.take() {
            self.recorder = Recorder::after_load(&self.vm, stream.name(), memory);
        }
        Ok(())
    }

    /// Loads the stream of a starter, and tells its guest the size of this machine's disk, at least `disk_bytes`.
    pub async fn load_starter(
        &mut self,
        stream: &CheckedStream,
        disk_bytes: u64,
    ) -> Result<(), MachineError> {
        self.vm.has_starter = true;
        failpoint::write("starter.loading").map_err(system("cannot load the starter"))?;
        self.loader.load(&mut self.vm, stream).await?;
        self.disk.grow(&mut self.vm, disk_bytes).await
    }

    /// Maps all pages that an earlier fork of the loaded snapshot has touched. For a fork that nobody waits for yet.
    pub async fn prefault(&mut self) {
        self.recorder.prefault(&self.vm, Scope::All).await;
    }

    /// Gives a process from the pool the name of its VM.
    pub fn rename(&mut self, name: &VmName) -> Result<(), MachineError> {
        claim::rename(&mut self.vm, name)
    }

    /// Sets the boot number of a process from the pool. The number is saved when the process is claimed.
    pub fn set_boot(&mut self, boot: u64) {
        self.vm.record.boot = boot;
    }

    /// Sends a few bytes to Forky Pig's agent in the guest, if the machine has a port for it. A paused guest gets them
    /// before its next instruction, and so begins with the port's interrupt: see `preload/first_input.c`.
    pub fn send_to_agent(&self, bytes: &[u8]) -> std::io::Result<()> {
        self.vm.send_to_agent(bytes)
    }

    /// Makes the process the VM without starting its guest.
    pub async fn claim(&mut self) -> Result<(), MachineError> {
        self.vm.raised_priority = None;
        claim::claim(&mut self.vm).await
    }

    /// Starts the guest. From now on the process is the VM, and an agent that restarts keeps it. Returns the time at
    /// which the guest started.
    pub async fn resume(&mut self) -> Result<Instant, MachineError> {
        self.vm.raised_priority = Some(self.raise_priority());
        self.recorder.prefault(&self.vm, Scope::Written).await;
        let started_at = claim::claim_and_resume(&mut self.vm).await;
        self.recorder.note_start();
        self.vm.raised_priority = None;
        started_at
    }

    /// Starts a guest that ran on another node until now. Like [`Self::resume`], but the process keeps its raised
    /// priority for a moment longer, because clients wait for the guest's first response.
    pub async fn arrive(&mut self) -> Result<Instant, MachineError> {
        let started_at = claim::claim_and_resume(&mut self.vm).await?;
        self.recorder.note_start();
        if let Some(raised_priority) = self.vm.raised_priority.take() {
            raised_priority.for_longer(claim::ARRIVAL);
        }
        Ok(started_at)
    }

    /// Pauses the guest.
    pub async fn pause(&self) -> Result<(), MachineError> {
        self.vm.pause().await
    }

    /// Asks QEMU whether the guest runs, and if not, whether QEMU itself stopped it.
    pub async fn state(&self) -> Result<GuestState, MachineError> {
        self.vm.state().await
    }

    /// Asks QEMU whether the guest runs.
    pub async fn is_running(&self) -> Result<bool, MachineError> {
        self.vm.is_running().await
    }

    /// Waits until the kernel runs. Returns immediately for machines that were started from a snapshot. `cancel`
    /// ends the wait like its timeout.
    pub async fn wait_for_kernel(
        &mut self,
        cancel: &CancellationToken,
    ) -> Result<(), MachineError> {
        if !self.kernel_ran {
            firmware::wait_for_kernel(&self.vm, cancel).await?;
            self.kernel_ran = true;
        }
        Ok(())
    }

    /// Presses the VM's power button (ACPI).
    pub async fn press_power_button(&self) -> Result<(), MachineError> {
        // A microvm's guest does not set up the legacy interrupt controller, which then delivers the button's IRQ 9 a second
        // time, as the CPU's debug exception. The program that runs at that moment would die of SIGTRAP.
        if !self.vm.record.hardware.machine.has_pci() {
            let command_line = MASK_UPPER_IRQS.to_owned();
            self.vm
                .qmp
                .run(HumanMonitorCommand { command_line })
                .await?;
        }
        self.vm.qmp.run(SystemPowerdown).await?;
        Ok(())
    }

    /// Returns how many bytes the guest has written to its disks in this process.
    pub async fn written_bytes(&self) -> Result<u64, MachineError> {
        let query_nodes = false;
        let devices = self.vm.qmp.run(QueryBlockstats { query_nodes }).await?;
        Ok(devices.iter().map(|device| device.stats.wr_bytes).sum())
    }
}

/// Captures, and the guest's memory.
impl Machine {
    /// Returns the expected result of a capture. Returns quickly.
    pub fn expected_capture(&self) -> Result<Expected, CaptureError> {
        capture::expected(&self.vm)
    }

    /// Does the work for a capture that can be done before it is certain that the capture is wanted.
    ///
    /// Calling this again for the same snapshot has no effect.
    pub async fn prepare(&mut self, request: PrepareRequest) -> Result<(), CaptureError> {
        self.capturer
            .prepare(&mut self.vm, &mut self.disk, request)
            .await
    }

    /// Captures the machine. `is_running` says whether the guest runs now. A fork can boot only if the guest's kernel
    /// ran: see [`Self::wait_for_kernel`].
    pub async fn capture(
        &mut self,
        request: CaptureRequest,
        is_running: bool,
    ) -> Result<Captured, CaptureError> {
        let stream = request.stream.clone();
        let has_layer_files = !self.layer_files.is_untouched();
        let captured = self
            .capturer
            .capture(
                &mut self.vm,
                &mut self.disk,
                request,
                is_running,
                has_layer_files,
            )
            .await?;
        self.merger.pin(stream, captured.layer_bytes > 0);
        Ok(captured)
    }

    /// Stores the [working set](crate::working_set) for `stream`, which is the latest capture. A guest that was booted
    /// gets that of an earlier fork, if there was one.
    pub async fn save_working_set(&mut self, stream: StreamName) -> Result<(), MachineError> {
        self.recorder.save(&self.vm, stream).await
    }

    /// Discards the preparation of a capture, and ends the protection of its layers. Call this once the snapshot is in
    /// the replicated state, or if it will never be.
    pub fn release(&mut self, stream: &StreamName) -> Result<(), MachineError> {
        self.capturer.forget_prepared(stream);
        self.merger.unpin(&mut self.vm, stream)
    }

    /// Copies the next part of the guest's memory. `name` is the name for the base, and must never have been used.
    pub async fn copy_early(&mut self, name: BaseName) -> Result<(), CaptureError> {
        self.capturer.copy_early(&mut self.vm, name).await
    }

    /// Returns pages of the sealed memory to the host that the guest has overwritten, freed or paged out, if there are
    /// many.
    pub async fn free_sealed_pages(&mut self) -> Result<(), CaptureError> {
        self.capturer.free_sealed_pages(&self.vm).await
    }

    /// Replaces the next part of the guest's private memory by a layer that its forks map as well.
    pub async fn share_layer(&mut self) -> Result<ShareStep, CaptureError> {
        self.capturer.share_layer(&mut self.vm).await
    }

    /// Moves the next part of the guest's private memory to disk. Leaves `disk_reserve` bytes of the disk free.
    pub async fn page_out(&mut self, disk_reserve: u64) -> Result<PageOut, CaptureError> {
        self.capturer.page_out(&mut self.vm, disk_reserve).await
    }

    /// Size of the memory in the page file, bytes.
    pub fn paged_out_bytes(&self) -> u64 {
        sparse::bytes(page_count(&self.vm.record.paged_out) as u32)
    }

    /// Opens the guest's main memory for reading.
    pub async fn main_memory(&self) -> Result<MainMemory, MachineError> {
        let blocks = self.vm.qmp.run(QueryRamblock).await?;
        MainMemory::open(self.vm.process_memory().await?, &blocks.human_readable_text)
            .map_err(system("cannot open the guest's memory"))
    }
}

/// The size of a guest on a machine with maxima.
impl Machine {
    /// Returns what the guest may use.
    pub async fn grant(&mut self) -> Result<Grant, MachineError> {
        if let Some(grant) = self.vm.grant {
            return Ok(grant);
        }
        let grant = size::load_grant(&self.vm).await?;
        self.vm.grant = Some(grant);
        Ok(grant)
    }

    /// Changes what the guest may use. The guest must have ejected the slots that it loses: a write to one of them ends
    /// the machine.
    pub async fn set_grant(&mut self, grant: Grant) -> Result<(), MachineError> {
        self.recorder.cancel_sample();
        self.vm.grant = None;
        size::set_grant(self.vm.library(), size::slots(&self.vm)?, grant).await
    }

    /// Limits the process to the time of `cpus` processors, or to `own_percent` if that is less. Returns false if this
    /// host cannot keep the guest from using more processors.
    pub fn limit_cpus(&self, cpus: u32, own_percent: Option<u32>) -> Result<bool, MachineError> {
        size::limit_cpus(&self.vm, cpus, own_percent)
    }
}

/// The screen, the keyboard and the pointer.
impl Machine {
    /// Returns a file with the screen's picture, for [`crate::screen::picture::Picture::read`]. A process that waits for
    /// a stream must not be asked: it would lose the files that it was lent for the load.
    pub async fn dump_screen(&self) -> Result<std::fs::File, MachineError> {
        screen::dump(&self.vm).await
    }

    /// Returns a connection to the screen's VNC server. Its data is untrusted, and what is sent to it must pass
    /// [`crate::screen::rfb::ViewerFilter`].
    pub async fn connect_viewer(&self) -> Result<UnixStream, MachineError> {
        screen::connect_viewer(&self.vm).await
    }

    /// Sends at most [`crate::screen::KEY_EVENTS_AT_ONCE`] events, unless the guest is busy. The guest must run.
    pub async fn send_input(&mut self, events: &[InputEvent]) -> Result<Delivery, MachineError> {
        self.input.send(&self.vm, events).await
    }

    /// Releases all keys and buttons, if the machine has a screen and its guest runs. Call this before a pause that a
    /// capture may follow: QEMU takes no input then, and a fork would repeat a key for ever.
    pub async fn release_input(&mut self) -> Result<(), MachineError> {
        if self.vm.record.hardware.has_screen() && self.vm.is_running().await? {
            self.input.release_all(&self.vm).await?;
        }
        Ok(())
    }
}

/// Disks, devices and networks.
impl Machine {
    /// Grows the disk if the machine has one that is smaller than `bytes`.
    pub async fn ensure_disk_size(&mut self, bytes: u64) -> Result<(), MachineError> {
        self.disk.ensure_size(&mut self.vm, bytes).await
    }

    /// Grows the disk to at least `bytes`. Notifies the guest even if the size is unchanged.
    pub async fn grow_disk(&mut self, bytes: u64) -> Result<(), MachineError> {
        self.disk.grow(&mut self.vm, bytes).await
    }

    /// Limits the rates of all disks together. Asks nothing of QEMU if the limits are unchanged.
    pub async fn limit_disks(&mut self, rates: DiskRates) -> Result<(), MachineError> {
        if self.vm.disk_rates.take() != Some(rates) {
            disk_rates::set(&self.vm, rates).await?;
        }
        self.vm.disk_rates = Some(rates);
        Ok(())
    }

    /// Requests a merge if the chain is too long, unless merging the same chain has failed. Returns quickly.
    pub fn request_merge(&mut self) {
        self.merger.request(&self.vm.record);
    }

    /// Returns whether a merge is running or waits for its turn.
    pub fn is_merging(&self) -> bool {
        !self.merger.is_idle()
    }

    /// Performs the next step of a merge: starts the job, or puts the merged layer into the chain. `name` is the name
    /// for a new layer, and must never have been used. After a failure the machine continues with the old chain.
    pub async fn continue_merge(&mut self, name: DiskLayerName) -> Result<(), MachineError> {
        self.merger.step(&mut self.vm, &mut self.disk, name).await
    }

    /// Puts files on the layer disk. A guest that has mounted layers needs them before it continues.
    pub async fn set_layer_disk(&mut self, files: &AppLayerDisk) -> Result<(), MachineError> {
        self.layer_files.set(&self.vm, files).await
    }

    /// Returns a file whose content the guest finds at the start of its layer disk, or `None` without that disk. The
    /// content is not part of snapshots.
    pub async fn open_window(&mut self) -> Result<Option<std::fs::File>, MachineError> {
        self.layer_files.open_window(&self.vm).await
    }

    /// Removes the disk with the settings for the first boot, if the machine has one. The guest must run.
    pub async fn detach_seed(&mut self) -> Result<(), MachineError> {
        seed::detach(&mut self.vm).await
    }

    /// Plugs in the devices of the host that are missing. Returns false if none was missing.
    pub async fn plug(&mut self, devices: &[Passed]) -> Result<bool, MachineError> {
        devices::plug(&mut self.vm, &mut self.capturer, devices).await
    }

    /// Returns the ids of the devices of the host that are plugged in.
    pub async fn plugged(&self) -> Result<BTreeSet<String>, MachineError> {
        devices::plugged(&self.vm).await
    }

    /// Unplugs all devices of the host. The guest must run.
    pub async fn unplug(&mut self) -> Result<(), MachineError> {
        devices::unplug(&mut self.vm).await
    }

    /// Whether the machine has a card on its group's network.
    pub fn has_group_card(&self) -> bool {
        self.vm.has_device(Device::GroupNetwork)
    }

    /// Takes the switch's end of the group network from the QEMU process. Each message is one frame. The data is
    /// untrusted, since a guest may control the process.
    pub async fn group_end(&self) -> Result<OwnedFd, MachineError> {
        network::switch_end(&self.vm).await
    }
}

//! The part of a capture during the pause: switches the disk to a new overlay, saves the device state, and reads the
//! remaining memory.

use std::{path::PathBuf, sync::Arc, time::Duration};

use os::failpoint;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{
    copier::{CopyRound, copy},
    errors::CaptureError,
    guest_memory::{GuestMemory, read_other_blocks},
    overlay,
    prepared::Prepared,
    together::{Stage, Ticket, wait_for_others},
};
use crate::{
    fork_server::NoCopy,
    machine::{
        chain::DiskChain,
        copy::{PendingServer, start_server},
        errors::MachineError,
        instance::Instance,
    },
    memory::Memory,
    names::DiskLayerName,
    port::PortBlock,
    qmp::{Event, SaveDevicesState, Stop},
    stream::Block,
};

/// Delay between `cont` and writing the snapshot. The guest has the processors to itself in this time, so that it can
/// answer its clients: without the delay its first response came up to 5 ms after `cont`, with it within 2 ms. The
/// processes of the forks also start in this time.
const WRITE_DELAY: Duration = Duration::from_millis(2);

/// How the pause of a capture ends.
pub(super) struct Pause {
    /// The guest stays paused until the other machines of this joint capture are captured.
    pub ticket: Option<Ticket>,
    /// Whether the guest continues afterwards.
    pub resumes: bool,
    /// Whether the process is copied, for a fork server.
    pub starts_server: bool,
}

/// The state of a machine at the instant of its capture.
pub(super) struct PausedState {
    /// Has the main memory.
    pub prepared: Prepared,
    /// Path of the device state. The next capture removes the file.
    pub devices: PathBuf,
    /// The other RAM blocks.
    pub firmware: Vec<(Block, Vec<u8>)>,
    /// Layers of the snapshot, newest first.
    pub layers: Vec<DiskLayerName>,
    /// Whether the guest wrote the first of `layers` until now.
    pub has_new_layer: bool,
    /// The fork server, if one was to be started.
    pub server: Option<Result<PendingServer, NoCopy>>,
}

/// Result of [`stop_and_read_memory`].
struct SavedMemory {
    prepared: Prepared,
    firmware: Vec<(Block, Vec<u8>)>,
    stopped_at: Instant,
}

/// Results of [`switch_disk_and_save_devices`].
struct SavedDevices {
    has_switched: Result<bool, CaptureError>,
    switched_at: Instant,
    saved_at: Result<Instant, MachineError>,
}

impl Pause {
    /// Stops the guest, saves its state, waits for the rest of its group, and lets it continue.
    pub async fn run(
        self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        guest: &GuestMemory,
        prepared: Prepared,
        port: Option<PortBlock>,
    ) -> Result<PausedState, CaptureError> {
        // The events of an earlier pause must not be taken for those of this one.
        vm.drain_events();
        let raised_priority = vm.raise_priority();

        let begun = Instant::now();
        let mut state = stop_and_save(vm, disk, guest, prepared).await;
        if let (Ok(state), true) = (&mut state, self.starts_server) {
            state.server = Some(start_server(vm, &state.prepared.stream).await);
        }
        drop(port);

        let before_others = Instant::now();
        let others = match &state {
            Ok(_) => wait_for_others(self.ticket.as_ref(), Stage::Captured).await,
            Err(_) => Ok(()),
        };
        // Drop the ticket before `cont`: if this capture failed, the other machines learn it at once.
        drop(self.ticket);
        failpoint::reached("capture.all-taken");

        // Continue the guest even after a failure.
        let before_cont = Instant::now();
        let resumed = if self.resumes {
            vm.cont().await
        } else {
            Ok(())
        };
        drop(raised_priority);
        failpoint::reached("capture.resumed");

        // Return the first error, since the others may be its consequences.
        let mut state = state?;
        others?;
        resumed?;

        let report = &mut state.prepared.report;
        report.others = before_cont - before_others;
        report.cont = before_cont.elapsed();
        report.agent_pause = begun.elapsed();
        if self.resumes {
            report.pause = pause_by_events(vm).await?;
            sleep(WRITE_DELAY).await;
        }
        Ok(state)
    }
}

/// Pauses the guest and captures its state. The guest is still paused when this returns, also after a failure.
async fn stop_and_save(
    vm: &mut Instance,
    disk: &mut DiskChain,
    guest: &GuestMemory,
    prepared: Prepared,
) -> Result<PausedState, CaptureError> {
    let begun = Instant::now();
    let must_switch = !vm.record.layers.is_empty() && !overlay::is_untouched(vm)?;

    let (notify_stopped, stopped) = oneshot::channel();
    let reading = stop_and_read_memory(vm, guest.opened()?, prepared, notify_stopped);
    let saving = async {
        // Commands that are certainly needed are sent together with `stop`: QEMU reads them while it executes `stop`.
        if !must_switch {
            // This also returns if `stop` failed. The following commands then fail as well.
            let _sent = stopped.await;
        }
        switch_disk_and_save_devices(vm, disk).await
    };
    // Complete all parts even if one fails: the guest must not continue while its memory is being read. `reading` is
    // first, so that `stop` is sent first.
    let (memory, devices) = tokio::join!(biased; reading, saving);

    // Update the record even if another step failed, since the disk uses the new overlay.
    if matches!(devices.has_switched, Ok(true)) {
        disk.note_switch(&mut vm.record);
    }
    let mut memory = memory?;
    let has_new_layer = devices.has_switched?;
    let saved_at = devices.saved_at?;

    let switched_at = devices.switched_at.max(memory.stopped_at);
    let report = &mut memory.prepared.report;
    report.stop = memory.stopped_at - begun;
    report.disk = switched_at - memory.stopped_at;
    report.devices = saved_at.saturating_duration_since(switched_at);

    Ok(PausedState {
        prepared: memory.prepared,
        devices: vm.engine.layout.root().join(vm.dir.device_state()),
        firmware: memory.firmware,
        layers: vm.record.frozen_layers().to_vec(),
        has_new_layer,
        server: None,
    })
}

async fn stop_and_read_memory(
    vm: &Instance,
    guest: Arc<Mutex<Memory>>,
    mut prepared: Prepared,
    notify_stopped: oneshot::Sender<()>,
) -> Result<SavedMemory, CaptureError> {
    let stopped = vm.qmp.run(Stop).await;
    let stopped_at = Instant::now();
    failpoint::reached("capture.stopped");
    // The send fails if the other commands did not wait for `stop`.
    let _unheard = notify_stopped.send(());
    stopped.map_err(MachineError::from)?;

    // Main memory does not change any more, so it is read while the disk and the devices are saved.
    let buffers = std::mem::take(&mut prepared.other_blocks);
    let main = copy(Arc::clone(&guest), prepared, CopyRound::Last);
    let firmware = read_other_blocks(guest, buffers);
    let (prepared, firmware) = tokio::join!(main, firmware);
    failpoint::reached("capture.memory-read");

    Ok(SavedMemory {
        prepared: prepared?,
        firmware: firmware?,
        stopped_at,
    })
}

async fn switch_disk_and_save_devices(vm: &Instance, disk: &DiskChain) -> SavedDevices {
    let switching = async {
        let has_switched = overlay::switch_if_written(vm, disk).await;
        failpoint::reached("capture.disk-moved");
        (has_switched, Instant::now())
    };

    // The command for the disk is sent first, the one for the devices immediately after it.
    let ((has_switched, switched_at), saved_at) = tokio::join!(biased; switching, save_devices(vm));
    SavedDevices {
        has_switched,
        switched_at,
        saved_at,
    }
}

/// Returns the time at which the state was saved.
async fn save_devices(vm: &Instance) -> Result<Instant, MachineError> {
    let save = SaveDevicesState {
        filename: vm.dir.device_state(),
        live: false,
    };
    vm.qmp.run(save).await?;
    failpoint::reached("capture.devices-saved");
    Ok(Instant::now())
}

/// Returns the duration of the pause according to QEMU's events.
async fn pause_by_events(vm: &mut Instance) -> Result<Duration, MachineError> {
    let deadline = Instant::now() + Duration::from_secs(5);
    let mut stopped = None;
    loop {
        match vm.event(deadline, "a capture").await? {
            Event::Stop { at } => stopped = Some(at),
            Event::Resume { at } => {
                return Ok(stopped
                    .and_then(|stopped| at.checked_sub(stopped))
                    .unwrap_or_default());
            }
            other => vm.note(&other),
        }
    }
}

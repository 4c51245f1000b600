//! The part of a capture during the pause: switches the disk to a new overlay, saves the device state, and reads the
//! remaining memory.

use std::{path::PathBuf, time::Duration};

use os::failpoint;
use tokio::{sync::oneshot, time::Instant};

use super::{
    CaptureError, Step, memory,
    prepared::Prepared,
    tasks::{blocking, lock},
};
use crate::{
    disk,
    machine::{Machine, MachineError},
    names::LayerName,
    qmp::{BlockdevSnapshot, Event, SaveDevicesState, Stop},
    stream::Block,
};

/// State that was captured during the pause.
pub(super) struct PausedState {
    /// Path of the device state. The next capture removes the file.
    pub(super) devices: PathBuf,
    pub(super) others: Vec<(Block, Vec<u8>)>,
    pub(super) layers: Vec<LayerName>,
    pub(super) layer_moved: bool,
}

/// Results of saving the disk and the devices.
struct Saved {
    moved_on: Result<bool, CaptureError>,
    disk_at: Instant,
    devices: Result<Instant, CaptureError>,
}

impl Machine {
    /// Pauses the guest and captures its state. The guest is still paused when this returns, also after a failure.
    pub(super) async fn take(
        &mut self,
        mut prepared: Prepared,
    ) -> Result<(Prepared, PausedState), CaptureError> {
        let begun = Instant::now();
        // Send the following commands together with `stop` if they are certainly needed: QEMU reads them while it
        // executes `stop`.
        let certain = !self.record.layers.is_empty() && !self.disk_is_untouched()?;
        let copying = self.copy(prepared, Step::Last)?;
        let memory_ref = self.memory_ref()?;
        let (tell_stopped, stopped) = oneshot::channel();
        let stopping = async {
            let result = self.qmp.run(Stop).await;
            let at = Instant::now();
            failpoint::reached("capture.stopped");
            // The send fails if the commands were sent without waiting for `stop`.
            let _unheard = tell_stopped.send(());
            result.map_err(MachineError::from)?;
            // Main memory does not change any more, so it is read while the disk and the devices are saved.
            let reading = blocking(move || {
                lock(&memory_ref)
                    .read_others()
                    .map_err(memory("read the guest's firmware"))
            });
            let (copied, others) = tokio::join!(copying, reading);
            failpoint::reached("capture.memory-read");
            Ok::<_, CaptureError>((copied?, others?, at))
        };
        let state = self.dir.device_state();
        let saving = async {
            if !certain {
                // This also returns if `stop` failed. The following commands then fail as well.
                let _sent = stopped.await;
            }
            self.save(&state).await
        };
        // Complete all parts even if one fails: the guest must not continue while its memory is being read. `stopping`
        // is first, so that `stop` is sent first.
        let (stopped, saved) = tokio::join!(biased; stopping, saving);
        let Saved {
            moved_on,
            disk_at,
            devices,
        } = saved;
        // Update the record even if a later step failed, since the disk uses the new overlay.
        let layers = match moved_on {
            Ok(true) => {
                let layers = self.record.layers.clone();
                self.record.layers = self.record.layers_with_next();
                self.record.next_layer = None;
                self.spare = None;
                Ok((layers, true))
            }
            Ok(false) => Ok((
                self.record.layers.get(1..).unwrap_or_default().to_vec(),
                false,
            )),
            Err(error) => Err(error),
        };
        let (copied, others, stopped_at) = stopped?;
        let (layers, layer_moved) = layers?;
        let devices_at = devices?;
        prepared = copied;
        prepared.report.stop = stopped_at - begun;
        prepared.report.disk = disk_at.saturating_duration_since(stopped_at);
        prepared.report.devices = devices_at.saturating_duration_since(disk_at.max(stopped_at));
        Ok((
            prepared,
            PausedState {
                devices: self.engine.layout.root().join(state),
                others,
                layers,
                layer_moved,
            },
        ))
    }

    /// Returns the duration of the pause according to QEMU's events.
    pub(super) async fn pause_by_events(&mut self) -> Result<Duration, MachineError> {
        let deadline = Instant::now() + Duration::from_secs(5);
        let mut stopped = None;
        loop {
            match self.event(deadline, "a capture").await? {
                Event::Stop { at } => stopped = Some(at),
                Event::Resume { at } => {
                    return Ok(stopped
                        .and_then(|stopped| at.checked_sub(stopped))
                        .unwrap_or_default());
                }
                other => self.note(&other),
            }
        }
    }

    /// Switches the disk to the spare overlay, unless nothing was written to the current one, and saves the device
    /// state.
    async fn save(&self, state: &str) -> Saved {
        let devices = async {
            self.qmp
                .run(SaveDevicesState {
                    filename: state.to_owned(),
                    live: false,
                })
                .await
                .map_err(MachineError::from)?;
            failpoint::reached("capture.devices-saved");
            Ok::<_, CaptureError>(Instant::now())
        };
        let disk = async {
            let moved_on = self.move_disk_on().await;
            failpoint::reached("capture.disk-moved");
            (moved_on, Instant::now())
        };
        // The command for the disk is sent first, the one for the devices immediately after it.
        let ((moved_on, disk_at), devices) = tokio::join!(biased; disk, devices);
        Saved {
            moved_on,
            disk_at,
            devices,
        }
    }

    /// Switches the disk to the spare overlay if the current one was written. Returns whether it did. Call this while
    /// the guest is paused, or once it is certain that it has written to the disk.
    async fn move_disk_on(&self) -> Result<bool, CaptureError> {
        let Some(top) = self.record.layers.first() else {
            return Ok(false);
        };
        if self.disk_is_untouched()? {
            return Ok(false);
        }
        let Some(next) = &self.spare else {
            return Err(MachineError::NotReady("no overlay was prepared").into());
        };
        let snapshot = BlockdevSnapshot {
            node: disk::layer_node(top).node,
            overlay: disk::layer_node(next).node,
        };
        let switched = self.qmp.run(snapshot).await;
        switched.map_err(MachineError::from)?;
        Ok(true)
    }
}

//! Makes the files of a starter: boots a guest until it waits for its disk, and captures it.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{PermissionsExt as _, fchown},
    sync::Arc,
    time::Duration,
};

use os::failpoint;
use ulid::Ulid;

use super::{
    Engine, Launch, Machine,
    capture::{AfterCapture, CaptureError, CaptureRequest, Mode, large_holes},
    errors::{MachineError, in_thread},
};
use crate::{
    bases::{Bases, Saving},
    checksum::{self, Checksum, Sparse},
    names::{BaseName, DiskLayerName, StreamName},
    sparse, starter_base,
    stream::map_trailer,
};

/// Why a starter was not captured.
#[derive(Debug, thiserror::Error)]
pub enum StarterError {
    #[error("its guest ended before it waited for a disk")]
    Ended,
    #[error("its guest did not wait for a disk in time")]
    TimedOut,
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
}

/// A starter whose base still has the name of its stream.
#[derive(Debug)]
pub struct CapturedStarter {
    stream: StreamName,
    /// The id that the base will have.
    pub base: u128,
}

impl CapturedStarter {
    /// Boots a guest, and captures it once it has printed its ready line. Gives up after `boot_timeout`, or when
    /// `abandoned` ends. The process never becomes a VM, so an agent that restarts kills it.
    pub async fn make(
        engine: &Arc<Engine>,
        launch: Launch,
        stream: StreamName,
        boot_timeout: Duration,
        abandoned: impl Future<Output = ()>,
    ) -> Result<Self, StarterError> {
        let mut machine = Machine::launch(engine, launch).await?;
        let captured = boot_and_capture(&mut machine, &stream, boot_timeout, abandoned).await;
        machine.kill().await?;
        captured?;
        failpoint::reached("starter.captured");

        let bases = engine.bases.clone();
        let name = BaseName(stream.0.clone());
        let checksum = in_thread("cannot write its memory", move || save(&bases, &name)).await?;
        Ok(Self {
            stream,
            base: starter_base::new_id(checksum),
        })
    }

    /// Gives the base its name, and takes both files from the group of the process. Returns the stream's checksum.
    pub fn install(self, bases: &Bases) -> io::Result<Checksum> {
        let layout = bases.layout();
        let name = BaseName(Ulid(self.base).to_string());
        fs::rename(
            layout.base(&BaseName(self.stream.0.clone())),
            layout.base(&name),
        )?;
        failpoint::write("starter.base-named")?;

        let base = bases.read(&name)?;
        let map = bases
            .map_of(&self.stream)?
            .filter(|map| map.files().len() == 1);
        let mut map = map
            .ok_or(io::ErrorKind::InvalidData)?
            .renamed(|_| name.clone());
        // The memory that the guest has filled with zeros has become holes only now.
        map.zero(&large_holes(sparse::holes(&base, 0..map.pages())?));

        // Only the last map of a stream counts.
        let mut stream = File::options()
            .read(true)
            .append(true)
            .open(layout.stream(&self.stream))?;
        stream.write_all(&map_trailer(&map))?;

        for file in [&base, &stream] {
            file.set_permissions(Permissions::from_mode(0o600))?;
            fchown(file, None, Some(rustix::process::getegid().as_raw()))?;
        }
        checksum::of_open_file(&stream)
    }
}

async fn boot_and_capture(
    machine: &mut Machine,
    stream: &StreamName,
    boot_timeout: Duration,
    abandoned: impl Future<Output = ()>,
) -> Result<(), StarterError> {
    machine.vm.cont().await?;
    failpoint::reached("starter.booting");

    let mut ready = machine.ready();
    tokio::select! {
        printed = ready.wait_for(|is_ready| *is_ready) => printed.map(drop).map_err(|_| StarterError::Ended)?,
        () = machine.timer(boot_timeout).expired() => return Err(StarterError::TimedOut),
        () = abandoned => return Err(StarterError::TimedOut),
    }

    // With a paused guest, all memory gets into the base.
    machine.pause().await?;
    let request = CaptureRequest {
        served_for: None,
        stream: stream.clone(),
        layer: DiskLayerName(stream.0.clone()),
        disk_bytes: 0,
        mode: Mode::Auto,
        after_capture: AfterCapture::StayPaused,
        ticket: None,
        cancel: Default::default(),
    };
    machine.capture(request, false).await?;
    Ok(())
}

/// Copies a base to disk if it is in shared memory, and returns its checksum.
fn save(bases: &Bases, name: &BaseName) -> io::Result<Checksum> {
    if bases.is_in_memory(name) {
        let mut saving = Saving::begin(bases, name)?;
        while !saving.step()? {}
    }

    let mut sum = Sparse::begin(File::open(bases.layout().base(name))?)?;
    loop {
        if let Some(checksum) = sum.step()? {
            return Ok(checksum);
        }
    }
}

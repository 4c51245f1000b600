//! Runs a kernel of our own on a VM's disk, before the VM boots. So the host changes a guest's files without mounting
//! them.

use std::{
    fs::File,
    io::{self, Write as _},
    path::{self, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use os::files::remove_if_there;

use super::{
    Engine, Launch, Machine,
    errors::{MachineError, in_thread, system},
};
use crate::{
    console::ReadyLine,
    hardware::{Device, Hardware},
    spec::Start,
};

/// Limit for the whole run. It takes ten seconds in emulation.
const TIMEOUT: Duration = Duration::from_secs(120);
const MEMORY_BYTES: u64 = 256 << 20;

/// A system that does one job and then switches its machine off.
#[derive(Debug, Clone)]
pub struct Rescue {
    /// The kernel's file.
    pub kernel: PathBuf,
    /// The initrd's file.
    pub initrd: PathBuf,
    /// A further archive for the initrd, with the job.
    pub archive: Vec<u8>,
    /// The kernel's command line.
    pub cmdline: String,
    /// What the system prints once it has done its job.
    pub done_line: String,
}

/// How the run of a [`Rescue`] has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RescueOutcome {
    /// The system has printed its `done_line`.
    Done,
    /// The system has ended without that line.
    NotDone,
    /// The system took too long, and was ended.
    TimedOut,
}

impl Rescue {
    /// Runs the system with the disk and the console of `launch`, and no other device. Creates the disk's first layer
    /// if it is new. The process never becomes the VM, so an agent that restarts kills it.
    pub async fn run(
        self,
        engine: &Arc<Engine>,
        launch: &Launch,
    ) -> Result<RescueOutcome, MachineError> {
        let dir = engine.layout.vm(&launch.vm);
        dir.create(launch.user)
            .map_err(system("cannot create the VM's directory"))?;

        let kernel = path::absolute(&self.kernel).map_err(system("cannot find the tiny image"))?;
        let initrd = dir.initrd_for_qemu();
        let copy = engine.layout.root().join(&initrd);
        let to = copy.clone();
        in_thread("cannot copy the initrd of the tiny image", move || {
            copy_and_append(&self.initrd, &self.archive, &to)
        })
        .await?;

        // A microvm needs its timers to boot.
        let mut devices = launch.hardware.devices.clone();
        devices.retain(|device| {
            [Device::Disk, Device::IsaPanic, Device::Pit, Device::Rtc].contains(device)
        });
        let launch = Launch {
            start: Start::Boot {
                kernel: kernel.display().to_string(),
                initrd: Some(initrd),
                cmdline: self.cmdline,
            },
            hardware: Hardware {
                cpus: 1,
                memory_bytes: MEMORY_BYTES,
                devices,
                ..launch.hardware.clone()
            },
            seed: None,
            ready_line: ReadyLine::Text(self.done_line),
            ..launch.clone()
        };

        let launched = Machine::launch(engine, launch).await;
        let removed = remove_if_there(&copy);
        let mut machine = launched?;

        let job = async {
            removed.map_err(system("cannot remove the copy of an initrd"))?;
            machine.vm.cont().await?;
            let timer = machine.timer(TIMEOUT);
            timer.limit(machine.ended()).await.transpose()
        };
        let ended = job.await;
        if !matches!(ended, Ok(Some(_))) {
            machine.kill().await?;
        }
        machine.drain_console().await;

        Ok(match ended? {
            None => RescueOutcome::TimedOut,
            Some(_) if *machine.ready().borrow() => RescueOutcome::Done,
            Some(_) => RescueOutcome::NotDone,
        })
    }
}

fn copy_and_append(from: &Path, more: &[u8], to: &Path) -> io::Result<()> {
    let mut copy = File::create(to)?;
    io::copy(&mut File::open(from)?, &mut copy)?;
    copy.write_all(more)?;
    // Otherwise `initrd::prepare` would make its own copy, at this path.
    copy.set_len(copy.metadata()?.len().next_multiple_of(os::PAGE as u64))
}

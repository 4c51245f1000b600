//! The agent of a [starter](fp_guest::starter). It runs on an empty root in memory, as do `fpguest init` and the
//! container's process 1. The host's first greeting makes it the agent of a VM, whose disk then becomes their root.
//!
//! No program is executed after that greeting. Under emulation, each VM would have to translate its code.

use std::{
    fs::{self, File},
    io::{self, Seek as _, SeekFrom, Write as _},
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use fp_guest::starter::{EMPTY_DISK_BYTES, WAITING_LINE};
use rustix::{
    fs::{Mode, OFlags, open},
    mount::{MountFlags, UnmountFlags, mount, mount_move, unmount},
    process::{Pid, Signal, chdir, fchdir, kill_process, pivot_root},
    system::{RebootCommand, reboot},
};

use super::kernel;

/// The initrd creates this file in a starter. It exists until the disk is mounted.
const NO_DISK: &str = "/dev/.forkypig/no-disk";
const DISK: &str = "/dev/vda";
/// Where the disk is mounted before it becomes the root.
const NEW_ROOT: &str = "/disk";
/// Where the container's `/proc` waits while the one below it moves, relative to the old root.
const PARKED_PROC: &str = "parked";
/// Time limit for the kernel to notice the size of the VM's disk.
const SIZE_TIMEOUT: Duration = Duration::from_secs(30);
const SIZE_PAUSE: Duration = Duration::from_millis(2);

/// Returns whether this guest is a starter, and has not become a VM yet.
pub fn is_waiting() -> bool {
    Path::new(NO_DISK).exists()
}

/// The files that a starter has opened for its VMs.
#[derive(Debug)]
pub(super) struct Starter {
    console: File,
    random: File,
    old_root: File,
}

impl Starter {
    /// Does all that needs no disk, and tells the host to capture the guest.
    pub fn prepare() -> io::Result<Self> {
        fs::create_dir_all(NEW_ROOT)?;
        fs::create_dir_all(Path::new("/").join(PARKED_PROC))?;

        let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::CLOEXEC;
        let starter = Self {
            console: open("/dev/console", flags, Mode::empty())?.into(),
            random: File::options().write(true).open("/dev/urandom")?,
            old_root: File::open("/")?,
        };

        Command::new("/dev/.forkypig/starter").status()?;
        starter.print(WAITING_LINE)?;
        Ok(starter)
    }

    /// Gives the kernel the VM's own random numbers, and makes the VM's disk the root of all processes.
    pub fn enter_disk(&self, entropy: &[u8]) -> io::Result<()> {
        kernel::add_entropy(&self.random, entropy)?;

        // Closing the disk before it is mounted would cost the work of its last user.
        let _disk = wait_for_disk()?;
        mount(DISK, NEW_ROOT, "ext4", MountFlags::NOATIME, c"discard")?;

        self.switch_root()?;
        fs::remove_file(NO_DISK)
    }

    fn switch_root(&self) -> io::Result<()> {
        // After this, absolute paths are on the disk, and relative ones in the old root. See pivot_root(2).
        pivot_root(NEW_ROOT, NEW_ROOT)?;
        fchdir(&self.old_root)?;

        fs::create_dir_all("/run/forkypig")?;
        for (from, to) in [
            ("dev", "/dev"),
            ("sys", "/sys"),
            ("run/forkypig", "/run/forkypig"),
            ("proc", PARKED_PROC),
            ("proc", "/proc"),
            (PARKED_PROC, "/proc"),
        ] {
            mount_move(from, to)?;
        }

        unmount(".", UnmountFlags::DETACH)?;
        Ok(chdir("/")?)
    }

    /// Does what the script `rc` does in a boot. The VM must have its identity.
    pub fn start_entrypoint(&self) -> io::Result<()> {
        // Only a template has kernel settings, for which the script is needed.
        if Path::new("/.e2b").exists() {
            let mut script = tokio::process::Command::new("/dev/.forkypig/rc");
            script
                .stdin(Stdio::null())
                .stdout(self.console.try_clone()?)
                .stderr(self.console.try_clone()?);
            let mut script = script.spawn()?;
            tokio::spawn(async move { script.wait().await });
            return Ok(());
        }

        self.print("forkypig-guest ready")?;
        Ok(kill_process(Pid::INIT, Signal::WINCH)?)
    }

    /// Switches the machine off. The host then boots the VM without a starter.
    pub fn give_up(&self, error: &io::Error) -> io::Result<()> {
        self.print(&format!("cannot start from the image's disk: {error}"))?;
        Ok(reboot(RebootCommand::PowerOff)?)
    }

    fn print(&self, line: &str) -> io::Result<()> {
        (&self.console).write_all(format!("{line}\n").as_bytes())
    }
}

/// Opens the disk, and waits until the kernel has handled the interrupt that announces its size.
fn wait_for_disk() -> io::Result<File> {
    let mut disk = File::open(DISK)?;
    let begun = Instant::now();
    while disk.seek(SeekFrom::End(0))? == EMPTY_DISK_BYTES {
        if begun.elapsed() > SIZE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        sleep(SIZE_PAUSE);
    }
    Ok(disk)
}

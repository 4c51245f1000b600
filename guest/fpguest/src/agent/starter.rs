//! The agent of a [starter](fp_guest::starter). It runs on an empty root in memory, as do `fpguest init` and the
//! container's process 1. The host's first greeting makes it the agent of a VM, whose disk then becomes their root.
//!
//! No program is executed after that greeting. Under emulation, each VM would have to translate its code.

use std::{
    ffi::CStr,
    fs::{self, File},
    io::{self, Seek as _, SeekFrom, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use fp_guest::{
    channel::message::Failed,
    starter::{EMPTY_DISK_BYTES, WAITING_LINE},
};
use rustix::{
    fs::{Mode, OFlags, open},
    mount::{MountFlags, UnmountFlags, mount, mount_move, unmount},
    process::{Pid, Signal, chdir, fchdir, kill_process, pivot_root},
    system::{RebootCommand, reboot},
};

use super::{grow, kernel};

/// The initrd creates this file in a starter. It exists until the disk is mounted.
const NO_DISK: &str = "/dev/.forkypig/no-disk";
const DISK: &str = "/dev/vda";
/// With `discard`, the space of deleted files returns to the host. Prefetched bitmaps would be in every snapshot.
const MOUNT_OPTIONS: &CStr = c"discard,no_prefetch_block_bitmaps";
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

    /// Gives the kernel the VM's own random numbers, and makes the VM's disk the root of all processes. Returns the
    /// failed step if the file system cannot grow to the size of the disk.
    pub fn enter_disk(&self, entropy: &[u8]) -> io::Result<Option<Failed>> {
        kernel::add_entropy(&self.random, entropy)?;

        let disk = File::open(DISK)?;
        let disk_bytes = wait_for_size(&disk)?;
        mount(DISK, NEW_ROOT, "ext4", MountFlags::NOATIME, MOUNT_OPTIONS)?;
        self.switch_root()?;
        fs::remove_file(NO_DISK)?;

        // The general way to find that nothing has to grow takes a tenth of the start.
        if file_system_bytes(&disk)? == Some(disk_bytes) {
            return Ok(None);
        }
        Ok(grow::at_boot())
    }

    fn switch_root(&self) -> io::Result<()> {
        // After this, absolute paths are on the disk, and relative ones in the old root. See pivot_root(2).
        pivot_root(NEW_ROOT, NEW_ROOT)?;
        fchdir(&self.old_root)?;

        for (from, to) in [
            ("dev", "/dev"),
            ("sys", "/sys"),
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

/// Returns the size of the disk, once the kernel has handled the interrupt that announces it.
fn wait_for_size(mut disk: &File) -> io::Result<u64> {
    let begun = Instant::now();
    while begun.elapsed() < SIZE_TIMEOUT {
        match disk.seek(SeekFrom::End(0))? {
            EMPTY_DISK_BYTES => sleep(SIZE_PAUSE),
            bytes => return Ok(bytes),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Reads the size of an ext4 file system from `s_blocks_count_lo` and `s_log_block_size` in its superblock.
fn file_system_bytes(disk: &File) -> io::Result<Option<u64>> {
    let mut fields = [[0; 4]; 7];
    disk.read_exact_at(fields.as_flattened_mut(), 1024)?;

    let [_, blocks, .., log_block_kib] = fields.map(u32::from_le_bytes);
    Ok((u64::from(blocks) << 10).checked_shl(log_block_kib))
}

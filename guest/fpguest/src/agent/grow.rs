//! Grows the root partition and file system to the end of their disk: at boot, and when the host has
//! resized the disk.

mod partition;

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use fp_guest::channel::{
    link::Stream,
    message::{Answer, Failed, Grow},
};
use rustix::fs::{StatVfsMountFlags, major, minor, statvfs};
use tokio::task::spawn_blocking;

use self::partition::{SECTOR, number, unsupported};
use super::kernel::{resize_btrfs, resize_ext4, resize_xfs};

/// Time limit for the kernel to notice the new size of a disk.
const SIZE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two checks of a disk's size.
const SIZE_PAUSE: Duration = Duration::from_millis(20);

/// Travels with the guest's memory, so it shows whether a snapshot was taken before the guest learned of a larger disk.
static KNOWN_DISK_BYTES: AtomicU64 = AtomicU64::new(0);

pub fn known_disk_bytes() -> u64 {
    KNOWN_DISK_BYTES.load(Relaxed)
}

/// Grows the root file system when the agent starts. Returns the failed step, if any. A layout that
/// cannot grow is no failure here, because the disk may have the size of its image.
pub fn at_boot() -> Option<Failed> {
    let error = root(0)
        .err()
        .filter(|error| error.kind() != io::ErrorKind::Unsupported)?;
    eprintln!("fpguest agent: cannot grow the root file system to the size of its disk: {error}");
    Some(Failed {
        step: "grow".to_owned(),
        reason: error.to_string(),
    })
}

/// Handles the host's request to grow the root file system.
pub async fn answer(stream: Stream, grow: Grow) {
    let grown = spawn_blocking(move || root(grow.disk_bytes)).await;
    let error = grown.map_err(io::Error::other).flatten().err();
    let error = error.map(|error| error.to_string()).unwrap_or_default();
    if stream.tell(&Answer { error }).await.is_ok() {
        stream.close();
    }
}

/// Returns whether growing is turned off: on the kernel command line, or by cloud-init's file.
fn is_off() -> bool {
    let line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    line.split_whitespace().any(|word| word == "fp.grow=off")
        || Path::new("/etc/growroot-disabled").exists()
}

/// Waits until the disk has at least `disk_bytes`, then grows the root partition and file system.
fn root(disk_bytes: u64) -> io::Result<()> {
    // A repeated request may arrive while the first one is changing the partition table.
    static GROWING: Mutex<()> = Mutex::new(());
    let _one_at_a_time = GROWING.lock().unwrap_or_else(PoisonError::into_inner);
    if is_off() {
        return Ok(());
    }

    let mounts = fs::read("/proc/self/mounts")?;
    let mounts = String::from_utf8_lossy(&mounts);
    let (source, kind) = root_mount(&mounts).ok_or_else(|| unsupported("/ is no mount point"))?;
    let resize: fn(&fs::File, u64) -> io::Result<()> = match kind {
        "ext2" | "ext3" | "ext4" => resize_ext4,
        "xfs" => resize_xfs,
        "btrfs" => |root, _| resize_btrfs(root),
        _ => {
            return Err(unsupported(&format!(
                "it is {kind}, not ext4, XFS or btrfs"
            )));
        }
    };
    let mounted = statvfs("/")?;
    if mounted.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(unsupported("it is mounted read-only"));
    }

    // Files on btrfs have the number of no real device. The source may be a missing `/dev/root`.
    let device = block_device(fs::metadata("/")?.dev())
        .or_else(|_| block_device(fs::metadata(source)?.rdev()))
        .map_err(|_| unsupported("its disk is not listed in /sys"))?;
    if disk_bytes > 0 && device.join("dm").exists() {
        return Err(unsupported("it is on LVM or an encrypted volume"));
    }

    let partitioned = device
        .parent()
        .filter(|_| device.join("partition").exists());
    let disk = partitioned.unwrap_or(&device);
    wait_for_size(disk, disk_bytes)?;
    if !device.join("dm").exists() {
        KNOWN_DISK_BYTES.store(number(disk, "size")? * SECTOR, Relaxed);
    }
    if partitioned.is_some() {
        partition::grow(disk, &device)?;
    }

    let blocks = number(&device, "size")? * SECTOR / mounted.f_bsize.max(SECTOR);
    // This call does nothing if the file system already has this size.
    resize(&fs::File::open("/")?, blocks)
}

/// Returns the source and the type of the topmost mount at `/`.
fn root_mount(mounts: &str) -> Option<(&str, &str)> {
    mounts.lines().rev().find_map(|line| {
        let mut fields = line.split(' ');
        let source = fields.next()?;
        let target = fields.next()?;
        let kind = fields.next()?;
        (target == "/").then_some((source, kind))
    })
}

/// Returns the folder of a block device in `/sys`.
fn block_device(id: u64) -> io::Result<PathBuf> {
    fs::canonicalize(format!("/sys/dev/block/{}:{}", major(id), minor(id)))
}

fn wait_for_size(disk: &Path, bytes: u64) -> io::Result<()> {
    let deadline = Instant::now() + SIZE_TIMEOUT;
    while number(disk, "size")? * SECTOR < bytes {
        if Instant::now() > deadline {
            return Err(io::Error::other(
                "the guest's kernel has not noticed the new size: restart the VM",
            ));
        }
        sleep(SIZE_PAUSE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::root_mount;

    #[test]
    fn the_last_mount_at_the_root_counts() {
        let mounts =
            "rootfs / rootfs rw 0 0\n/dev/vda3 / btrfs rw 0 0\n/dev/vda2 /boot ext4 rw 0 0\n";
        assert_eq!(root_mount(mounts), Some(("/dev/vda3", "btrfs")));
        assert_eq!(root_mount("proc /proc proc rw 0 0\n"), None);
    }
}

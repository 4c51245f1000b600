//! The guest's disk for layers. Each slot that is in use is a partition, which exists only in the kernel.

use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use fp_guest::layers::{SLOT_BYTES, find_disk};

/// The request `BLKPG` of linux/blkpg.h, and its operations.
const BLKPG: u32 = 0x1269;
const ADD: i32 = 1;
const DELETE: i32 = 2;

/// `struct blkpg_partition`
#[repr(C)]
struct Partition {
    start: u64,
    length: u64,
    number: u32,
    unused_names: [u8; 128],
}

/// `struct blkpg_ioctl_arg`
#[repr(C)]
struct Change<'a> {
    operation: i32,
    flags: i32,
    length: i32,
    partition: &'a Partition,
}

/// The open disk.
#[derive(Debug)]
pub struct AppLayerDisk {
    name: String,
    disk: File,
}

impl AppLayerDisk {
    /// Returns `None` if the VM has no such disk.
    pub fn find() -> io::Result<Option<Self>> {
        let Some(name) = find_disk()? else {
            return Ok(None);
        };
        let disk = File::open(Path::new("/dev").join(&name))?;
        Ok(Some(Self { name, disk }))
    }

    /// Returns the block device of a slot.
    pub fn open(&self, slot: u32) -> io::Result<PathBuf> {
        match self.change(ADD, slot) {
            // "Busy" means that the partition exists.
            Err(error) if error.kind() != io::ErrorKind::ResourceBusy => Err(error),
            _ => Ok(format!("/dev/{}{slot}", self.name).into()),
        }
    }

    /// Deletes all partitions that nothing uses, and with them their cached data. Returns the slots of the others.
    pub fn close_unused(&self) -> io::Result<Vec<u32>> {
        let mut slots = Vec::new();
        for entry in fs::read_dir(Path::new("/sys/block").join(&self.name))? {
            let name = entry?.file_name().display().to_string();
            slots.extend(
                name.strip_prefix(&self.name)
                    .and_then(|number| number.parse::<u32>().ok()),
            );
        }
        slots.retain(|slot| self.change(DELETE, *slot).is_err());
        Ok(slots)
    }

    fn change(&self, operation: i32, slot: u32) -> io::Result<()> {
        let partition = &Partition {
            start: u64::from(slot).saturating_mul(SLOT_BYTES),
            length: SLOT_BYTES,
            number: slot,
            unused_names: [0; 128],
        };
        let change = Change {
            operation,
            flags: 0,
            length: size_of::<Partition>() as i32,
            partition,
        };
        // SAFETY: BLKPG only reads these two structures, which have the kernel's layout.
        match unsafe { libc::ioctl(self.disk.as_raw_fd(), BLKPG as _, &raw const change) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

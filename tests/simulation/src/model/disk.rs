//! The disk of a host: a tmpfs with real files. It can fill up, and it loses the content of unsynced files when the power
//! fails.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use rustix::mount::{MountFlags, mount_remount};

use crate::runtime::{chance, isolation, sys, trace::event};

/// The size of a disk that is not full.
const BYTES: u64 = 1 << 40;

/// The folders with the files of snapshots and disks.
pub const FILE_FOLDERS: [&str; 3] = ["bases", "layers", "streams"];

pub struct Disk {
    root: PathBuf,
}

impl Disk {
    pub fn mount(name: &str) -> io::Result<Self> {
        let root = Path::new(isolation::ROOT).join(name);
        isolation::mount_tmpfs(&root, BYTES, MountFlags::empty())?;
        Ok(Self { root })
    }

    /// The data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The names in a folder of the data directory, in order.
    pub fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.root.join(folder))? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    /// Leaves only `free` bytes.
    pub fn fill(&self, free: u64) -> io::Result<()> {
        let space = qemu::host::disk_space(&self.root)?;
        self.resize(space.total - space.free + free)
    }

    pub fn make_room(&self) -> io::Result<()> {
        self.resize(BYTES)
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let options = format!("size={bytes}");
        Ok(mount_remount(&self.root, MountFlags::empty(), options)?)
    }

    /// Each file that was never synced stays whole, becomes empty, or keeps only its length.
    pub fn lose_power(&self) -> io::Result<()> {
        for folder in FILE_FOLDERS {
            for name in self.list(folder)? {
                let path = self.root.join(folder).join(name);
                let about = path.metadata()?;
                if sys::was_synced(&about) || chance::one_in(3) {
                    continue;
                }

                event!("{} loses its content", path.display());
                let file = File::options().write(true).truncate(true).open(path)?;
                if chance::one_in(2) {
                    file.set_len(about.len())?;
                }
            }
        }
        Ok(())
    }
}

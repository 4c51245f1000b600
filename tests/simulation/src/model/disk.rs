//! The disk of a host: a tmpfs with real files. It can fill up, and it loses unsynced writes and renames when the power
//! fails.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::mount::{MountFlags, mount_remount};

use crate::runtime::{
    chance,
    durability::{self, Rename},
    isolation,
    trace::event,
};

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

    pub fn lose_power(&self) -> io::Result<()> {
        self.make_room()?;

        let renames = durability::take_renames(self.root.metadata()?.dev());
        let lost = chance::number(0..=renames.len() as u64) as usize;
        renames.iter().rev().take(lost).try_for_each(undo)?;

        self.lose_writes_in("")
    }

    fn lose_writes_in(&self, folder: &str) -> io::Result<()> {
        for name in self.list(folder)? {
            let path = self.root.join(folder).join(&name);
            if path.is_file() {
                lose_writes(&path)?;
            } else if path.is_dir() && name != durability::RECORDS {
                self.lose_writes_in(&format!("{folder}{name}/"))?;
            }
        }
        Ok(())
    }
}

fn undo(rename: &Rename) -> io::Result<()> {
    // Either directory may have been deleted since.
    if rustix::fs::rename(&rename.to, &rename.from).is_err() {
        return Ok(());
    }

    event!("the rename to {} is lost", rename.to.display());
    if let Some(content) = &rename.replaced {
        fs::write(&rename.to, content)?;
        File::open(&rename.to)?.sync_all()?;
    }
    Ok(())
}

/// A file stays whole, or returns to its last sync. It may keep its length nevertheless.
fn lose_writes(path: &Path) -> io::Result<()> {
    let about = path.metadata()?;
    let mut synced = durability::synced_content(&about).unwrap_or_default();

    if synced != fs::read(path)? && !chance::one_in(3) {
        event!("{} loses its unsynced writes", path.display());
        if chance::one_in(2) {
            synced.resize(about.len() as usize, 0);
        }
        fs::write(path, synced)?;
    }
    File::open(path)?.sync_all()
}

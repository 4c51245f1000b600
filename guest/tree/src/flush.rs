//! Gets files to the disk without waiting for it once for each of many.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::MetadataExt as _};

use crate::root::sync;

/// Up to this many files are synced one by one. A sync of the file system also waits for the writes of other programs.
const FEW: usize = 8;

pub enum Flush {
    EachFile,
    /// Has one file of each file system.
    FileSystems(BTreeMap<u64, File>),
}

impl Flush {
    /// For at most `count` files.
    pub fn of(count: usize) -> Self {
        if count > FEW && cfg!(target_os = "linux") {
            return Self::FileSystems(BTreeMap::new());
        }
        Self::EachFile
    }

    pub fn add(&mut self, file: File) -> io::Result<()> {
        let Self::FileSystems(all) = self else {
            return sync(&file);
        };
        // The kernel reports the errors since the file was opened, so the first one stays.
        all.entry(file.metadata()?.dev()).or_insert(file);
        Ok(())
    }

    /// Returns when all files are on the disk.
    pub fn finish(self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Self::FileSystems(all) = self {
            all.values().try_for_each(rustix::fs::syncfs)?;
        }
        Ok(())
    }
}

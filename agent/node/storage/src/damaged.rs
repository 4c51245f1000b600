//! Remembers the damaged files of images. A process that was started in advance keeps such a file open when it is
//! replaced, and must not become a VM.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path};

use os::privileges::Privilege;
use parking_lot::Mutex;

/// The device and the inode of each file.
#[derive(Debug, Default)]
pub struct DamagedFiles(Mutex<BTreeSet<(u64, u64)>>);

impl DamagedFiles {
    pub fn note(&self, path: &Path) {
        if let Ok(file) = path.metadata() {
            self.0.lock().insert((file.dev(), file.ino()));
        }
    }

    /// True if a process has a damaged file open that was removed or replaced, or may have one.
    pub fn is_open_in(&self, pid: u32) -> bool {
        let damaged = self.0.lock().clone();
        if damaged.is_empty() {
            return false;
        }
        if !Privilege::SysPtrace.is_held() {
            return true;
        }

        // A file with a name may be a new one that has got the inode.
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
            .into_iter()
            .flatten()
            .flatten();
        descriptors
            .flat_map(|descriptor| descriptor.path().metadata())
            .any(|file| file.nlink() == 0 && damaged.contains(&(file.dev(), file.ino())))
    }
}

//! The cluster's store: a shared folder, which can disappear as an unmounted one does.

use std::{io, path::Path};

use domain::ClusterId;
use rustix::mount::{MountFlags, UnmountFlags, unmount};

use crate::runtime::isolation;

pub const FOLDER: &str = "/mnt/store";

pub struct Store {
    is_hidden: bool,
}

impl Store {
    pub fn mount() -> io::Result<Self> {
        isolation::mount_tmpfs(Path::new(FOLDER), 1 << 40, MountFlags::empty())?;
        Ok(Self { is_hidden: false })
    }

    /// Makes all objects look absent, and all writes fail.
    pub fn hide(&mut self) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_hidden, true) {
            isolation::mount_tmpfs(Path::new(FOLDER), 1 << 20, MountFlags::RDONLY)?;
        }
        Ok(())
    }

    /// Deletes the files of all images and snapshots, as a bucket's lifecycle rule does.
    pub fn lose_uploads(&self, cluster: ClusterId) -> io::Result<()> {
        std::fs::remove_dir_all(format!("{FOLDER}/{cluster}/files"))
    }

    pub fn show(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_hidden) {
            unmount(FOLDER, UnmountFlags::DETACH)?;
        }
        Ok(())
    }
}

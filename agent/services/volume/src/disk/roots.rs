//! What a server takes from the host before it is confined.

use std::{
    fs::{self, File},
    io,
};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use crate::control::{Backing, Settings};

pub struct Roots {
    /// The volume's own folder.
    pub own: File,
    pub host_folder: Option<File>,
    /// True if other servers use the same folder.
    pub is_shared: bool,
    /// Changes when the host starts.
    pub boot_id: String,
}

impl Roots {
    pub fn open(settings: &Settings) -> io::Result<Self> {
        let host_folder = match &settings.backing {
            Backing::HostFolder(path) => {
                // A guest may have a folder above this one as a volume, and put a link in its place.
                let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
                Some(openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
            }
            Backing::Local | Backing::Shared => None,
        };
        Ok(Self {
            own: File::open(&settings.folder)?,
            host_folder,
            is_shared: settings.backing == Backing::Shared,
            boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id")?
                .trim()
                .to_owned(),
        })
    }
}

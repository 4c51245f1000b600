//! Finds the programs that work in a folder. They keep that folder when a mount covers it, or is taken away.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use fp_guest::processes::{self, Process};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// Most programs that a warning names.
const MAX_NAMED: usize = 4;

/// A folder, and the file system that it shows at one time.
pub struct Folder {
    path: PathBuf,
    device: (u32, u32),
}

impl Folder {
    /// `path` must contain no link.
    pub fn at(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            device: device_of(path)?,
        })
    }

    /// True if a volume's file system is still mounted anywhere. Once it is not, another one can get its number.
    pub fn is_mounted_volume(&self) -> bool {
        let device = format!("{}:{}", self.device.0, self.device.1);
        let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
        String::from_utf8_lossy(&mounts).lines().any(|line| {
            line.split(' ').nth(2) == Some(&device) && line.contains(" - fuse.forkypig ")
        })
    }

    /// Returns the path at which a volume's file system is visible: `named`, or else the one at which it was mounted.
    pub fn visible_at<'a>(&'a self, named: &'a Path) -> Option<&'a Path> {
        let mut paths = [named, &self.path].into_iter();
        paths
            .find(|path| device_of(path).is_ok_and(|device| device == self.device))
            .filter(|_| self.is_mounted_volume())
    }

    /// Names the programs whose working folder is in this one, or that have one of its files open for writing. Asks no
    /// volume.
    pub fn occupants(&self) -> Option<String> {
        let mut names: Vec<_> = processes::all()
            .ok()?
            .filter(|process| self.is_used_by(*process))
            .map(|process| format!("{} (pid {})", process.read("comm").trim(), process.0))
            .take(MAX_NAMED + 1)
            .collect();

        if let Some(last) = names.get_mut(MAX_NAMED) {
            "others".clone_into(last);
        }
        (!names.is_empty()).then(|| names.join(", "))
    }

    fn is_used_by(&self, process: Process) -> bool {
        // The link of a descriptor has the mode with which its file is open.
        let is_writable = |link: &Path| {
            link.symlink_metadata()
                .is_ok_and(|link| link.permissions().mode() & libc::S_IWUSR != 0)
        };
        let mut links = process
            .descriptors()
            .map(|(number, _)| process.file(&format!("fd/{number}")));
        self.contains(&process.file("cwd"))
            || links.any(|link| self.contains(&link) && is_writable(&link))
    }

    /// A program in a container may have the same path on another file system.
    fn contains(&self, link: &Path) -> bool {
        fs::read_link(link).is_ok_and(|target| target.starts_with(&self.path))
            && device_of(link).is_ok_and(|device| device == self.device)
    }
}

fn device_of(path: &Path) -> io::Result<(u32, u32)> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok((found.stx_dev_major, found.stx_dev_minor))
}

//! The mounts of a guest, and the paths that a comparison leaves out.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Paths that every fork changes by itself. `ssh_host_*` is skipped as well.
const VOLATILE: [&str; 8] = [
    crate::state_directory::IN_ROOT,
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/etc/hostname",
    "/etc/machine-id",
    "/var/lib/forkypig",
];
/// Beginnings of the types of file systems that have no content, or whose servers are stopped or unreachable.
const UNREADABLE: [&str; 8] = [
    "proc", "sysfs", "cgroup", "fuse", "nfs", "cifs", "9p", "autofs",
];

/// The file systems that set a file's `ctime` at each change. tmpfs does not for a write through a mapping, and EROFS
/// reports whatever its image says.
const WITH_TRUE_TIMES: [&str; 5] = ["ext2", "ext3", "ext4", "xfs", "btrfs"];

#[derive(Default)]
pub struct Mounts {
    /// True if the root is an ext4 file system whose inode tables show each change at once.
    pub has_inode_tables: bool,
    /// The readable mounts other than the root.
    pub others: Vec<PathBuf>,
    pub volumes: Vec<PathBuf>,
    skipped: Vec<PathBuf>,
    /// See [`Self::time_salt`].
    time_salts: BTreeMap<PathBuf, Option<u64>>,
}

impl Mounts {
    pub fn read() -> io::Result<Self> {
        let mut mounts = Self {
            skipped: VOLATILE.map(PathBuf::from).into(),
            ..Self::default()
        };

        let layers = crate::agent::layers::AppLayers::remembered().keys();
        for line in fs::read_to_string("/proc/mounts")?.lines() {
            let [source, path, kind, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };
            if source == crate::volumes::cover::SOURCE {
                continue;
            }
            let path = PathBuf::from(path.replace("\\040", " "));
            if kind == "fuse.forkypig" {
                mounts.volumes.push(path.clone());
            }

            let salt = match layers.get(&path) {
                // The key names the layers, which never change.
                Some(key) if ["overlay", "erofs"].contains(&kind) => {
                    u64::from_str_radix(key, 16).ok()
                }
                _ => WITH_TRUE_TIMES.contains(&kind).then_some(0),
            };
            mounts.time_salts.insert(path.clone(), salt);

            if path == Path::new("/") {
                mounts.has_inode_tables = kind == "ext4" && !options.contains("lazytime");
            } else if UNREADABLE.iter().any(|start| kind.starts_with(start)) {
                mounts.skipped.push(path);
            } else {
                mounts.others.push(path);
            }
        }
        Ok(mounts)
    }

    /// Two files with equal times and equal salts have the same content. `None` if the times of a path prove nothing.
    pub fn time_salt(&self, path: &Path) -> Option<u64> {
        *path
            .ancestors()
            .find_map(|mount| self.time_salts.get(mount))?
    }

    /// True if a walk stops at this path.
    pub fn skips(&self, path: &Path) -> bool {
        let path = path.as_os_str();
        path.as_bytes().starts_with(b"/etc/ssh/ssh_host_")
            || self.skipped.iter().any(|one| one.as_os_str() == path)
            || crate::agent::reseed::preload::is_link(path.as_ref())
    }

    /// True if a walk from the root does not reach this path.
    pub fn hides(&self, path: &Path) -> bool {
        path.ancestors().any(|ancestor| self.skips(ancestor))
    }
}

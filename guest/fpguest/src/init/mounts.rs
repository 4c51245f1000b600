//! Mounts the file systems that programs in a guest expect, unless they are already mounted.

use std::{ffi::CStr, fs, os::unix::fs::MetadataExt as _, path::Path};

use rustix::mount::{MountFlags, mount};

use super::{start::or_log, sys::DATA};
use crate::state_directory::IN_DEV;

struct Mount {
    folder: &'static str,
    kind: &'static str,
    flags: MountFlags,
    options: &'static CStr,
}

const fn of(
    folder: &'static str,
    kind: &'static str,
    flags: MountFlags,
    options: &'static CStr,
) -> Mount {
    Mount {
        folder,
        kind,
        flags,
        options,
    }
}

/// The file systems to mount. A mount point inside another file system comes after that file
/// system.
const MOUNTS: [Mount; 5] = [
    of("/proc", "proc", DATA, c""),
    of("/sys", "sysfs", DATA, c""),
    of("/dev", "devtmpfs", MountFlags::NOSUID, c"mode=0755"),
    // All users may open terminals (mode 0666 of `ptmx`).
    of(
        "/dev/pts",
        "devpts",
        MountFlags::NOSUID.union(MountFlags::NOEXEC),
        c"mode=0620,ptmxmode=0666",
    ),
    of(
        "/dev/shm",
        "tmpfs",
        MountFlags::NOSUID.union(MountFlags::NODEV),
        c"mode=1777",
    ),
];

/// Further file systems that programs in containers expect.
const OF_CONTAINERS: [Mount; 2] = [
    of("/sys/fs/cgroup", "cgroup2", DATA, c""),
    of("/dev/mqueue", "mqueue", DATA, c""),
];

/// A container image has files of its own in `/run`, so only the tiny image gets this.
const OF_TINY: [Mount; 1] = [of(
    "/run",
    "tmpfs",
    MountFlags::NOSUID.union(MountFlags::NODEV),
    c"mode=0755",
)];

/// Mounts the missing file systems, and creates the agent's state directory.
pub fn all(is_container: bool) {
    let more: &[Mount] = if is_container {
        &OF_CONTAINERS
    } else {
        &OF_TINY
    };
    for &Mount {
        folder,
        kind,
        flags,
        options,
    } in MOUNTS.iter().chain(more)
    {
        if !is_mounted(Path::new(folder)) {
            // The folder may exist. If it cannot be created, mounting fails and reports the reason.
            let _there = fs::create_dir(folder);
            or_log(folder, mount(kind, folder, kind, flags, options));
        }
    }
    or_log(IN_DEV, fs::create_dir_all(IN_DEV));
}

/// Returns whether a file system is mounted at this folder.
fn is_mounted(folder: &Path) -> bool {
    match (fs::metadata(folder), folder.parent().map(fs::metadata)) {
        (Ok(own), Some(Ok(parent))) => own.dev() != parent.dev(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_differs_from_a_folder() {
        assert!(is_mounted(Path::new("/proc")));
        assert!(!is_mounted(Path::new("/proc/self")));
        assert!(!is_mounted(Path::new("/there/is/none")));
        assert!(!is_mounted(Path::new("/")));
    }

    #[test]
    fn inner_mounts_come_after_outer_ones() {
        for (place, inner) in MOUNTS.iter().enumerate() {
            for outer in &MOUNTS[place + 1..] {
                assert!(!Path::new(inner.folder).starts_with(outer.folder));
            }
        }
    }
}

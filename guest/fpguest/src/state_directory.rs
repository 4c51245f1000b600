//! The directory in memory that has the agent's state, its sockets and the reseeding library. Forks inherit it, and a boot
//! clears it.
//!
//! Dockerfiles often end with `rm -rf /run/*`, which must neither fail nor delete these files. Sandboxes such as
//! bubblewrap and systemd's `PrivateDevices=` hide `/dev`. So programs find the directory under a hidden name elsewhere.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

/// `fpguest init` creates the directory here, before the guest has a disk. The services of a Compose project see the
/// library here, too.
pub const IN_DEV: &str = "/dev/.forkypig/agent";
/// A mount of [`IN_DEV`]. The `/run` of a container image is on its disk, where a mount could not be removed.
pub const IN_ROOT: &str = "/.forkypig";
/// The directory under any other first process.
pub const IN_RUN: &str = "/run/.forkypig";
/// The link that the manual names. Agents up to 0.8.0 have the directory itself here, and `diff` runs this program
/// beside them.
pub const PUBLIC: &str = "/run/forkypig";

/// Returns the directory of this guest.
pub fn find() -> &'static str {
    let id = |path| {
        fs::metadata(path)
            .ok()
            .map(|found| (found.dev(), found.ino()))
    };
    match id(IN_DEV) {
        Some(in_dev) if id(IN_ROOT) == Some(in_dev) => IN_ROOT,
        Some(_) => IN_DEV,
        None if id(IN_RUN).is_some() => IN_RUN,
        None => PUBLIC,
    }
}

/// Returns the path of a file in the directory.
pub fn file(name: &str) -> PathBuf {
    Path::new(find()).join(name)
}

/// Creates the directory, unless our first process or an earlier agent has.
pub fn create() -> io::Result<()> {
    if find() == PUBLIC {
        // cloud-init may have left a file here, or an older agent its state.
        fs::create_dir_all(PUBLIC)?;
        fs::set_permissions(PUBLIC, fs::Permissions::from_mode(0o755))?;
        fs::rename(PUBLIC, IN_RUN)?;
    }
    Ok(())
}

/// Creates the link [`PUBLIC`], unless it is right.
pub fn link() -> io::Result<()> {
    let directory = Path::new(find());
    if directory == PUBLIC || fs::read_link(PUBLIC).is_ok_and(|target| target == directory) {
        return Ok(());
    }

    fs::create_dir_all("/run")?;
    let _may_be_missing = fs::remove_file(PUBLIC).or_else(|_| fs::remove_dir(PUBLIC));
    symlink(directory, PUBLIC)
}

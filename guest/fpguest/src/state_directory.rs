//! The directory in memory that has the agent's state, its sockets and the reseeding library. Forks inherit it, and a boot
//! clears it.
//!
//! Dockerfiles often end with `rm -rf /run/*`, which must neither fail nor delete these files. So the directory is in
//! `/dev` if the guest's first process is ours. Under systemd it has a hidden name in `/run`, because services with
//! `PrivateDevices=` cannot see into `/dev`.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

/// `fpguest init` creates this directory. The services of a Compose project see the library here, too.
pub const IN_DEV: &str = "/dev/.forkypig/agent";
/// The agent creates this directory under any other first process. If a container image starts systemd, it is a mount
/// of [`IN_DEV`].
pub const IN_RUN: &str = "/run/.forkypig";
/// Has a link to the socket for programs. Agents up to 0.8.0 keep their state here, and `diff` runs this program beside them.
pub const PUBLIC: &str = "/run/forkypig";

/// Returns the directory of this guest.
pub fn find() -> &'static str {
    let id = |path| {
        fs::metadata(path)
            .ok()
            .map(|found| (found.dev(), found.ino()))
    };
    match (id(IN_DEV), id(IN_RUN)) {
        (None, None) => PUBLIC,
        (in_dev @ Some(_), in_run) if in_dev != in_run => IN_DEV,
        _ => IN_RUN,
    }
}

/// Creates the directory, unless our first process or an earlier agent has.
pub fn create() -> io::Result<()> {
    if find() == PUBLIC {
        fs::create_dir_all(IN_RUN)?;
        fs::set_permissions(IN_RUN, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Returns the path of a file in the directory.
pub fn file(name: &str) -> PathBuf {
    Path::new(find()).join(name)
}

//! Makes room in a data directory for the successor of a removed node.

use std::{
    fs,
    path::{Path, PathBuf},
};

use rustix::mount::{UnmountFlags, unmount};

use super::{EPHEMERAL, KEPT, REMOVED, Reserved, StoredRemoval, outlives_node};
use crate::{
    TrustError,
    files::{self, Readers},
};

/// The log, which may be on a disk of its own.
const LOG: &str = "raft";
/// The mount of the page server, which outlives its agent.
const ARRIVING: &str = "arriving";

impl Reserved {
    /// Takes the files of a removed node out of the way. Deletes them if the cluster has everything. Otherwise moves them
    /// to a subdirectory, and returns that.
    ///
    /// The mark of the removal goes last, so that the next start continues after an interruption.
    pub fn clear_removed(&self) -> Result<Option<PathBuf>, TrustError> {
        let Some(StoredRemoval {
            removed_at,
            is_dispensable,
            ..
        }) = self.dir.removal()?
        else {
            return Ok(None);
        };
        let root = self.dir.root();
        let has_disk_for_log = check_mounts(root)?;

        let kept =
            (!is_dispensable).then(|| root.join(format!("{KEPT}{}", removed_at.replace(':', ""))));
        if let Some(kept) = &kept {
            files::private_folder(kept)?;
        }
        for (name, path) in entries(root)? {
            match &kept {
                _ if name == REMOVED => {}
                // The cluster has a newer copy of the state.
                _ if name == LOG && has_disk_for_log => entries(&path)?
                    .iter()
                    .try_for_each(|(_, path)| delete(path))?,
                Some(kept) => files::rename(&path, &kept.join(name))?,
                None => delete(&path)?,
            }
        }

        delete(&root.join(REMOVED))?;
        Ok(kept)
    }

    /// Notes whether the node that is being prepared leaves its cluster at shutdown.
    pub fn set_ephemeral(&self, is_ephemeral: bool) -> Result<(), TrustError> {
        let mark = self.dir.root().join(EPHEMERAL);
        match is_ephemeral {
            true => files::write(&mark, b"", Readers::Owner),
            false if mark.exists() => delete(&mark),
            false => Ok(()),
        }
    }
}

/// Refuses a directory in which something other than the log is mounted, such as volumes that all hosts share. Returns
/// true if the log is mounted.
fn check_mounts(root: &Path) -> Result<bool, TrustError> {
    let root = root
        .canonicalize()
        .map_err(TrustError::file("read", root))?;
    let mounts = os::mounts::read().map_err(TrustError::file("find the mounts in", &root))?;

    let mut has_disk_for_log = false;
    for mount in mounts {
        match mount.point.strip_prefix(&root).map(Path::to_string_lossy) {
            Err(_) => {}
            Ok(inside) if inside.is_empty() => {}
            Ok(inside) if inside == LOG => has_disk_for_log = true,
            Ok(inside) if inside == ARRIVING => unmount(&mount.point, UnmountFlags::DETACH)
                .map_err(|error| TrustError::file("unmount", &mount.point)(error.into()))?,
            Ok(inside) => {
                let found = format!("the mount {inside}");
                return Err(TrustError::NotEmpty { path: root, found });
            }
        }
    }
    Ok(has_disk_for_log)
}

/// The names and paths of the entries that belong to the node.
fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, TrustError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(TrustError::file("read", directory))? {
        let entry = entry.map_err(TrustError::file("read", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        found.extend((!outlives_node(&name)).then(|| (name, entry.path())));
    }
    Ok(found)
}

/// Follows no link.
fn delete(path: &Path) -> Result<(), TrustError> {
    let is_directory = path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let deleted = if is_directory {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    deleted.map_err(TrustError::file("remove", path))
}

//! Makes room in a data directory for the successor of a removed node.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::mount::{UnmountFlags, unmount};
use ulid::Ulid;

use super::{CERTS, EPHEMERAL, KEPT, REMOVED, Reserved, StoredRemoval, outlives_node};
use crate::{
    TrustError,
    files::{self, Readers},
};

/// The log, which may be on a disk of its own.
const LOG: &str = "raft";
/// The mount of the page server, which outlives its agent.
const ARRIVING: &str = "arriving";
/// The names that an agent creates. All others are kept.
const OWN: &str = "arriving bases builds certs devices ephemeral founding identity.json images imports layers ports.json raft \
    run spare started starters streams trash unverified.json used.json vms volumes working-sets";
/// The directories in which an operator may keep files of the same kind. The agent names its own by an id or a hash.
const OF_OBJECTS: &str = "bases images layers streams vms volumes working-sets";
/// The names that an agent creates in [`CERTS`] and its subdirectories.
const OWN_CERTS: &str =
    "admin next .next ca.pem ca.key.pem node.pem node.key.pem cert.pem key.pem replacement.json";

impl Reserved {
    /// Fails if [`Self::clear_removed`] would.
    pub fn check_removed(&self) -> Result<(), TrustError> {
        check_layout(self.dir.root()).map(drop)
    }

    /// Takes the files of a removed node out of the way. Deletes them if the cluster has everything. Moves all else to a
    /// subdirectory, and returns that.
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
        let has_disk_for_log = check_layout(root)?;

        let kept = root.join(format!("{KEPT}{}", removed_at.replace(':', "")));
        for (name, path) in entries(root)?
            .into_iter()
            .filter(|(name, _)| name != REMOVED)
        {
            if name == LOG && has_disk_for_log {
                // The cluster has a newer copy of the state.
                entries(&path)?
                    .iter()
                    .try_for_each(|(_, path)| delete(path))?;
            } else if !(is_dispensable && is_own(&name) && delete_own(&name, &path)?) {
                files::private_folder(&kept)?;
                files::rename(&path, &kept.join(name))?;
            }
        }

        delete(&root.join(REMOVED))?;
        Ok(kept.exists().then_some(kept))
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

fn is_own(name: &str) -> bool {
    let without_incarnation = match name.split_once('-') {
        Some((stem @ (LOG | "started"), id)) if id.parse::<Ulid>().is_ok() => stem,
        _ => name,
    };
    is_among(OWN, without_incarnation)
}

fn is_among(names: &str, name: &str) -> bool {
    names.split_whitespace().any(|own| own == name)
}

/// True if a name begins with an id or a hash, or is one of the directories beside the volumes.
fn is_of_object(name: &str) -> bool {
    let stem = name
        .trim_start_matches('.')
        .split(['.', '-'])
        .next()
        .unwrap_or(name);
    matches!(name, ARRIVING | "trash")
        || stem.parse::<Ulid>().is_ok()
        || stem.len() == 64 && stem.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Deletes what the agent has created at or in `path`, whose name is `name`. Returns false if other files remain.
fn delete_own(name: &str, path: &Path) -> Result<bool, TrustError> {
    let has_certs = name == CERTS || is_among(OWN_CERTS, name);
    if path.is_dir() && !path.is_symlink() && (has_certs || is_among(OF_OBJECTS, name)) {
        let mut is_empty = true;
        for (name, path) in list(path)? {
            let is_own = if has_certs {
                is_among(OWN_CERTS, &name)
            } else {
                is_of_object(&name)
            };
            is_empty &= is_own && delete_own(&name, &path)?;
        }
        if !is_empty {
            return Ok(false);
        }
    }
    delete(path).map(|()| true)
}

/// Refuses a directory with a link or a mount other than the log's, such as volumes that all hosts share. Returns true if
/// the log is mounted.
fn check_layout(root: &Path) -> Result<bool, TrustError> {
    let root = root
        .canonicalize()
        .map_err(TrustError::file("read", root))?;
    let refusal = |path: &Path| {
        let problem =
            "it is a link or a mount: save what you need, and empty the data directory yourself";
        TrustError::file("clear", path)(io::Error::other(problem))
    };
    if let Some((_, link)) = entries(&root)?.iter().find(|(_, path)| path.is_symlink()) {
        return Err(refusal(link));
    }

    let mounts = os::mounts::read().map_err(TrustError::file("find the mounts in", &root))?;

    let mut has_disk_for_log = false;
    for mount in mounts {
        match mount.point.strip_prefix(&root).map(Path::to_string_lossy) {
            Err(_) => {}
            Ok(inside) if inside.is_empty() => {}
            Ok(inside) if inside == LOG => has_disk_for_log = true,
            Ok(inside) if inside == ARRIVING => unmount(&mount.point, UnmountFlags::DETACH)
                .map_err(|error| TrustError::file("unmount", &mount.point)(error.into()))?,
            Ok(_) => return Err(refusal(&mount.point)),
        }
    }
    Ok(has_disk_for_log)
}

/// The names and paths of the entries that belong to the node.
fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, TrustError> {
    let mut found = list(directory)?;
    found.retain(|(name, _)| !outlives_node(name));
    Ok(found)
}

fn list(directory: &Path) -> Result<Vec<(String, PathBuf)>, TrustError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(TrustError::file("read", directory))? {
        let entry = entry.map_err(TrustError::file("read", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        found.push((name, entry.path()));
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

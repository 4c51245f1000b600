//! Where the files of volumes are on this host.
//!
//! | below `DATA/volumes` | content |
//! |---|---|
//! | `ID` | A volume that this node serves, or has served |
//! | `arriving/ID/partial` | A copy that another node is sending |
//! | `arriving/ID/MOVES` | The complete copy of that move. No guest has used it, and its source still has the original |
//! | `trash` | Trees that are being deleted |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use common::blocking::blocking;
use domain::{State, VolumeId};
use parking_lot::Mutex;
use rustix::fs::{StatVfsMountFlags, getxattr, statvfs};

use super::{errors::VolumeError, shared::SharedFolder, trash::Trash};

/// The folder of volumes in the data directory.
pub const FOLDER: &str = common::backup::VOLUMES_FOLDER;
const ARRIVING: &str = "arriving";

/// Held by the thread that checks a host folder, so that a folder that hangs takes only one thread.
type CheckLock = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Clone)]
pub struct Folders {
    data: PathBuf,
    pub local: PathBuf,
    shared: Option<SharedFolder>,
    checks: Arc<Mutex<BTreeMap<String, CheckLock>>>,
}

impl Folders {
    pub fn open(data: &Path, shared: Option<SharedFolder>) -> io::Result<Self> {
        let data = data.canonicalize()?;
        let local = data.join(FOLDER);
        Trash::of(&local).create()?;
        Ok(Self {
            data,
            local,
            shared,
            checks: Arc::default(),
        })
    }

    /// The cluster's folder below `--volumes`, if the agent has that option.
    pub fn shared(&self, state: &State) -> Option<SharedFolder> {
        Some(self.shared.as_ref()?.for_cluster(state))
    }

    pub fn of(&self, id: VolumeId) -> PathBuf {
        self.local.join(id.to_string())
    }

    /// The volumes that have a folder in `root`.
    pub async fn volumes_in(root: &Path) -> io::Result<BTreeSet<VolumeId>> {
        names_in(root.to_owned()).await
    }

    pub(super) fn arriving(&self, id: VolumeId) -> PathBuf {
        self.local.join(ARRIVING).join(id.to_string())
    }

    pub(super) async fn all_arriving(&self) -> io::Result<BTreeSet<VolumeId>> {
        names_in(self.local.join(ARRIVING)).await
    }

    pub(super) fn partial(&self, id: VolumeId) -> PathBuf {
        self.arriving(id).join("partial")
    }

    /// Durably marks the partial copy as the complete one of a move.
    pub(super) async fn complete(&self, id: VolumeId, moves: u64) -> io::Result<()> {
        let arriving = self.arriving(id);
        tokio::fs::rename(self.partial(id), arriving.join(moves.to_string())).await?;

        for folder in [
            arriving,
            self.local.join(ARRIVING),
            self.local.clone(),
            self.data.clone(),
        ] {
            sync(&folder).await?;
        }
        Ok(())
    }

    /// The move of which this node has a complete copy.
    pub(super) async fn arrived(&self, id: VolumeId) -> io::Result<Option<u64>> {
        Ok(names_in(self.arriving(id)).await?.pop_last())
    }

    /// Makes a complete copy the volume, if there is one. The state must have assigned the volume to this node.
    pub(super) async fn promote(&self, id: VolumeId) -> io::Result<()> {
        if let Some(moves) = self.arrived(id).await? {
            tokio::fs::rename(self.arriving(id).join(moves.to_string()), self.of(id)).await?;
            sync(&self.local).await?;
        }
        Ok(())
    }

    /// Checks a folder that an administrator offers as a volume. Unless `is_read_only`, its server must be able to write.
    pub(super) async fn check_host_folder(
        &self,
        path: &str,
        is_read_only: bool,
    ) -> Result<(), VolumeError> {
        let mut own_folders = vec![self.data.clone()];
        if let Some(shared) = &self.shared {
            own_folders.push(shared.real_root().await);
        }

        let offered = PathBuf::from(path);
        let turn = self.check_lock(path).lock_owned().await;
        let check = blocking(move || {
            let _turn = turn;
            match objection_to(&offered, &own_folders)? {
                None if !is_read_only => objection_to_writing(&offered),
                objection => Ok(objection),
            }
        });

        let problem = match check.await {
            Ok(None) => return Ok(()),
            Ok(Some(objection)) => objection,
            Err(error) => format!("cannot be opened: {error}"),
        };
        Err(VolumeError::HostFolder {
            path: path.to_owned(),
            problem,
        })
    }

    fn check_lock(&self, path: &str) -> CheckLock {
        let mut checks = self.checks.lock();
        checks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(checks.entry(path.to_owned()).or_default())
    }
}

fn objection_to(path: &Path, own_folders: &[PathBuf]) -> io::Result<Option<String>> {
    // A guest that has a folder further up as a volume could point a link anywhere.
    let real = path.canonicalize()?;
    if real != path {
        return Ok(Some(format!(
            "leads through a link: use {}",
            real.display()
        )));
    }
    if !real.is_dir() {
        return Ok(Some("is not a directory".to_owned()));
    }

    if ["/dev", "/proc", "/sys"]
        .iter()
        .any(|special| real.starts_with(special))
    {
        return Ok(Some("belongs to the host's kernel".to_owned()));
    }

    let overlap = own_folders
        .iter()
        .find(|own| own.starts_with(&real) || real.starts_with(own));
    Ok(overlap.map(|own| format!("overlaps with the agent's own directory {}", own.display())))
}

fn objection_to_writing(path: &Path) -> io::Result<Option<String>> {
    if statvfs(path)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(Some(
            "is on a read-only file system: use --read-only".to_owned(),
        ));
    }

    // An access control list may allow more than the mode shows.
    let has_acl = getxattr(path, "system.posix_acl_access", &mut [0_u8; 4096]).is_ok();
    let folder = fs::metadata(path)?;
    if has_acl || server_may_write(folder.uid(), folder.gid(), folder.mode()) {
        return Ok(None);
    }
    let objection = "is not writable for the volume's server, which never runs as root: \
                     give it another owner with write permission, or use --read-only";
    Ok(Some(objection.to_owned()))
}

/// The server has the owner and the group of its host folder, unless they are root.
fn server_may_write(uid: u32, gid: u32, mode: u32) -> bool {
    let needed = match (uid, gid) {
        (0, 0) => 0o003,
        (0, _) => 0o030,
        _ => 0o300,
    };
    mode & needed == needed
}

/// Deletes a tree below `root`, the local or the shared folder.
pub(super) async fn delete(root: &Path, tree: PathBuf) -> io::Result<()> {
    let trash = Trash::of(root);
    blocking(move || trash.delete(&tree)).await
}

async fn sync(folder: &Path) -> io::Result<()> {
    tokio::fs::File::open(folder).await?.sync_all().await
}

/// The names in a folder that are values of `T`. None if the folder is missing.
async fn names_in<T: FromStr + Ord + Send + 'static>(folder: PathBuf) -> io::Result<BTreeSet<T>> {
    blocking(move || {
        let mut names = BTreeSet::new();
        let entries = match fs::read_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(names),
            entries => entries?,
        };
        for entry in entries {
            names.extend(entry?.file_name().to_string_lossy().parse::<T>());
        }
        Ok(names)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_the_rights_of_any_owner_but_root() {
        assert!(server_may_write(7, 0, 0o700));
        assert!(server_may_write(0, 7, 0o770));
        assert!(server_may_write(0, 0, 0o1777));

        assert!(!server_may_write(7, 7, 0o577));
        assert!(!server_may_write(0, 7, 0o755));
        assert!(!server_may_write(0, 0, 0o775));
    }
}

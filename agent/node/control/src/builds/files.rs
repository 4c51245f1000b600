//! The files of builds, in the folder `builds` of the data directory. Only the agent can enter it.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use domain::{BuildId, State};
use tempfile::{NamedTempFile, TempDir};

/// Limit for the archives of an owner on one node, bytes.
pub const MAX_ARCHIVES: u64 = 20 << 30;
/// Time for which an archive is kept after its last use.
const KEPT: Duration = Duration::from_secs(24 * 3600);
/// Begins the names of uploads in progress.
const PARTIAL: &str = ".upload";

/// An archive that a client has uploaded.
#[derive(Debug)]
pub struct StoredUpload {
    pub owner: String,
    pub name: String,
    pub path: PathBuf,
    pub used_at: SystemTime,
}

#[derive(Debug, Clone)]
pub struct BuildFiles(PathBuf);

impl BuildFiles {
    /// Deletes what the builds of an earlier agent have left. Creates nothing, so it also works on a full disk.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let files = Self(std::path::absolute(data_dir)?.join("builds"));
        for folder in entries(&files.0.join("work")) {
            // A process of that agent may still be writing. The next start tries again.
            if let Err(error) = fs::remove_dir_all(folder) {
                tracing::warn!(%error, "cannot delete the files of an interrupted build");
            }
        }
        files
            .archives()
            .filter(|file| name_of(file).starts_with(PARTIAL))
            .try_for_each(fs::remove_file)?;
        Ok(files)
    }

    fn folder(&self, relative: &str) -> io::Result<PathBuf> {
        let folder = self.0.join(relative);
        fs::create_dir_all(&folder).map(|()| folder)
    }

    fn archives(&self) -> impl Iterator<Item = PathBuf> {
        entries(&self.0.join("archives")).flat_map(|owner| entries(&owner))
    }

    pub fn log(&self, build: BuildId) -> io::Result<PathBuf> {
        Ok(self.folder("logs")?.join(build.to_string()))
    }

    pub fn new_work_folder(&self) -> io::Result<TempDir> {
        TempDir::new_in(self.folder("work")?)
    }

    /// The path of an uploaded archive. `None` if the name is invalid.
    pub fn archive(&self, owner: &str, name: &str) -> Option<PathBuf> {
        let is_valid = (1..=128).contains(&name.len())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_valid.then(|| self.0.join("archives").join(owner).join(name))
    }

    /// Returns whether an archive exists, and keeps it for another day.
    pub fn touch(archive: &Path) -> bool {
        File::open(archive)
            .and_then(|file| file.set_modified(SystemTime::now()))
            .is_ok()
    }

    pub fn begin_upload(&self, owner: &str) -> io::Result<NamedTempFile> {
        let file =
            NamedTempFile::with_prefix_in(PARTIAL, self.folder(&format!("archives/{owner}"))?)?;
        // A build reads the file through a hard link in its own folder.
        file.as_file()
            .set_permissions(Permissions::from_mode(0o644))?;
        Ok(file)
    }

    /// The size of an owner's archives, including uploads in progress.
    pub fn archive_bytes(&self, owner: &str) -> u64 {
        let files = entries(&self.0.join("archives").join(owner));
        files
            .flat_map(fs::metadata)
            .map(|metadata| metadata.len())
            .sum()
    }

    /// The complete archives of all owners.
    pub fn uploads(&self) -> Vec<StoredUpload> {
        self.archives()
            .filter(|path| !name_of(path).starts_with(PARTIAL))
            .filter_map(|path| {
                Some(StoredUpload {
                    owner: name_of(path.parent()?).to_owned(),
                    name: name_of(&path).to_owned(),
                    used_at: last_use(&path)?,
                    path,
                })
            })
            .collect()
    }

    /// Deletes an archive, unless it was used after `time`. Returns whether it was deleted.
    pub fn remove_unused_since(archive: &Path, time: SystemTime) -> io::Result<bool> {
        if last_use(archive).is_none_or(|used| used > time) {
            return Ok(false);
        }
        fs::remove_file(archive).map(|()| true)
    }

    /// Deletes unused archives, and the logs of builds that the state has forgotten.
    pub fn sweep(&self, state: &State) -> io::Result<()> {
        entries(&self.0.join("logs"))
            .filter(|log| is_forgotten(state, log))
            .chain(self.archives())
            .filter(|file| is_old(file))
            .try_for_each(fs::remove_file)
    }
}

fn is_forgotten(state: &State, log: &Path) -> bool {
    name_of(log)
        .parse()
        .is_ok_and(|id: BuildId| !state.builds.contains_key(&id))
}

fn last_use(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).ok()?.modified().ok()
}

fn is_old(file: &Path) -> bool {
    last_use(file).is_some_and(|used| used.elapsed().is_ok_and(|age| age > KEPT))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn name_of(file: &Path) -> &str {
    file.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

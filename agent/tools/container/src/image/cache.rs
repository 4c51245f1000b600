//! Keeps downloads from registries and the digests of local files, in the user's folder for caches.

use std::{
    env,
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use crate::{archive::about, digest};

/// Files that were not used for this long are deleted.
const KEPT: Duration = Duration::from_secs(30 * 24 * 3600);
/// Pause between two looks at a file that another download writes.
const PAUSE: Duration = Duration::from_millis(100);
/// Two changes of a file within this time may leave the same time stamp.
const TIME_RESOLUTION: Duration = Duration::from_secs(3);

/// Returns the digest of a file. Reads it only if it has changed since the last call: hashing a kernel takes as long
/// as converting a small layer.
pub fn file_digest(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let status = file.metadata()?;
    let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(status.ctime().unsigned_abs());
    let is_settled = changed.elapsed().is_ok_and(|age| age > TIME_RESOLUTION);
    if !is_settled {
        return digest::of_reader(file);
    }
    let Ok(cache) = Cache::of_user("digests") else {
        return digest::of_reader(file);
    };

    let key = format!(
        "{path:?} {} {} {} {}.{}",
        status.dev(),
        status.ino(),
        status.len(),
        status.ctime(),
        status.ctime_nsec()
    );
    let kept = cache
        .document(&key)
        .and_then(|text| String::from_utf8(text).ok());
    if let Some(kept) = kept.filter(|kept| digest::digits(kept).len() == 64) {
        return Ok(kept);
    }

    let digest = digest::of_reader(file)?;
    let _only_saves_time = cache.store(&key, digest.as_bytes());
    Ok(digest)
}

/// A folder with one file for each key: a digest, or the name of an image.
pub(super) struct Cache(PathBuf);

impl Cache {
    /// Opens `fpagent/NAME` in `$XDG_CACHE_HOME` or `~/.cache`.
    pub fn of_user(name: &str) -> io::Result<Self> {
        let cache_home = env::var_os("XDG_CACHE_HOME").filter(|folder| !folder.is_empty());
        let caches = cache_home.map(PathBuf::from);
        let caches = caches.or_else(|| Some(env::home_dir()?.join(".cache")));
        let caches = caches.ok_or_else(|| io::Error::other("HOME is not set"))?;
        let folder = caches.join("fpagent").join(name);
        Self::open(&folder).map_err(|error| about(&folder, &error))
    }

    /// Creates the folder, or deletes its old files.
    pub fn open(folder: &Path) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
        // Fails if the folder is not writable.
        tempfile::tempfile_in(folder)?;
        for entry in fs::read_dir(folder)?.flatten() {
            let used = entry.metadata().and_then(|about| about.modified());
            if used.is_ok_and(|used| used.elapsed().is_ok_and(|age| age > KEPT)) {
                let _another_was_faster = fs::remove_file(entry.path());
            }
        }
        Ok(Self(folder.to_owned()))
    }

    fn path(&self, key: &str) -> PathBuf {
        self.0
            .join(&digest::of(key.as_bytes())[digest::PREFIX.len()..])
    }

    /// Returns a document of [`Self::store`].
    pub fn document(&self, key: &str) -> Option<Vec<u8>> {
        let file = File::open(self.path(key)).ok()?;
        file.set_modified(SystemTime::now()).ok()?;
        fs::read(self.path(key)).ok()
    }

    pub fn store(&self, key: &str, document: &[u8]) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
        file.write_all(document)?;
        file.as_file().sync_data()?;
        Ok(file.persist(self.path(key)).map(drop)?)
    }

    /// Opens a file for appending, once no other download has it open. It may be empty, incomplete or damaged.
    pub async fn lock(&self, key: &str) -> io::Result<(File, PathBuf)> {
        let path = self.path(key);
        let file = File::options().append(true).create(true).open(&path)?;
        loop {
            match file.try_lock() {
                Ok(()) => return file.set_modified(SystemTime::now()).map(|()| (file, path)),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(PAUSE).await,
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }
}

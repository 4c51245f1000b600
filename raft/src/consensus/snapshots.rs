//! Stores snapshots of the state machine on disk, one file each, and keeps only the newest. A file is written under a
//! temporary name, synced and then renamed, so that a file with its final name is always complete. Called by the state
//! machine.
//!
//! A file contains: version byte, length of the header, header (metadata), length of the state, state, and a CRC-32 of
//! everything before.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use domain::codec;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    records,
    types::{LogId, SnapshotMeta},
};

const VERSION: u8 = 1;
const SUFFIX: &str = "snapshot";

/// A snapshot could not be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An operation of the operating system failed.
    #[error("the snapshot {path} could not be {doing}")]
    Io {
        /// What was attempted, as a past participle.
        doing: &'static str,
        /// Path of the file or folder.
        path: PathBuf,
        /// Error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The file differs from what was written.
    #[error(
        "the snapshot {path} is damaged ({what}): remove the node from the cluster, empty its data directory, and \
         join again"
    )]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
}

impl SnapshotError {
    /// Returns true if the only cause is a full disk.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull)
    }
}

/// The folder that contains the snapshots.
pub struct Snapshots {
    dir: PathBuf,
    newest: Mutex<Option<(SnapshotMeta, PathBuf)>>,
}

impl Snapshots {
    /// Opens the folder, and creates it if necessary. Also returns the newest snapshot. Blocks.
    pub fn open(dir: &Path) -> Result<(Self, Option<(SnapshotMeta, Bytes)>), SnapshotError> {
        let failed = io_error("opened", dir);
        fs::create_dir_all(dir).map_err(failed)?;
        // A killed agent may have renamed a snapshot without syncing its folder.
        for folder in dir.ancestors().take(2) {
            File::open(folder)
                .and_then(|folder| folder.sync_all())
                .map_err(failed)?;
        }

        let mut found = Vec::new();
        for entry in fs::read_dir(dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            match position(&path) {
                Some(index) => found.push((index, path)),
                None => remove(&path)?,
            }
        }

        // Older snapshots are removed only after the newest has proved readable.
        found.sort();
        let newest = match found.pop() {
            Some((_, path)) => {
                let (meta, state) = read(&path)?;
                Some((meta, state, path))
            }
            None => None,
        };
        for (_, path) in found {
            remove(&path)?;
        }

        let snapshots = Self {
            dir: dir.to_owned(),
            newest: Mutex::new(
                newest
                    .as_ref()
                    .map(|(meta, _, path)| (meta.clone(), path.clone())),
            ),
        };
        Ok((snapshots, newest.map(|(meta, state, _)| (meta, state))))
    }

    /// Stores a snapshot, unless there is a newer one. Blocks until the snapshot is on the device.
    pub fn save(&self, meta: &SnapshotMeta, state: &[u8]) -> Result<(), SnapshotError> {
        let mut newest = self.lock();
        if let Some((there, _)) = &*newest
            && there.last_log_id > meta.last_log_id
        {
            return Ok(());
        }

        let path = self.dir.join(name(meta.last_log_id));
        let temporary = path.with_extension("tmp");
        let failed = io_error("written", &path);
        if let Err(error) = write(&temporary, meta, state) {
            // Free the space, because the file may have filled the disk. The caller retries or reports the error.
            let _gone = fs::remove_file(&temporary);
            return Err(failed(error));
        }
        fs::rename(&temporary, &path).map_err(failed)?;
        File::open(&self.dir)
            .and_then(|dir| dir.sync_all())
            .map_err(failed)?;

        let before = newest.replace((meta.clone(), path.clone()));
        match before {
            Some((_, old)) if old != path => remove(&old),
            _ => Ok(()),
        }
    }

    /// Returns the newest snapshot. Blocks.
    pub fn newest(&self) -> Result<Option<(SnapshotMeta, Bytes)>, SnapshotError> {
        match &*self.lock() {
            Some((_, path)) => read(path).map(Some),
            None => Ok(None),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<(SnapshotMeta, PathBuf)>> {
        self.newest.lock()
    }
}

/// Returns the file name, which sorts by log position.
fn name(last: Option<LogId>) -> String {
    let (index, term) = last.map_or((0, 0), |id| (id.index, id.leader_id.term));
    format!("{index:020}-{term:020}.{SUFFIX}")
}

/// Parses the log position from a file name. Returns `None` for other files and for incomplete snapshots.
fn position(path: &Path) -> Option<(u64, u64)> {
    if path.extension()? != SUFFIX {
        return None;
    }
    let (index, term) = path.file_stem()?.to_str()?.split_once('-')?;
    Some((index.parse().ok()?, term.parse().ok()?))
}

fn remove(path: &Path) -> Result<(), SnapshotError> {
    fs::remove_file(path).map_err(io_error("removed", path))
}

/// Describes a failed operation on `path`. `doing` is a past participle.
fn io_error(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> SnapshotError + Copy {
    move |source| SnapshotError::Io {
        doing,
        path: path.to_owned(),
        source,
    }
}

fn damaged(path: &Path, what: &str) -> SnapshotError {
    SnapshotError::Damaged {
        path: path.to_owned(),
        what: what.into(),
    }
}

fn write(path: &Path, meta: &SnapshotMeta, state: &[u8]) -> io::Result<()> {
    let header = codec::encode(&records::SnapshotMeta::from(meta.clone()));
    let header_length = u32::try_from(header.len()).map_err(io::Error::other)?;
    let state_length = u64::try_from(state.len()).map_err(io::Error::other)?;
    let mut head = vec![VERSION];
    head.extend_from_slice(&header_length.to_be_bytes());
    head.extend_from_slice(&header);
    head.extend_from_slice(&state_length.to_be_bytes());

    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&head);
    hasher.update(state);

    let mut file = File::create(path)?;
    file.write_all(&head)?;
    file.write_all(state)?;
    file.write_all(&hasher.finalize().to_be_bytes())?;
    file.sync_all()
}

fn read(path: &Path) -> Result<(SnapshotMeta, Bytes), SnapshotError> {
    let content = Bytes::from(fs::read(path).map_err(io_error("read", path))?);
    let (body, crc) = content
        .split_last_chunk::<4>()
        .ok_or_else(|| damaged(path, "it is truncated"))?;
    if crc32fast::hash(body) != u32::from_be_bytes(*crc) {
        return Err(damaged(path, "its checksum is wrong"));
    }

    // The checksum is correct, so the rest is what was written.
    if body.first().is_some_and(|version| *version != VERSION) {
        return Err(damaged(path, "a newer agent wrote it"));
    }
    let (header, state) =
        split_body(body).ok_or_else(|| damaged(path, "its lengths are inconsistent"))?;
    let meta: records::SnapshotMeta =
        codec::decode(header, codec::NETWORK_LIMIT).map_err(|e| damaged(path, &e.to_string()))?;
    Ok((meta.into(), content.slice_ref(state)))
}

/// Splits a file without its checksum into the header and the state. Returns `None` if the lengths do not fit.
fn split_body(body: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_version, rest) = body.split_first()?;
    let (length, rest) = rest.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
    let (header, rest) = rest.split_at_checked(length)?;
    let (length, state) = rest.split_first_chunk::<8>()?;
    (state.len() as u64 == u64::from_be_bytes(*length)).then_some((header, state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: Some(log_id(3, 1, index)),
            last_membership: crate::types::StoredMembership::default(),
        }
    }

    #[test]
    fn the_newest_is_kept_and_a_damaged_one_is_recognised() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshots");
        let (snapshots, none) = Snapshots::open(&path).unwrap();
        assert!(none.is_none());
        snapshots.save(&meta(10), b"ten").unwrap();
        snapshots.save(&meta(20), b"twenty").unwrap();
        snapshots.save(&meta(15), b"late").unwrap();
        fs::write(path.join("1-1.tmp"), b"left over").unwrap();

        let (snapshots, newest) = Snapshots::open(&path).unwrap();
        let (found, state) = newest.unwrap();
        assert_eq!((found, &state[..]), (meta(20), &b"twenty"[..]));
        let files: Vec<_> = fs::read_dir(&path).unwrap().map(Result::unwrap).collect();
        assert_eq!(files.len(), 1);

        let mut content = fs::read(files[0].path()).unwrap();
        content[30] ^= 1;
        fs::write(files[0].path(), content).unwrap();
        assert!(matches!(
            snapshots.newest(),
            Err(SnapshotError::Damaged { .. })
        ));
        assert!(matches!(
            Snapshots::open(&path),
            Err(SnapshotError::Damaged { .. })
        ));
    }
}

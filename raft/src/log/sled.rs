//! Stores the log in a sled database. This is the only module that uses sled. Opened by [`crate::consensus`], behind
//! [`LogBackend`].
//!
//! On Linux, sled's `flush` writes its pages to the file but does not sync it, contrary to its documentation. Every
//! durable write therefore ends with an `fdatasync` on a separate descriptor. sled stores values over about 7 KiB in
//! separate files, which it never syncs. Records are therefore split into smaller parts. The mark has its own file
//! beside those of sled.

use std::{
    fs::{self, File},
    io::ErrorKind,
    num::NonZeroU64,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rustix::thread::{current_timer_slack, set_current_timer_slack};

use super::{
    Key, LogBackend, LogError, described,
    reserve::{self, Reserve},
    slots::Slots,
};

/// How late the timeouts of sled's threads may fire, in nanoseconds.
const TIMER_SLACK: u64 = 60_000_000_000;

/// Largest part of a record under one key, in bytes.
const PART: usize = 6 << 10;

/// Size of sled's cache in bytes. Its default is 1 GiB.
const CACHE: u64 = 64 << 20;

/// How long to wait for a database that this process, or one that just ended, is still closing.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Name of the mark's file, in the database's folder.
const MARK: &str = "mark";

/// A log in a sled database.
pub struct SledBackend {
    db: sled::Db,
    /// The file that sled writes. Used for `fdatasync` and for the reserve.
    file: File,
    reserve: Reserve,
    /// The mark's file and its current value.
    mark: Mutex<(Slots, Vec<u8>)>,
}

impl SledBackend {
    /// Opens the database in a folder. With `create` the database must not exist; without `create` it must.
    pub fn open(dir: &Path, create: bool) -> Result<Self, LogError> {
        let exists = dir.join("db").exists();
        match (exists, create) {
            (false, false) => return Err(LogError::Missing(dir.to_owned())),
            (true, true) => return Err(LogError::Exists(dir.to_owned())),
            _ => {}
        }

        if create {
            // The mark's file is created first: a database without a mark then always means that the mark was lost.
            fs::create_dir_all(dir)
                .and_then(|()| Slots::create(&dir.join(MARK)))
                .and_then(|()| File::open(dir)?.sync_all())
                .map_err(|e| open_failed(dir, e.into()))?;
        }

        let db = open_with_retries(dir)?;
        let mark = Mutex::new(Slots::open(&dir.join(MARK))?);
        let file = open_file(dir).map_err(|e| open_failed(dir, e.into()))?;
        if create {
            with_timer_slack(|| db.flush()).map_err(|e| open_failed(dir, e.into()))?;
            sync_new(dir).map_err(|e| open_failed(dir, e.into()))?;
        }
        Ok(Self {
            db,
            file,
            reserve: Reserve::default(),
            mark,
        })
    }

    fn insert(&self, key: &[u8], value: &[u8]) -> Result<(), LogError> {
        self.db
            .insert(key, value)
            .map(|_| ())
            .map_err(|e| LogError::io("written", e))
    }

    fn apply(&self, batch: sled::Batch) -> Result<(), LogError> {
        self.db
            .apply_batch(batch)
            .map_err(|e| LogError::io("written", e))
    }
}

impl LogBackend for SledBackend {
    fn has_room(&self, bytes: usize) -> Result<bool, LogError> {
        self.reserve
            .has_room(&self.file, bytes)
            .map_err(|e| LogError::io("given space", e))
    }

    fn append(&self, records: &[(u64, Bytes)]) -> Result<(), LogError> {
        // For a batch, sled does an additional write first, so a single small record is inserted directly.
        if let [(index, record)] = records
            && record.len() <= PART
        {
            return self.insert(&part_key(*index, 0), record);
        }
        let mut batch = sled::Batch::default();
        for (index, record) in records {
            for (number, part) in (0u32..).zip(record.chunks(PART)) {
                batch.insert(&part_key(*index, number)[..], part);
            }
        }
        self.apply(batch)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, LogError> {
        let mut records: Vec<(u64, BytesMut)> = Vec::new();
        let mut bytes = 0;
        for item in self
            .db
            .range(part_key(range.start, 0)..part_key(range.end, 0))
        {
            let (key, part) = item.map_err(|e| LogError::io("read", e))?;
            let index = index_of(&key)?;
            match records.last_mut() {
                Some((last, record)) if *last == index => record.extend_from_slice(&part),
                _ if bytes > 0 && bytes + part.len() > max_bytes => break,
                _ => records.push((index, BytesMut::from(&part[..]))),
            }
            bytes += part.len();
        }
        let whole = records.into_iter();
        Ok(whole
            .map(|(index, record)| (index, record.freeze()))
            .collect())
    }

    fn truncate(&self, from: u64) -> Result<(), LogError> {
        let mut batch = sled::Batch::default();
        for key in self
            .db
            .range(part_key(from, 0)..=part_key(u64::MAX, u32::MAX))
            .keys()
        {
            batch.remove(key.map_err(|e| LogError::io("read", e))?);
        }
        self.apply(batch)
    }

    fn remove_upto(&self, index: u64, limit: usize) -> Result<bool, LogError> {
        let mut batch = sled::Batch::default();
        let mut count = 0;
        for key in self
            .db
            .range(part_key(0, 0)..=part_key(index, u32::MAX))
            .keys()
            .take(limit)
        {
            batch.remove(key.map_err(|e| LogError::io("read", e))?);
            count += 1;
        }
        self.apply(batch)?;
        Ok(count == limit)
    }

    fn put(&self, key: Key, value: &[u8]) -> Result<(), LogError> {
        self.insert(value_key(key), value)
    }

    fn get(&self, key: Key) -> Result<Option<Vec<u8>>, LogError> {
        let value = self
            .db
            .get(value_key(key))
            .map_err(|e| LogError::io("read", e))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn flush(&self) -> Result<(), LogError> {
        self.db
            .flush()
            .map(|_| ())
            .map_err(|e| LogError::io("written", e))
    }

    fn sync(&self) -> Result<(), LogError> {
        self.flush()?;
        rustix::fs::fdatasync(&self.file).map_err(|e| LogError::io("synced", e))
    }

    fn mark(&self, value: &[u8]) -> Result<(), LogError> {
        let mut mark = self.mark.lock();
        mark.0.write(value).map_err(|e| LogError::io("marked", e))?;
        mark.1 = value.to_vec();
        Ok(())
    }

    fn marked(&self) -> Result<Vec<u8>, LogError> {
        let mark = self.mark.lock();
        Ok(mark.1.clone())
    }
}

/// Removes a partly written snapshot of sled's page table, left by a kill or a power cut. Returns true if there was
/// one.
///
/// sled 0.34 filters these files by a wrong name, takes the partial file for the newest snapshot, and fails to open.
/// The previous snapshot stays valid until a new one is complete and renamed. No other process is writing the file:
/// sled held the lock when it reported the corruption.
fn remove_half_written(dir: &Path) -> Result<bool, LogError> {
    let mut any = false;
    for entry in fs::read_dir(dir).map_err(|e| LogError::io("opened", e))? {
        let entry = entry.map_err(|e| LogError::io("opened", e))?;
        let name = entry.file_name();
        let is_half = name
            .to_str()
            .is_some_and(|name| name.starts_with("snap.") && name.ends_with(".generating"));
        if is_half {
            fs::remove_file(entry.path()).map_err(|e| LogError::io("opened", e))?;
            any = true;
        }
    }
    Ok(any)
}

/// Opens the file that sled writes.
fn open_file(dir: &Path) -> std::io::Result<File> {
    File::options().read(true).write(true).open(dir.join("db"))
}

/// Frees the reserve of a log that is not open.
fn release_reserve(dir: &Path) -> Result<(), LogError> {
    open_file(dir)
        .and_then(|file| reserve::release(&file))
        .map_err(|e| LogError::io("opened", e))
}

/// Runs `io` with a large timer slack, which new threads inherit. sled starts seven threads at its first I/O: when it
/// opens a database, or flushes a new one. Each waits for work with a timeout of a second, and then only waits again.
/// The slack makes these timeouts rare. Work still wakes the threads at once.
fn with_timer_slack<T>(io: impl FnOnce() -> T) -> T {
    let Ok(before) = current_timer_slack() else {
        return io();
    };
    set_timer_slack(TIMER_SLACK);
    let result = io();
    set_timer_slack(before);
    result
}

fn set_timer_slack(nanoseconds: u64) {
    if let Err(error) = set_current_timer_slack(NonZeroU64::new(nanoseconds)) {
        tracing::debug!(%error, "cannot set the timer slack");
    }
}

fn open_failed(dir: &Path, source: Box<dyn std::error::Error + Send + Sync>) -> LogError {
    LogError::Open {
        path: dir.to_owned(),
        source,
    }
}

/// Makes one attempt to open the database. The outer error is a panic of sled, which some kinds of damage cause.
fn open_once(dir: &Path) -> Result<sled::Result<sled::Db>, LogError> {
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE)
        .flush_every_ms(None);
    with_timer_slack(|| catch_unwind(AssertUnwindSafe(|| config.open()))).map_err(|panic| {
        let message = described(&*panic);
        LogError::Damaged(format!("{} cannot be read ({message})", dir.display()))
    })
}

fn open_with_retries(dir: &Path) -> Result<sled::Db, LogError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut has_reserve = true;
    loop {
        match open_once(dir)? {
            Ok(db) => return Ok(db),
            Err(sled::Error::Corruption { .. }) if remove_half_written(dir)? => {}
            // sled writes its page table into another file when it opens, which needs space.
            Err(sled::Error::Io(e)) if e.kind() == ErrorKind::StorageFull && has_reserve => {
                has_reserve = false;
                remove_half_written(dir)?;
                release_reserve(dir)?;
            }
            // sled has no error kind for a locked database.
            Err(e) if e.to_string().contains("could not acquire lock") => {
                if Instant::now() >= deadline {
                    return Err(LogError::Locked {
                        path: dir.to_owned(),
                        source: e.into(),
                    });
                }
                thread::sleep(Duration::from_millis(20));
            }
            Err(e) => return Err(open_failed(dir, e.into())),
        }
    }
}

/// Syncs the files of a new database and the folders that contain them.
fn sync_new(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        File::open(entry?.path())?.sync_all()?;
    }
    File::open(dir)?.sync_all()?;
    match dir.parent() {
        Some(parent) => File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

fn part_key(index: u64, part: u32) -> [u8; 13] {
    let mut key = [b'l'; 13];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&part.to_be_bytes());
    key
}

fn index_of(key: &[u8]) -> Result<u64, LogError> {
    match key.get(1..9).and_then(|index| index.try_into().ok()) {
        Some(index) => Ok(u64::from_be_bytes(index)),
        None => Err(LogError::Damaged("a record has no index".into())),
    }
}

fn value_key(key: Key) -> &'static [u8] {
    match key {
        Key::Identity => b"m:identity",
        Key::Vote => b"m:vote",
        Key::Committed => b"m:committed",
        Key::Purged => b"m:purged",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_records_come_back_whole_and_survive_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert!(matches!(
            SledBackend::open(&path, false),
            Err(LogError::Missing(_))
        ));
        let records: Vec<(u64, Bytes)> = [(4u64, 1usize), (5, 3 * PART), (6, 3 * PART + 1)]
            .into_iter()
            .map(|(index, length)| (index, vec![u8::try_from(index).unwrap(); length].into()))
            .collect();
        {
            let log = SledBackend::open(&path, true).unwrap();
            log.append(&records).unwrap();
            log.put(Key::Vote, b"vote").unwrap();
        }
        let log = SledBackend::open(&path, false).unwrap();
        assert_eq!(log.read(0..u64::MAX, usize::MAX).unwrap(), records);
        assert_eq!(log.read(5..6, usize::MAX).unwrap(), records[1..2]);
        assert_eq!(log.read(4..7, 0).unwrap(), records[..1]);
        assert_eq!(log.get(Key::Vote).unwrap().unwrap(), b"vote");
        log.truncate(6).unwrap();
        assert!(log.remove_upto(4, 1).unwrap());
        assert!(!log.remove_upto(4, 1).unwrap());
        assert_eq!(log.read(0..u64::MAX, usize::MAX).unwrap(), records[1..2]);
        drop(log);
        assert!(matches!(
            SledBackend::open(&path, true),
            Err(LogError::Exists(_))
        ));
    }
}

//! Tracks how much of the log is on disk, and keeps the records that are not.
//!
//! openraft sends an appended entry to the other members as soon as it can be read. The leader's disk and the other
//! members thus work in parallel (Ongaro's dissertation, section 10.2.1). A node counts towards a majority only after
//! its sync, so a committed entry is on a majority of the disks, but not necessarily on this node's. The state machine
//! waits for [`Durable`], so that the state is never ahead of the node's own log.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::LogError;

/// The disk counts as stalled if records have waited for it this long.
const STANDSTILL: Duration = Duration::from_secs(2);

/// Records that were appended and cannot be read from the engine yet.
pub(super) struct Tail {
    records: BTreeMap<u64, Bytes>,
    /// Time of the disk's last progress while records are waiting.
    since: Option<Instant>,
    /// Indexes of all existing records, in this structure or in the engine.
    all: Range<u64>,
    /// Number of removals so far. Readers use it to detect a concurrent removal.
    removals: u64,
}

/// The records in a requested range.
pub(super) struct View {
    /// Indexes in the range that have records.
    pub(super) range: Range<u64>,
    /// The records that cannot be read from the engine yet.
    pub(super) unstored: Vec<(u64, Bytes)>,
    /// Number of removals before this view was taken.
    pub(super) removals: u64,
}

impl Tail {
    /// Creates an empty tail. `all` are the indexes of the records in the engine.
    pub(super) fn new(all: Range<u64>) -> Self {
        Self {
            records: BTreeMap::new(),
            since: None,
            all,
            removals: 0,
        }
    }

    pub(super) fn append(&mut self, records: &[(u64, Bytes)]) {
        if let Some((last, _)) = records.last() {
            self.all.end = last + 1;
            self.since.get_or_insert_with(Instant::now);
        }
        self.records.extend(records.iter().cloned());
    }

    pub(super) fn truncate(&mut self, from: u64) {
        self.all.end = self.all.end.min(from);
        self.removals += 1;
    }

    pub(super) fn purge(&mut self, upto: u64) {
        self.all.start = self.all.start.max(upto + 1);
        self.all.end = self.all.end.max(upto + 1);
        self.removals += 1;
    }

    /// Reports that the engine now has the records with these indexes.
    pub(super) fn stored(&mut self, indexes: impl Iterator<Item = u64>) {
        for index in indexes {
            self.records.remove(&index);
        }
        self.since = (!self.records.is_empty()).then(Instant::now);
    }

    /// Returns the records in `range`.
    pub(super) fn view(&self, range: &Range<u64>) -> View {
        let start = range.start.max(self.all.start);
        let range = start..range.end.min(self.all.end).max(start);
        let found = self.records.range(range.clone());
        View {
            unstored: found.map(|(i, record)| (*i, record.clone())).collect(),
            range,
            removals: self.removals,
        }
    }

    /// Returns the index after the last record.
    pub(super) fn end(&self) -> u64 {
        self.all.end
    }

    pub(super) fn removals(&self) -> u64 {
        self.removals
    }
}

#[derive(Debug, Default)]
struct State {
    /// Index after the last record on disk.
    end: u64,
    /// Why no more records can be stored.
    failed: Option<Arc<str>>,
}

/// Reports how much of the log is on disk.
#[derive(Clone)]
pub struct Durable {
    state: watch::Receiver<State>,
    tail: Arc<Mutex<Tail>>,
}

/// Updates [`Durable`]. Owned by the log's thread.
pub(super) struct Progress(watch::Sender<State>);

impl Progress {
    pub(super) fn end(&self) -> u64 {
        self.0.borrow().end
    }

    pub(super) fn reached(&self, end: u64) {
        self.0.send_if_modified(|state| {
            let changed = state.end != end;
            state.end = end;
            changed
        });
    }

    pub(super) fn failed(&self, reason: &str) {
        self.0
            .send_modify(|state| state.failed = Some(reason.into()));
    }
}

impl Durable {
    pub(super) fn new(tail: Arc<Mutex<Tail>>) -> (Progress, Self) {
        let end = lock(&tail).all.end;
        let (progress, state) = watch::channel(State { end, failed: None });
        (Progress(progress), Self { state, tail })
    }

    /// Creates a value for tests that treats every record as durable.
    #[cfg(test)]
    pub(crate) fn of_everything() -> Self {
        let (progress, durable) = Self::new(Arc::new(Mutex::new(Tail::new(u64::MAX..u64::MAX))));
        std::mem::forget(progress);
        durable
    }

    /// Waits until the record at `index` is on disk.
    pub async fn until(&self, index: u64) -> Result<(), LogError> {
        let mut state = self.state.clone();
        let reached = state.wait_for(|state| state.failed.is_some() || state.end > index);
        let reached = reached.await.map_err(|_| LogError::Closed)?;
        match &reached.failed {
            Some(reason) => Err(LogError::Poisoned(reason.to_string())),
            None => Ok(()),
        }
    }

    /// Waits until all records that were appended before the call are on disk.
    pub async fn all(&self) -> Result<(), LogError> {
        let end = lock(&self.tail).all.end;
        match end.checked_sub(1) {
            Some(last) => self.until(last).await,
            None => self.check(),
        }
    }

    /// Returns true if records have waited for the disk for a long time without progress.
    pub fn stands_still(&self) -> bool {
        let since = lock(&self.tail).since;
        since.is_some_and(|since| since.elapsed() > STANDSTILL)
    }

    /// Waits until a write has failed, and returns the reason. No more records can be stored then.
    pub async fn failed(&self) -> Arc<str> {
        let mut state = self.state.clone();
        let failed = state.wait_for(|state| state.failed.is_some()).await;
        let reason = failed.ok().and_then(|state| state.failed.clone());
        match reason {
            Some(reason) => reason,
            // The log was closed without a failure.
            None => std::future::pending().await,
        }
    }

    pub(super) fn check(&self) -> Result<(), LogError> {
        match &self.state.borrow().failed {
            Some(reason) => Err(LogError::Poisoned(reason.to_string())),
            None => Ok(()),
        }
    }
}

fn lock(tail: &Mutex<Tail>) -> parking_lot::MutexGuard<'_, Tail> {
    tail.lock()
}

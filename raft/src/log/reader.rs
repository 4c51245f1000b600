//! Reads log entries and the vote for openraft. Checks every record that it returns.

use std::{
    fmt::Debug,
    ops::{Bound, Range, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;

use super::{LogError, backend::SharedBackend, contents, durable::View, io::Writer};
use crate::types::{Entry, StorageError, TypeConfig, Vote};

/// Largest size in bytes of the entries sent to another member at once. A single larger entry is still sent.
const READ_LIMIT: usize = 4 << 20;

/// Reads entries. Used by openraft's replication tasks and its state machine worker.
#[derive(Clone)]
pub struct LogReader(Arc<Shared>);

struct Shared {
    backend: SharedBackend,
    /// True if gaps between entries are errors. Only openraft's test suite turns this off, because it creates gaps.
    strict: AtomicBool,
    writer: Writer,
    /// The last vote that is on disk.
    vote: Mutex<Option<Vote>>,
}

impl LogReader {
    pub(super) fn new(backend: SharedBackend, writer: Writer, vote: Option<Vote>) -> Self {
        Self(Arc::new(Shared {
            backend,
            strict: AtomicBool::new(true),
            writer,
            vote: Mutex::new(vote),
        }))
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        *self.0.vote.lock()
    }

    pub(super) fn set_vote(&self, vote: Vote) {
        *self.0.vote.lock() = Some(vote);
    }

    pub(super) fn writer(&self) -> &Writer {
        &self.0.writer
    }

    /// Accepts gaps between entries.
    #[cfg(test)]
    pub(super) fn allow_gaps(&self) {
        self.0.strict.store(false, Ordering::Relaxed);
    }

    pub(super) fn is_strict(&self) -> bool {
        self.0.strict.load(Ordering::Relaxed)
    }

    /// Returns the existing entries in `range`, which may extend beyond both ends of the log. Stops after `max_bytes`,
    /// but returns at least one entry.
    pub(super) fn read(
        &self,
        range: &Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, LogError> {
        loop {
            let (view, records) = self.records(range, max_bytes)?;
            if self.0.writer.lock_tail().removals() != view.removals {
                continue;
            }
            if self.is_strict() {
                check_complete(&view.range, &records, max_bytes == usize::MAX)?;
            }
            let entries = records.iter();
            return entries
                .map(|(index, record)| contents::entry(*index, record))
                .collect();
        }
    }

    /// Returns the tail's view of a range, and the records found in it.
    fn records(
        &self,
        range: &Range<u64>,
        max_bytes: usize,
    ) -> Result<(View, Vec<(u64, Bytes)>), LogError> {
        // Read the tail before the engine: records leave the tail only after the engine has them.
        let mut view = self.0.writer.lock_tail().view(range);
        let Range { start, end } = view.range;
        let unstored = std::mem::take(&mut view.unstored);

        let guard = self.0.backend.read();
        let backend = guard.as_deref().ok_or(LogError::Closed)?;
        let stored = unstored.first().map_or(end, |(index, _)| *index);
        let mut records = if start < stored {
            backend.read(start..stored, max_bytes)?
        } else {
            Vec::new()
        };

        let mut bytes: usize = records.iter().map(|(_, record)| record.len()).sum();
        let whole = records.last().map_or(start, |(last, _)| last + 1) == stored;
        for (index, record) in unstored
            .into_iter()
            .take_while(|_| whole || !self.is_strict())
        {
            bytes = bytes.saturating_add(record.len());
            if bytes > max_bytes && !records.is_empty() {
                break;
            }
            records.push((index, record));
        }
        Ok((view, records))
    }
}

/// Checks that `records` has no gap at the beginning of `range`, or, with `all`, in the whole range. This is necessary
/// because sled can return only the first part of a damaged range, without an error.
fn check_complete(range: &Range<u64>, records: &[(u64, Bytes)], all: bool) -> Result<(), LogError> {
    for (expected, (index, _)) in (range.start..).zip(records) {
        if *index != expected {
            return Err(missing(expected));
        }
    }
    let next = records.last().map_or(range.start, |(last, _)| last + 1);
    if next < range.end && (all || records.is_empty()) {
        return Err(missing(next));
    }
    Ok(())
}

fn missing(index: u64) -> LogError {
    LogError::Damaged(format!("record {index} is missing"))
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(&(start..end), usize::MAX).map_err(Into::into)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        self.read(&(start..end), READ_LIMIT).map_err(Into::into)
    }
}

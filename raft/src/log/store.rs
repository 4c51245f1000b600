//! Implements openraft's log storage. Opening the log reads and checks every record; later reads check the records that
//! they return.

use std::{fmt::Debug, ops::RangeBounds, sync::Arc, thread::JoinHandle};

use bytes::Bytes;
use domain::codec;
use openraft::{
    LogIdOptionExt as _, LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::RwLock;

use super::{
    Contents, Durable, Identity, Key, LogBackend, LogError, LogReader, Mark,
    backend::SharedBackend,
    contents::framed,
    frame,
    io::{Write, Writer},
};
use crate::{
    records,
    types::{Entry, LogId, StorageError, TypeConfig, Vote},
};

/// The log, as used by openraft's core.
pub struct LogStore {
    reader: LogReader,
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The last entry, or the last purged entry if the log is empty.
    last: Option<LogId>,
}

impl LogStore {
    /// Checks the content of the storage engine and opens the log. Blocks.
    pub fn open(
        backend: impl LogBackend,
        identity: &Identity,
    ) -> Result<(Self, LogGuard), LogError> {
        let found = Contents::read(&backend, identity)?;
        if found.is_new {
            backend.put(Key::Identity, &framed(identity))?;
        }

        // Syncs first: a killed agent may have left writes that are only in the page cache.
        backend.sync()?;
        let mark = found.mark();
        mark.write(&backend)?;

        let first = found.purged.map_or(0, |id| id.index + 1);
        let backend: SharedBackend = Arc::new(RwLock::new(Some(Box::new(backend))));
        let (writer, thread) = Writer::start(Arc::clone(&backend), mark, first)
            .map_err(|e| LogError::io("opened", e))?;

        let store = Self {
            reader: LogReader::new(Arc::clone(&backend), writer.clone(), found.vote),
            committed: found.committed,
            purged: found.purged,
            last: found.last,
        };
        let guard = LogGuard {
            backend,
            writer,
            thread,
        };
        Ok((store, guard))
    }

    /// Accepts entries with gaps between them.
    #[cfg(test)]
    pub(crate) fn allow_gaps(&self) {
        self.reader.allow_gaps();
    }

    fn writer(&self) -> &Writer {
        self.reader.writer()
    }

    /// Returns the point that the log has reached.
    pub(super) fn mark(&self) -> Mark {
        Mark {
            last: self.last,
            vote: self.reader.vote(),
        }
    }

    /// Reports how much of the log is on disk.
    pub fn durable(&self) -> Durable {
        self.writer().durable().clone()
    }

    /// Returns the last purged entry. The state up to this entry must come from a snapshot.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }
}

/// Returns the connection to the log's thread. Tests use it to append records directly.
#[cfg(test)]
pub(super) fn writer(log: &LogStore) -> &Writer {
    log.writer()
}

/// Ends the log's thread and closes the storage engine when dropped. Dropping blocks until all pending writes are on
/// disk.
pub struct LogGuard {
    backend: SharedBackend,
    writer: Writer,
    thread: Option<JoinHandle<()>>,
}

impl LogGuard {
    /// Announces that the log will be closed: the thread then no longer waits for space on a full disk.
    pub fn hurry(&self) {
        self.writer.hurry();
    }
}

impl Drop for LogGuard {
    fn drop(&mut self) {
        self.writer.stop();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log's thread panicked");
        }
        self.backend.write().take();
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.reader.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.reader.read_vote().await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        Ok(LogState {
            last_purged_log_id: self.purged,
            last_log_id: self.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let record = framed(&records::Vote::from(*vote));
        let mark = Mark {
            vote: Some(*vote),
            ..self.mark()
        };
        self.writer()
            .write(Write::Put(Key::Vote, record), mark)
            .await?;
        self.reader.set_vote(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.committed = committed;
        if let Some(id) = committed {
            let record = framed(&records::LogId::from(id));
            self.writer().committed(id.index, record)?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.committed)
    }

    /// Returns when the entries can be read. The log's thread calls `callback` when they are on disk.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut last = self.last;
        let mut records = Vec::new();
        for entry in entries {
            let id = entry.log_id;
            if let Some(before) = last
                && id.index != before.index + 1
                && self.reader.is_strict()
            {
                let problem = format!("entry {id} does not follow {before}");
                return Err(StorageError::other(problem));
            }
            let record = frame::frame(id.index, &codec::encode(&records::Entry::from(entry)));
            records.push((id.index, Bytes::from(record)));
            last = Some(id);
        }

        let mark = Mark {
            last,
            ..self.mark()
        };
        self.writer().append(records, mark, callback)?;
        self.last = last;
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> Result<(), StorageError> {
        let from = kept.next_index().min(self.writer().lock_tail().end());
        let before = match from.checked_sub(1) {
            Some(index) => self
                .reader
                .read(&(index..from), usize::MAX)?
                .pop()
                .map(|entry| entry.log_id),
            None => None,
        };
        let mark = Mark {
            last: before.or(self.purged),
            ..self.mark()
        };
        self.writer().write(Write::Truncate(from), mark).await?;
        self.last = mark.last;
        Ok(())
    }

    /// openraft calls this only after a snapshot with these entries has been saved, so a crash cannot lose both.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let record = framed(&records::LogId::from(log_id));
        let last = self.last.filter(|id| id.index >= log_id.index);
        let mark = Mark {
            last: last.or(Some(log_id)),
            ..self.mark()
        };
        self.writer()
            .write(Write::Purge(log_id.index, record), mark)
            .await?;
        self.purged = Some(log_id);
        self.last = mark.last;
        Ok(())
    }
}

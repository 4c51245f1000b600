//! The mark: records how far the log reached, in a separate file. After a crash, sled cannot tell a damaged end of its
//! file from an unfinished write, and silently drops it. The mark shows whether the dropped records had been durable,
//! and so acknowledged.
//!
//! The mark follows the log: it never names a record that is not on the device yet. A separate thread writes it, so
//! that the log does not wait for it. There are two exceptions. A new vote waits for its mark, because a vote that is
//! forgotten could be given twice. Truncating the log waits until the mark no longer names the removed records.

use std::{sync::Arc, thread::JoinHandle, time::Duration};

use domain::codec;
use parking_lot::{Condvar, Mutex};

use super::{LogBackend, LogError, backend::SharedBackend};
use crate::{
    records,
    types::{LogId, Vote},
};

/// Pause of the thread after each mark, because marks and the log's syncs share the disk. The mark can lag behind the
/// log by this time.
const REST: Duration = Duration::from_millis(10);

/// The point that a log has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogId>,
    /// The last vote.
    pub vote: Option<Vote>,
}

impl From<Mark> for records::Mark {
    fn from(mark: Mark) -> Self {
        Self {
            last: mark.last.map(Into::into),
            vote: mark.vote.map(Into::into),
        }
    }
}

impl From<records::Mark> for Mark {
    fn from(mark: records::Mark) -> Self {
        Self {
            last: mark.last.map(Into::into),
            vote: mark.vote.map(Into::into),
        }
    }
}

impl Mark {
    /// Reads the mark of a storage engine. Returns an empty mark if none was written.
    ///
    /// # Errors
    ///
    /// If the mark cannot be read or decoded.
    pub fn read(backend: &impl LogBackend) -> Result<Self, LogError> {
        let record = backend.marked()?;
        if record.is_empty() {
            return Ok(Self::default());
        }
        codec::decode::<records::Mark>(&record, codec::NETWORK_LIMIT)
            .map(Into::into)
            .map_err(|e| LogError::Damaged(format!("its mark: {e}")))
    }

    pub(super) fn write(self, backend: &dyn LogBackend) -> Result<(), LogError> {
        backend.mark(&codec::encode(&records::Mark::from(self)))
    }

    /// Compares the mark with the log after a start. `found` is what the log reaches now, `purged` its last purged
    /// entry, and `named` the entry that the log has at the index in the mark.
    ///
    /// # Errors
    ///
    /// `Damaged` if a marked entry or vote is missing.
    pub(super) fn check(
        &self,
        found: &Self,
        purged: Option<LogId>,
        named: Option<LogId>,
    ) -> Result<(), LogError> {
        self.check_entry(found.last, purged, named)?;
        self.check_vote(found.vote)
    }

    fn check_entry(
        &self,
        last: Option<LogId>,
        purged: Option<LogId>,
        named: Option<LogId>,
    ) -> Result<(), LogError> {
        let Some(marked) = self.last else {
            return Ok(());
        };
        if purged.is_some_and(|purged| purged.index >= marked.index) {
            return Ok(());
        }

        if last.is_none_or(|last| last.index < marked.index) {
            return Err(LogError::Damaged(format!(
                "its end is missing: it reached {}, and ends with {}",
                describe_entry(self.last),
                describe_entry(last)
            )));
        }
        if named != Some(marked) {
            return Err(LogError::Damaged(format!(
                "it has fallen back: it held {}, and has {} there",
                describe_entry(self.last),
                describe_entry(named)
            )));
        }
        Ok(())
    }

    fn check_vote(&self, found: Option<Vote>) -> Result<(), LogError> {
        // Only the candidate of the vote counts. The flag that says if this candidate won the election may be lost.
        if found.map(|vote| vote.leader_id) >= self.vote.map(|vote| vote.leader_id) {
            return Ok(());
        }
        Err(LogError::Damaged(format!(
            "its vote is missing: it voted for {}, and has a vote for {}",
            describe_vote(self.vote),
            describe_vote(found)
        )))
    }
}

fn describe_entry(id: Option<LogId>) -> String {
    match id {
        Some(id) => format!("entry {} of term {}", id.index, id.leader_id.term),
        None => "nothing".into(),
    }
}

fn describe_vote(vote: Option<Vote>) -> String {
    match vote.map(|vote| vote.leader_id) {
        Some(id) => format!("node {} in term {}", id.node_id, id.term),
        None => "nobody".into(),
    }
}

#[derive(Default)]
struct State {
    /// The mark to write next.
    next: Option<Mark>,
    /// Why no more marks can be written.
    failed: Option<String>,
    stop: bool,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    /// Held while a mark is written, so that an older mark never overwrites a newer one.
    writing: Mutex<()>,
}

/// Writes the mark in a thread. Owned by the log's thread. Dropping it first writes the pending mark.
///
/// The default value has no thread, and writes only the marks that a caller waits for.
#[derive(Default)]
pub(super) struct Marker {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Marker {
    /// Starts the thread.
    pub(super) fn start(backend: SharedBackend) -> std::io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let thread = {
            let shared = Arc::clone(&shared);
            std::thread::Builder::new()
                .name("raft-mark".into())
                .spawn(move || shared.run(&backend))?
        };
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// Reports that the log has reached `mark` on the device. The thread writes the mark soon.
    pub(super) fn reached(&self, mark: Mark) {
        self.shared.state.lock().next = Some(mark);
        self.shared.changed.notify_one();
    }

    /// Writes `mark` at once. Returns when it is on the device.
    pub(super) fn mark(&self, backend: &dyn LogBackend, mark: Mark) -> Result<(), LogError> {
        let _writing = self.shared.writing.lock();
        self.shared.state.lock().next = None;
        mark.write(backend)
    }

    /// Returns an error if a mark could not be written.
    pub(super) fn check(&self) -> Result<(), LogError> {
        match &self.shared.state.lock().failed {
            Some(reason) => Err(LogError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        self.shared.state.lock().stop = true;
        self.shared.changed.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that writes the log's mark panicked");
        }
    }
}

impl Shared {
    fn run(&self, backend: &SharedBackend) {
        loop {
            let mut state = self.state.lock();
            self.changed
                .wait_while(&mut state, |state| state.next.is_none() && !state.stop);
            if state.next.is_none() {
                return;
            }
            drop(state);

            if let Err(error) = self.write(backend) {
                let reason = error.chain();
                tracing::error!(error = reason, "the log's mark cannot be written");
                self.state.lock().failed = Some(reason);
                return;
            }

            self.changed
                .wait_while_for(&mut self.state.lock(), |state| !state.stop, REST);
        }
    }

    fn write(&self, backend: &SharedBackend) -> Result<(), LogError> {
        let _writing = self.writing.lock();
        let Some(mark) = self.state.lock().next.take() else {
            return Ok(());
        };
        let guard = backend.read();
        mark.write(guard.as_deref().ok_or(LogError::Closed)?)
    }
}

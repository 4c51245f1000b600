//! The thread that writes the log. All changes go through it, in order, so only this thread waits for the disk. Changes
//! that arrive during a write are combined into the next one, with a single sync.
//!
//! After a failed write the thread refuses all others, because it is unknown what a failed sync has left on the device.

use std::{
    io::{self, ErrorKind},
    ops::ControlFlow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use bytes::Bytes;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::spawn_blocking};

use super::{
    Key, LogBackend, LogError, Mark,
    backend::SharedBackend,
    durable::{Durable, Progress, Tail},
    mark::Marker,
};
use crate::types::TypeConfig;

/// Number of parts of purged records that are removed between two other jobs.
const REMOVE_STEP: usize = 256;

/// Time after which an idle thread flushes writes that need no sync.
const IDLE_FLUSH: Duration = Duration::from_millis(20);

/// A write that takes longer is logged as a warning, because all proposals wait for it.
const SLOW: Duration = Duration::from_millis(250);

/// Interval at which a full disk is checked for free space.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// A change of the log for which the caller waits.
pub(super) enum Write {
    /// Removes all records from an index on.
    Truncate(u64),
    /// Stores a value.
    Put(Key, Vec<u8>),
    /// Stores the purged position. The records up to the index are removed later, in small steps.
    Purge(u64, Vec<u8>),
}

enum Job {
    /// Makes a change and syncs it.
    Change(PendingChange),
    /// The committed index has changed.
    Committed,
    Stop,
}

/// The newest committed index and its encoded form. Older values are overwritten, because only the newest counts.
type Committed = Arc<Mutex<Option<(u64, Vec<u8>)>>>;

/// What would be the thread, and its queue, if the engine [allows none](LogBackend::allows_own_threads).
type Pooled = Arc<Mutex<(Thread, Receiver<Job>)>>;

/// Sends jobs to the thread.
#[derive(Clone)]
pub(super) struct Writer {
    // Unbounded, but limited by openraft: it waits for most writes. For appended records, a leader is limited by its
    // entries in flight, and a follower by its responses.
    jobs: Sender<Job>,
    committed: Committed,
    tail: Arc<Mutex<Tail>>,
    durable: Durable,
    /// True while the log is being closed. The thread then no longer waits for a full disk.
    closing: Arc<AtomicBool>,
    pooled: Option<Pooled>,
}

impl Writer {
    /// Starts the thread. `mark` is the point that the log has reached, on the device and in the mark file. `first` is
    /// the index after the last purged one; some purged records may still exist.
    pub(super) fn start(
        backend: SharedBackend,
        mark: Mark,
        first: u64,
    ) -> io::Result<(Self, Option<JoinHandle<()>>)> {
        let has_threads = backend
            .read()
            .as_deref()
            .is_some_and(LogBackend::allows_own_threads);
        let marker = if has_threads {
            Marker::start(Arc::clone(&backend))?
        } else {
            Marker::default()
        };

        let end = mark.last.map_or(0, |id| id.index + 1);
        let (jobs, queue) = channel();
        let committed = Committed::default();
        let tail = Arc::new(Mutex::new(Tail::new(first..end)));
        let (progress, durable) = Durable::new(Arc::clone(&tail));
        let closing = Arc::new(AtomicBool::new(false));

        let thread = Thread {
            closing: Arc::clone(&closing),
            backend,
            committed: Arc::clone(&committed),
            tail: Arc::clone(&tail),
            progress,
            marker,
            reached: mark,
            poison: None,
            remove_upto: first.checked_sub(1),
            dirty: false,
        };
        let mut writer = Self {
            jobs,
            committed,
            tail,
            durable,
            closing,
            pooled: None,
        };

        if !has_threads {
            writer.pooled = Some(Arc::new(Mutex::new((thread, queue))));
            return Ok((writer, None));
        }
        let thread = thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || thread.run(&queue))?;
        Ok((writer, Some(thread)))
    }

    /// Reports how much of the log is on disk.
    pub(super) fn durable(&self) -> &Durable {
        &self.durable
    }

    /// Appends records, with which the log reaches `mark`. They can be read when this returns. `callback` is called
    /// when they are on the device.
    pub(super) fn append(
        &self,
        records: Vec<(u64, Bytes)>,
        mark: Mark,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), LogError> {
        self.durable.check()?;
        self.lock_tail().append(&records);
        self.send(Job::Change(PendingChange {
            change: Change::Append(records),
            mark,
            done: Waiting::Callback(callback),
        }))
    }

    /// Makes a change, with which the log reaches `mark`. Returns when the change is on the device.
    pub(super) async fn write(&self, write: Write, mark: Mark) -> Result<(), LogError> {
        match write {
            Write::Truncate(from) => self.lock_tail().truncate(from),
            Write::Purge(upto, _) => self.lock_tail().purge(upto),
            Write::Put(..) => {}
        }
        let (done, result) = oneshot::channel();
        self.send(Job::Change(PendingChange {
            change: Change::Other(write),
            mark,
            done: Waiting::Caller(done),
        }))?;
        result.await.map_err(|_| LogError::Closed)?
    }

    /// Sets the committed index. It is written after its record is on the device, and is not synced.
    pub(super) fn committed(&self, index: u64, record: Vec<u8>) -> Result<(), LogError> {
        *self.committed.lock() = Some((index, record));
        self.send(Job::Committed)
    }

    /// Stops waiting for space on a full disk.
    pub(super) fn hurry(&self) {
        self.closing.store(true, Ordering::Relaxed);
    }

    /// Ends the thread after all jobs sent so far.
    pub(super) fn stop(&self) {
        self.hurry();
        // An error means that the thread has already ended.
        let _ = self.jobs.send(Job::Stop);
    }

    /// Returns the records that were appended and cannot be read from the engine yet.
    pub(super) fn lock_tail(&self) -> parking_lot::MutexGuard<'_, Tail> {
        self.tail.lock()
    }

    fn send(&self, job: Job) -> Result<(), LogError> {
        self.jobs.send(job).map_err(|_| LogError::Closed)?;

        if let Some(pooled) = self.pooled.clone() {
            spawn_blocking(move || {
                let (thread, queue) = &mut *pooled.lock();
                thread.catch_up(queue);
            });
        }
        Ok(())
    }
}

struct Thread {
    closing: Arc<AtomicBool>,
    backend: SharedBackend,
    committed: Committed,
    tail: Arc<Mutex<Tail>>,
    progress: Progress,
    marker: Marker,
    /// The point that the log has reached on the device.
    reached: Mark,
    poison: Option<String>,
    /// Records up to this index still have to be removed.
    remove_upto: Option<u64>,
    /// True if there are writes that were not flushed.
    dirty: bool,
}

/// Changes that are written together.
#[derive(Default)]
struct Batch {
    changes: Vec<PendingChange>,
    stop: bool,
}

/// A change, the point that the log reaches with it, and the caller that waits for it.
struct PendingChange {
    change: Change,
    mark: Mark,
    done: Waiting,
}

/// Sends the result of a change to its caller.
enum Waiting {
    Caller(oneshot::Sender<Result<(), LogError>>),
    Callback(IOFlushed<TypeConfig>),
}

impl Waiting {
    fn send(self, result: Result<(), LogError>) {
        match self {
            // openraft drops the receiver when it shuts down.
            Self::Caller(caller) => drop(caller.send(result)),
            Self::Callback(callback) => callback.io_completed(result.map_err(Into::into)),
        }
    }
}

enum Change {
    Append(Vec<(u64, Bytes)>),
    Other(Write),
}

impl PendingChange {
    /// The records that this change appends.
    fn records(&self) -> &[(u64, Bytes)] {
        match &self.change {
            Change::Append(records) => records,
            Change::Other(_) => &[],
        }
    }

    fn is_vote(&self) -> bool {
        matches!(self.change, Change::Other(Write::Put(Key::Vote, _)))
    }
}

impl Batch {
    fn add(&mut self, job: Job) {
        match job {
            Job::Change(change) => self.changes.push(change),
            Job::Committed => {}
            Job::Stop => self.stop = true,
        }
    }
}

impl Thread {
    fn run(mut self, queue: &Receiver<Job>) {
        loop {
            let Some(job) = self.next(queue) else {
                self.idle();
                continue;
            };
            if self.write_batch(job, queue).is_break() {
                break;
            }
        }
        if self.dirty {
            self.flush();
        }
    }

    /// Does the jobs that are queued now, and a step of the background work.
    fn catch_up(&mut self, queue: &Receiver<Job>) {
        if let Ok(job) = queue.try_recv()
            && self.write_batch(job, queue).is_continue()
        {
            self.idle();
        }
    }

    /// Does `first` together with all queued jobs. Breaks if one of them ends the thread.
    fn write_batch(&mut self, first: Job, queue: &Receiver<Job>) -> ControlFlow<()> {
        let mut batch = Batch::default();
        batch.add(first);
        while !batch.stop
            && let Ok(job) = queue.try_recv()
        {
            batch.add(job);
        }

        if !batch.changes.is_empty() {
            self.write_all(batch.changes);
        }
        self.write_committed();

        if batch.stop {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    /// Returns the next job, or `None` if the queue is empty and background work is pending.
    fn next(&self, queue: &Receiver<Job>) -> Option<Job> {
        if self.remove_upto.is_some() && self.poison.is_none() {
            return match queue.try_recv() {
                Ok(job) => Some(job),
                Err(TryRecvError::Empty) => None,
                Err(TryRecvError::Disconnected) => Some(Job::Stop),
            };
        }
        if self.dirty && self.poison.is_none() {
            return match queue.recv_timeout(IDLE_FLUSH) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => Some(Job::Stop),
            };
        }
        Some(queue.recv().unwrap_or(Job::Stop))
    }

    fn idle(&mut self) {
        match self.remove_upto {
            Some(upto) => {
                let left = self.guarded(|_, backend| backend.remove_upto(upto, REMOVE_STEP));
                match left {
                    Ok(true) => {}
                    Ok(false) => self.remove_upto = None,
                    Err(error) => log_failure(&error),
                }
                self.dirty = true;
            }
            None => self.flush(),
        }
    }

    fn flush(&mut self) {
        match self.guarded(|_, backend| backend.flush()) {
            Ok(()) => self.dirty = false,
            Err(error) => log_failure(&error),
        }
    }

    /// Writes the committed index, if its record is on the device. Otherwise a crash could leave a committed index
    /// without its record.
    fn write_committed(&mut self) {
        let end = self.progress.end();
        let waiting = self.committed.lock().take_if(|(index, _)| *index < end);
        if let Some((_, record)) = waiting {
            match self.guarded(|_, backend| backend.put(Key::Committed, &record)) {
                Ok(()) => self.dirty = true,
                Err(error) => log_failure(&error),
            }
        }
    }

    /// Writes all changes in order, then syncs once.
    fn write_all(&mut self, changes: Vec<PendingChange>) {
        let mut end = self.progress.end();
        let room = self.until_room(&changes);

        let begun = Instant::now();
        let result = self.guarded(|this, backend| {
            room?;
            this.marker.check()?;
            for pending in &changes {
                end = this.write(backend, pending, end)?;
            }
            backend.sync()?;
            this.synced(backend, &changes)
        });
        let took = begun.elapsed();
        if took > SLOW {
            tracing::warn!(?took, "the log's disk is slow: proposals wait for it");
        }

        match &result {
            Ok(()) => {
                let appended = changes.iter().flat_map(PendingChange::records);
                self.tail.lock().stored(appended.map(|(index, _)| *index));
                self.dirty = false;
                self.progress.reached(end);
            }
            Err(error) => {
                log_failure(error);
                self.progress.failed(&error.chain());
            }
        }

        self.answer(changes, result);
    }

    /// Sends the result of a write to the callers that wait for its changes.
    fn answer(&self, changes: Vec<PendingChange>, mut result: Result<(), LogError>) {
        for pending in changes {
            let outcome = match &self.poison {
                None => Ok(()),
                // The first caller receives the actual error, the others that an earlier write failed.
                Some(reason) => {
                    let poisoned = Err(LogError::Poisoned(reason.clone()));
                    std::mem::replace(&mut result, poisoned)
                }
            };
            pending.done.send(outcome);
        }
    }

    /// Waits for disk space for new records, because sled cannot continue after a failed write and other processes may
    /// free space. While waiting, the disk counts as stalled, so that another node becomes leader.
    fn until_room(&self, changes: &[PendingChange]) -> Result<(), LogError> {
        let appended = changes.iter().flat_map(PendingChange::records);
        let bytes: usize = appended.map(|(_, record)| record.len()).sum();

        let mut was_full = false;
        while bytes > 0 && self.poison.is_none() {
            let guard = self.backend.read();
            if guard.as_deref().ok_or(LogError::Closed)?.has_room(bytes)? {
                break;
            }
            drop(guard);

            if self.closing.load(Ordering::Relaxed) {
                return Err(LogError::io(
                    "written",
                    io::Error::from(ErrorKind::StorageFull),
                ));
            }
            if !was_full {
                tracing::error!(
                    "the disk is full and the log's reserved space is used up: this node cannot \
                     accept changes until there is space"
                );
                was_full = true;
            }
            thread::sleep(FULL_PAUSE);
        }

        if was_full {
            tracing::info!("the disk has space for the log again");
        }
        Ok(())
    }

    /// Makes a change. `end` is the index after the last record; returns its new value.
    fn write(
        &mut self,
        backend: &dyn LogBackend,
        pending: &PendingChange,
        end: u64,
    ) -> Result<u64, LogError> {
        match &pending.change {
            Change::Append(records) => {
                backend.append(records)?;
                Ok(records.last().map_or(end, |(last, _)| last + 1))
            }
            Change::Other(Write::Truncate(from)) => {
                self.unmark_from(backend, *from, pending.mark)?;
                backend.truncate(*from)?;
                Ok(end.min(*from))
            }
            Change::Other(Write::Put(key, value)) => {
                backend.put(*key, value)?;
                Ok(end)
            }
            Change::Other(Write::Purge(upto, record)) => {
                backend.put(Key::Purged, record)?;
                self.remove_upto = Some(*upto);
                Ok(end.max(upto + 1))
            }
        }
    }

    /// Updates the mark before a truncation, so that it no longer names records from index `from` on. `after` is the
    /// point that the log reaches without these records; some of them may not be on the device yet.
    fn unmark_from(
        &mut self,
        backend: &dyn LogBackend,
        from: u64,
        after: Mark,
    ) -> Result<(), LogError> {
        if self.reached.last.is_none_or(|last| last.index < from) {
            return Ok(());
        }
        // `after.last` is older than the marked entry, which is on the device, so it is on the device too.
        self.reached.last = after.last;
        self.marker.mark(backend, self.reached)
    }

    /// Updates the mark after a sync.
    fn synced(
        &mut self,
        backend: &dyn LogBackend,
        changes: &[PendingChange],
    ) -> Result<(), LogError> {
        let Some(last) = changes.last() else {
            return Ok(());
        };
        self.reached = last.mark;
        if changes.iter().any(PendingChange::is_vote) {
            self.marker.mark(backend, self.reached)
        } else {
            self.marker.reached(self.reached);
            Ok(())
        }
    }

    /// Runs `work` with the storage engine, unless an earlier operation failed. Remembers the first failure.
    fn guarded<T>(
        &mut self,
        work: impl FnOnce(&mut Self, &dyn LogBackend) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        if let Some(reason) = &self.poison {
            return Err(LogError::Poisoned(reason.clone()));
        }
        let shared = Arc::clone(&self.backend);
        let guard = shared.read();
        let backend = guard.as_deref().ok_or(LogError::Closed)?;
        let result = work(self, backend);
        if let Err(error) = &result {
            self.poison = Some(error.chain());
        }
        result
    }
}

/// Logs a failure that no caller receives. The next write reports it.
fn log_failure(error: &LogError) {
    tracing::error!(error = error.chain(), "the log cannot be written");
}

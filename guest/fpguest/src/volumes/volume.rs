//! The state of one mount, and the three ways to continue a request later: ask the server, buffer a change, or purge a cache.

use std::{
    collections::BTreeMap,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use fp_guest::volume::{Entry, FileId, Lock, Operation, Reply, Request, Time};
use rustix::time::{ClockId, clock_gettime};

use super::{
    connection::{Call, Connection, Origin},
    device::{Caller, Device},
    nodes::{Nodes, Stamp},
    owned_locks::LockTable,
};

/// After a failed write, none is buffered for this long. Many programs ignore an error of close(2).
const CAUTION: Duration = Duration::from_secs(60);
/// The kernel has repeated a path's lookup within this time.
const RETRY_TIME: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct OpenFile {
    pub file: FileId,
    pub is_writable: bool,
    /// True if writes bypass the page cache.
    pub is_direct: bool,
    /// The content at the time of opening, until it is passed to the node.
    pub content: Option<Stamp>,
    /// Why a buffered write to the file has failed, or 0.
    pub errno: i32,
    pub standing: Standing,
}

/// Whether an open file may be written at a position that its program has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Own,
    /// Only if the file still has this content, and no other guest has it open.
    Inherited(Stamp),
    /// The file has changed since the snapshot.
    Outdated,
}

/// The content of a small file, which was read along with its opening.
#[derive(Debug)]
pub struct ReadAhead {
    pub handle: u64,
    pub stamp: Stamp,
    /// [`Volume::changes`] when the content was requested.
    pub changes: u64,
    pub requested_at: Instant,
    pub data: Vec<u8>,
}

/// An open folder.
#[derive(Debug, Default)]
pub struct Listing {
    pub entries: Vec<Entry>,
    pub is_complete: bool,
    /// Index of the first entry of the newest part.
    pub newest: usize,
    /// When that part was requested, and [`Volume::changes`] at that time.
    pub requested: Option<(Instant, u64)>,
}

/// A program that waits for a lock.
#[derive(Debug, Clone, Copy)]
pub struct LockWait {
    pub caller: Caller,
    pub handle: u64,
    pub lock: Lock,
    pub since: Instant,
    /// Absent while the server is asked.
    pub retry_at: Option<Instant>,
    pub is_interrupted: bool,
}

/// What the kernel must drop.
pub enum Stale {
    Pages {
        file: FileId,
        offset: u64,
        length: u32,
    },
    Names(Vec<(FileId, Vec<u8>)>),
}

impl Stale {
    pub fn content(file: FileId) -> Self {
        Self::Pages {
            file,
            offset: 0,
            length: 0,
        }
    }
}

pub struct Purge {
    pub stale: Stale,
    pub then: Box<dyn FnOnce(&mut Volume) + Send>,
}

pub struct Volume {
    pub device: Arc<Device>,
    pub connection: Connection<Self>,
    pub nodes: Nodes,
    pub lock_table: LockTable,
    /// By handle.
    pub files: BTreeMap<u64, OpenFile>,
    /// By handle.
    pub listings: BTreeMap<u64, Listing>,
    /// By the number of the kernel's request.
    pub lock_waits: BTreeMap<u64, LockWait>,
    /// Of the last opening only. A later one must see newer content, and shares the kernel's pages.
    pub read_ahead: Option<ReadAhead>,
    /// Counts this client's changes.
    pub changes: u64,
    /// When requests were last checked for their time limit.
    pub checked_at: Instant,
    /// True during a shutdown, when this process may be killed at any time.
    pub is_ending: bool,
    last_handle: u64,
    failed_at: Option<Instant>,
    /// The threads that look a path up again.
    retrying: BTreeMap<u32, Instant>,
    /// Two threads, because a purge of names can wait for a write that waits for a purge of pages.
    page_purges: mpsc::Sender<Purge>,
    name_purges: mpsc::Sender<Purge>,
}

pub fn request(file: FileId, operation: Operation) -> Request {
    Request {
        file,
        time: operation.is_change().then(now),
        operation: Some(operation),
        ..Request::default()
    }
}

/// The time that the kernel would give to a file on the disk.
fn now() -> Time {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    Time {
        seconds: now.tv_sec,
        nanoseconds: now.tv_nsec as u32,
    }
}

/// Returns the origin of a request for which `caller` waits.
pub fn origin(caller: Caller, handle: u64) -> Origin {
    Origin {
        thread: caller.pid,
        handle,
        is_buffered: false,
    }
}

fn failure(errno: i32) -> Reply {
    Reply {
        errno,
        ..Reply::default()
    }
}

impl Volume {
    pub fn new(
        key: u64,
        instance: u64,
        device: Arc<Device>,
        page_purges: mpsc::Sender<Purge>,
        name_purges: mpsc::Sender<Purge>,
    ) -> Self {
        Self {
            device,
            connection: Connection::new(key, instance),
            nodes: Nodes::new(),
            lock_table: LockTable::default(),
            files: BTreeMap::new(),
            listings: BTreeMap::new(),
            lock_waits: BTreeMap::new(),
            read_ahead: None,
            changes: 0,
            checked_at: Instant::now(),
            is_ending: false,
            last_handle: 0,
            failed_at: None,
            retrying: BTreeMap::new(),
            page_purges,
            name_purges,
        }
    }

    pub fn is_unused(&self) -> bool {
        self.files.is_empty() && !self.connection.has_calls()
    }

    /// Whether the timer has work.
    pub fn is_busy(&self) -> bool {
        self.connection.has_calls()
            || !self.lock_waits.is_empty()
            || (self.connection.is_interrupted() && !self.files.is_empty())
    }

    pub fn handles_of(&mut self, file: FileId) -> impl Iterator<Item = &mut OpenFile> {
        self.files
            .values_mut()
            .filter(move |open| open.file == file)
    }

    pub fn next_handle(&mut self) -> u64 {
        self.last_handle += 1;
        self.last_handle
    }

    /// Sends a request. `then` runs once, with the server's reply or with an error.
    pub fn call(
        &mut self,
        origin: Origin,
        request: Request,
        data: Bytes,
        then: impl FnOnce(&mut Self, Reply, &[u8]) + Send + 'static,
    ) {
        if self.lock_table.is_fenced(&request, origin) {
            return then(self, failure(libc::EIO), &[]);
        }
        self.changes += u64::from(request.operation.as_ref().is_some_and(Operation::is_change));
        self.connection.push(request, data, origin, Box::new(then));
    }

    /// Sends a request about the caller's file. An error is passed to the caller instead of `then`.
    pub fn ask(
        &mut self,
        caller: Caller,
        operation: Operation,
        then: impl FnOnce(&mut Self, Reply, &[u8]) + Send + 'static,
    ) {
        let request = request(caller.nodeid, operation);
        self.call(
            origin(caller, 0),
            request,
            Bytes::new(),
            move |volume, reply, data| match reply.errno {
                0 => then(volume, reply, data),
                errno => volume.device.finish(caller, errno),
            },
        );
    }

    /// Sends a request with the next batch, and ignores its reply.
    pub fn tell(&mut self, file: FileId, operation: Operation) {
        let origin = Origin {
            is_buffered: true,
            ..Origin::default()
        };
        self.call(origin, request(file, operation), Bytes::new(), |_, _, _| ());
    }

    /// Continues once all buffered requests are answered.
    pub fn after_earlier_calls(&mut self, then: impl FnOnce(&mut Self) + Send + 'static) {
        self.connection.hurry();
        let Some(last) = self.connection.last_buffered_continuation() else {
            return then(self);
        };

        let earlier = std::mem::replace(last, Box::new(|_, _, _| ()));
        *last = Box::new(move |volume, reply, data| {
            earlier(volume, reply, data);
            then(volume);
        });
    }

    pub fn can_buffer(&self, origin: Origin, request: &Request) -> bool {
        // Only the first part of a split append is buffered, and the write of its rest reports an error.
        let is_cautious =
            !request.is_append() && self.failed_at.is_some_and(|at| at.elapsed() <= CAUTION);
        self.connection.can_buffer()
            && !self.is_ending
            && !is_cautious
            && !self.lock_table.is_fenced(request, origin)
    }

    /// Sends a change of an open file with the next batch. The file's next write, sync or close reports an error.
    pub fn buffer(&mut self, origin: Origin, request: Request, data: Bytes) {
        let file = request.file;
        self.nodes.get(file).buffered += 1;

        let origin = Origin {
            is_buffered: true,
            ..origin
        };
        self.call(origin, request, data, move |volume, reply, _| {
            if let Some(node) = volume.nodes.find(file) {
                node.buffered = node.buffered.saturating_sub(1);
                node.is_unsynced = true;
            }
            match &reply.attributes {
                Some(attributes) => volume.nodes.confirm(attributes),
                None => volume.lose_write(file, reply.errno),
            }
        });
    }

    /// `errno` is 0 for a write that is left to a fork's parent.
    pub fn lose_write(&mut self, file: FileId, errno: i32) {
        self.nodes.distrust();
        if let Some(node) = self.nodes.find(file) {
            node.content = None;
        }
        for open in self.files.values_mut().filter(|open| open.file == file) {
            open.content = None;
            if open.is_writable && errno != 0 {
                open.errno = errno;
                self.failed_at = Some(Instant::now());
            }
        }
    }

    /// Ends requests with `errno`. Returns whether there were any.
    pub fn abandon(&mut self, errno: i32, is_chosen: impl FnMut(&Call<Self>) -> bool) -> bool {
        let abandoned = self.connection.abandon(is_chosen);
        let has_any = !abandoned.is_empty();
        for then in abandoned {
            then(self, failure(errno), &[]);
        }
        has_any
    }

    /// Marks all locks as lost, and fails the requests that rely on them.
    pub fn lose_locks(&mut self) {
        self.lock_table.lose_all();
        for then in self
            .connection
            .abandon(|call| self.lock_table.is_fenced(&call.request, call.origin))
        {
            then(self, failure(libc::EIO), &[]);
        }
    }

    pub fn purge(&mut self, stale: Stale, then: impl FnOnce(&mut Self) + Send + 'static) {
        let purges = match &stale {
            Stale::Names(names) if names.is_empty() => return then(self),
            Stale::Names(_) => &self.name_purges,
            Stale::Pages { .. } => &self.page_purges,
        };
        // The threads end only after this value is dropped.
        let _sent = purges.send(Purge {
            stale,
            then: Box::new(then),
        });
    }

    /// Makes the kernel ask again for attributes, and for the names of files.
    pub fn expire_recent(&mut self, then: impl FnOnce(&mut Self) + Send + 'static) {
        self.nodes.distrust();
        let mut names = Vec::new();
        for file in self.nodes.take_recent() {
            self.device.expire_attributes(file);
            names.extend(self.nodes.unused_name(file));
        }
        self.purge(Stale::Names(names), then);
    }

    /// Decides whether to answer `ESTALE` at the end of a path. The kernel then looks all of it up again, but only once.
    pub fn must_retry(&mut self, caller: Caller, is_moved: bool) -> bool {
        self.retrying
            .retain(|_, since| since.elapsed() < RETRY_TIME);
        let must_retry = self.retrying.remove(&caller.pid).is_none() && is_moved;
        if must_retry {
            self.retrying.insert(caller.pid, Instant::now());
        }
        must_retry
    }
}

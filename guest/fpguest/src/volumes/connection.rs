//! A mount's requests to its server. Each stays here until it is answered, and is repeated on each new connection.

use std::{
    collections::VecDeque,
    io,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fp_guest::volume::{
    FileId, Hello, LockKind, MAX_UNANSWERED, Operation, Reply, Request, frame,
    port::{PacketKind, Route},
};

use super::outbox::Outbox;

/// No further request is sent while this much data is unanswered.
const MAX_SENT_BYTES: usize = 2 << 20;
/// No further write is buffered while this much data is unanswered.
const MAX_BUFFERED_BYTES: usize = 4 << 20;
/// Buffered requests are sent once they reach one of these.
const BATCH_BYTES: usize = 32 << 10;
const BATCH_REQUESTS: usize = 32;
/// How long the first part of an append waits for a rest. There may be none, or its program may be short of CPU time.
const APPEND_WAIT: Duration = Duration::from_secs(1);
/// Pause before a new connection, if no request needs one.
const IDLE_RECONNECT: Duration = Duration::from_secs(2);

/// Continues with a reply and its data.
pub type Then<T> = Box<dyn FnOnce(&mut T, Reply, &[u8]) + Send>;

/// On whose behalf a request is made. The default is the client itself.
#[derive(Debug, Clone, Copy, Default)]
pub struct Origin {
    pub thread: u32,
    /// The open file that is read or written, or 0.
    pub handle: u64,
    /// True if the program's call has returned already.
    pub is_buffered: bool,
}

pub struct Call<T> {
    pub request: Request,
    pub origin: Origin,
    pub since: Instant,
    /// True if other requests wait for the reply.
    is_probe: bool,
    data: Bytes,
    /// Absent once the call is abandoned.
    then: Option<Then<T>>,
}

impl<T> Call<T> {
    /// Other guests wait for an unlock, so it is repeated even if its program has given up.
    fn is_needed(&self) -> bool {
        self.then.is_some()
            || matches!(&self.request.operation, Some(Operation::Lock(lock)) if lock.kind() == LockKind::Unlock)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Closed(Instant),
    /// The reply to the `Hello` decides which requests may be repeated.
    Greeting,
    Open,
}

/// `T` is what the continuations of requests change.
pub struct Connection<T> {
    route: Route,
    instance: u64,
    phase: Phase,
    epoch: Option<u64>,
    last_id: u64,
    sent: VecDeque<Call<T>>,
    unsent: VecDeque<Call<T>>,
    sent_bytes: usize,
    unsent_bytes: usize,
    is_urgent: bool,
    /// Since when a reply is due.
    silent_since: Option<Instant>,
    refused_since: Option<Instant>,
    /// The beginning of the next reply.
    pub partial: Vec<u8>,
}

impl<T> Connection<T> {
    pub fn new(key: u64, instance: u64) -> Self {
        Self {
            route: Route {
                mount: key,
                number: instance as u32,
            },
            instance,
            phase: Phase::Closed(Instant::now()),
            epoch: None,
            last_id: 0,
            sent: VecDeque::new(),
            unsent: VecDeque::new(),
            sent_bytes: 0,
            unsent_bytes: 0,
            is_urgent: false,
            silent_since: None,
            refused_since: None,
            partial: Vec::new(),
        }
    }

    pub fn key(&self) -> u64 {
        self.route.mount
    }

    pub fn uses(&self, route: Route) -> bool {
        self.route == route && !matches!(self.phase, Phase::Closed(_))
    }

    pub fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub fn has_calls(&self) -> bool {
        !self.sent.is_empty() || !self.unsent.is_empty()
    }

    /// Whether the connection has ended, and is worth another attempt.
    pub fn is_interrupted(&self) -> bool {
        self.phase != Phase::Open && self.refused_since.is_none()
    }

    pub fn can_buffer(&self) -> bool {
        self.phase == Phase::Open
            && self.sent_bytes + self.unsent_bytes < MAX_BUFFERED_BYTES
            && self.sent.len() + self.unsent.len() < MAX_UNANSWERED
    }

    /// For how long requests have had no reply.
    pub fn silence(&self) -> Duration {
        self.silent_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// For how long the host has refused the volume, if it has also refused the last attempt.
    pub fn refusal(&self) -> Duration {
        self.refused_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Queues a request, and gives it its id. A buffered one waits for others.
    pub fn push(&mut self, mut request: Request, data: Bytes, origin: Origin, then: Then<T>) {
        let since = Instant::now();
        self.last_id += 1;
        request.id = self.last_id;
        self.silent_since.get_or_insert(since);

        self.unsent_bytes += data.len();
        self.unsent.push_back(Call {
            request,
            origin,
            since,
            is_probe: false,
            data,
            then: Some(then),
        });
        self.is_urgent |= !origin.is_buffered
            || self.unsent_bytes >= BATCH_BYTES
            || self.unsent.len() >= BATCH_REQUESTS;
    }

    /// Queues a question whose reply decides about the queued requests. The connection must have ended.
    pub fn push_probe(&mut self, request: Request, then: Then<T>) {
        self.push(request, Bytes::new(), Origin::default(), then);
        self.unsent.rotate_right(1);
        self.unsent[0].is_probe = true;
    }

    /// Expects another epoch. Returns the id of the last request so far.
    pub fn become_new_client(&mut self) -> u64 {
        self.epoch = None;
        self.last_id
    }

    /// Returns the newest request, if it is buffered and no server has seen it.
    pub fn last_buffered(&mut self) -> Option<&mut Request> {
        // Repeated requests are urgent.
        if self.is_urgent {
            return None;
        }
        let call = self.unsent.back_mut()?;
        Some(&mut call.request)
    }

    /// Takes back the newest request if it is a buffered append to `file`, and returns its data.
    pub fn take_buffered_append(&mut self, file: FileId) -> Option<Bytes> {
        self.last_buffered()
            .filter(|last| last.file == file && last.is_append())?;
        let call = self.unsent.pop_back()?;
        self.unsent_bytes -= call.data.len();
        Some(call.data)
    }

    /// Returns the continuation of the newest buffered request.
    pub fn last_buffered_continuation(&mut self) -> Option<&mut Then<T>> {
        let calls = self.sent.iter_mut().chain(&mut self.unsent).rev();
        calls
            .filter(|call| call.origin.is_buffered)
            .find_map(|call| call.then.as_mut())
    }

    /// Lets the next [`Self::send`] include buffered requests.
    pub fn hurry(&mut self) {
        self.is_urgent = !self.unsent.is_empty();
    }

    /// Hurries if a buffered request has waited for `delay`.
    pub fn hurry_after(&mut self, delay: Duration) {
        let awaits_rest =
            |call: &Call<T>| call.request.is_append() && call.since.elapsed() < APPEND_WAIT;
        if self.unsent.back().is_some_and(awaits_rest) {
            return;
        }
        self.is_urgent |= self
            .unsent
            .front()
            .is_some_and(|call| call.since.elapsed() >= delay);
    }

    /// Connects, or sends the requests that are due. The server keeps open files only for a connection.
    pub fn send(&mut self, outbox: &mut Outbox, has_open_files: bool) {
        match self.phase {
            _ if !outbox.has_session() => {}
            Phase::Open if self.is_urgent => self.send_calls(outbox),
            Phase::Closed(since) => {
                let must_reopen =
                    has_open_files && self.is_interrupted() && since.elapsed() > IDLE_RECONNECT;
                if self.has_calls() || must_reopen {
                    self.send_hello(outbox);
                }
            }
            Phase::Open | Phase::Greeting => {}
        }
    }

    fn send_hello(&mut self, outbox: &mut Outbox) {
        self.route.number = self.route.number.wrapping_add(1);
        self.phase = Phase::Greeting;

        let hello = Hello {
            mount: self.route.mount,
            instance: self.instance,
        };
        let request = Request {
            operation: Some(Operation::Hello(hello)),
            ..Request::default()
        };
        let mut head = Vec::new();
        frame::put_head(&mut head, &request, 0);
        outbox.push(PacketKind::Data, self.route, &head, Bytes::new());
    }

    fn send_calls(&mut self, outbox: &mut Outbox) {
        let mut batch = Vec::with_capacity(256);
        while self.sent.len() < MAX_UNANSWERED
            && self.sent_bytes < MAX_SENT_BYTES
            && let is_probing = self.sent.back().is_some_and(|call| call.is_probe)
            && let Some(call) = self
                .unsent
                .pop_front_if(|call| call.is_probe || !is_probing)
        {
            frame::put_head(&mut batch, &call.request, call.data.len());
            if batch.len() + call.data.len() < BATCH_BYTES {
                batch.extend_from_slice(&call.data);
            } else {
                outbox.push(PacketKind::Data, self.route, &batch, call.data.clone());
                batch.clear();
            }

            self.unsent_bytes -= call.data.len();
            self.sent_bytes += call.data.len();
            self.sent.push_back(call);
        }

        if !batch.is_empty() {
            outbox.push(PacketKind::Data, self.route, &batch, Bytes::new());
        }
        self.hurry();
    }

    /// Handles the reply to the `Hello`. Returns whether the server still has this client's locks.
    pub fn open(&mut self, epoch: u64) -> bool {
        self.phase = Phase::Open;
        self.refused_since = None;
        self.epoch
            .replace(epoch)
            .is_none_or(|before| before == epoch)
    }

    /// Removes the request that a reply answers, and returns its continuation.
    pub fn complete(&mut self, id: u64) -> io::Result<Option<Then<T>>> {
        let call = self.sent.pop_front_if(|call| call.request.id == id);
        let call = call.ok_or_else(|| io::Error::other("a reply is out of order"))?;

        self.sent_bytes -= call.data.len();
        self.silent_since = self.has_calls().then(Instant::now);
        Ok(call.then)
    }

    /// Handles the end of a route.
    pub fn close(&mut self, route: Route, is_refused: bool) {
        if !self.uses(route) {
            return;
        }
        self.rewind();
        self.refused_since = is_refused.then(|| self.refused_since.unwrap_or_else(Instant::now));
    }

    /// Handles a new session. The guest may have been paused, or may be on another host.
    pub fn restart(&mut self) {
        self.rewind();
        self.refused_since = None;
        self.silent_since = self.has_calls().then(Instant::now);
    }

    fn rewind(&mut self) {
        self.phase = Phase::Closed(Instant::now());
        self.partial.clear();

        self.sent.append(&mut self.unsent);
        self.unsent = std::mem::take(&mut self.sent);
        self.sent_bytes = 0;
        self.drop_abandoned();
    }

    /// Gives requests up, and returns their continuations. The server may still carry out those that it has.
    pub fn abandon(&mut self, mut is_chosen: impl FnMut(&Call<T>) -> bool) -> Vec<Then<T>> {
        let calls = self.sent.iter_mut().chain(&mut self.unsent);
        let chosen = calls.filter(|call| call.then.is_some() && is_chosen(call));
        let abandoned = chosen.filter_map(|call| call.then.take()).collect();

        self.drop_abandoned();
        abandoned
    }

    /// Also gives the unlocks up. A VM without permission has no locks.
    pub fn drop_unlocks(&mut self) {
        self.unsent.retain(|call| call.then.is_some());
    }

    fn drop_abandoned(&mut self) {
        self.unsent.retain(Call::is_needed);
        self.unsent_bytes = self.unsent.iter().map(|call| call.data.len()).sum();
        self.hurry();
    }
}

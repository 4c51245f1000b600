//! Writes packets to the port, without ever waiting.

use std::{
    collections::VecDeque,
    fs::File,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use fp_guest::volume::port::{Greeting, Header, MAX_TO_HOST, OVERHEAD, PacketKind, Route};
use rustix::io::{Errno, write};

/// How long to wait for a greeting before asking for one.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
const PAGE_BYTES: usize = 4096;

pub struct Outbox {
    port: Arc<File>,
    session: Option<u64>,
    asked_at: Instant,
    queue: VecDeque<Bytes>,
    /// Small pieces behind the queue, which share one write.
    tail: BytesMut,
}

impl Outbox {
    pub fn new(port: Arc<File>) -> Self {
        Self {
            port,
            session: None,
            asked_at: Instant::now(),
            queue: VecDeque::new(),
            tail: BytesMut::new(),
        }
    }

    pub fn has_session(&self) -> bool {
        self.session.is_some()
    }

    pub fn begin_session(&mut self, greeting: Greeting) {
        self.session = Some(greeting.session);
        self.tail.put_slice(&greeting.to_bytes());
    }

    pub fn end_session(&mut self) {
        self.session = None;
        self.asked_at = Instant::now();
        self.queue.clear();
        self.tail.clear();
    }

    /// Without a session, ends the one that the host may still have with an earlier client.
    pub fn ask_for_session(&mut self) {
        if !self.has_session()
            && self.queue.is_empty()
            && self.asked_at.elapsed() > GREETING_TIMEOUT
        {
            self.asked_at = Instant::now();
            self.queue.push_back(vec![0; MAX_TO_HOST + OVERHEAD].into());
        }
    }

    /// Queues a packet whose payload is `head` and `data`. Only `head` is copied.
    pub fn push(&mut self, kind: PacketKind, route: Route, head: &[u8], data: Bytes) {
        let Some(session) = self.session else {
            return;
        };

        let length = head.len() + data.len();
        Header {
            kind,
            route,
            length,
        }
        .put(&mut self.tail);
        self.tail.put_slice(head);
        if !data.is_empty() {
            self.queue.extend([self.tail.split().freeze(), data]);
        }
        self.tail.put_u64_le(session);
    }

    /// Writes as much as the port takes.
    pub fn flush(&mut self) {
        if !self.tail.is_empty() {
            self.queue.push_back(self.tail.split().freeze());
        }

        while let Some(bytes) = self.queue.front_mut() {
            let written = match write(&self.port, bytes) {
                // The driver needs contiguous memory.
                Err(Errno::NOMEM) => write(&self.port, &bytes[..bytes.len().min(PAGE_BYTES)]),
                written => written,
            };
            // The next reply, or the timer, continues.
            let Ok(count @ 1..) = written else {
                return;
            };

            bytes.advance(count);
            if bytes.is_empty() {
                self.queue.pop_front();
            }
        }
    }
}

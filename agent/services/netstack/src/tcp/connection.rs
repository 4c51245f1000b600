//! The life of one TCP connection, from the guest's SYN until neither the guest nor its `TcpStream` needs it.
//!
//! No timer ends a connection that its stream still holds, because a guest may be paused for any time.

use std::{
    io,
    task::{Context, Poll, Waker},
    time::Duration,
};

use smoltcp::{
    socket::tcp::{RecvError, State},
    wire::{TcpControl, TcpRepr, TcpSeqNumber},
};

use super::{
    segment::Ends,
    socket::{Buffers, Socket},
};
use crate::{icmp::IcmpReport, output::Output};

/// Number of segments that a connection sends before the next one has its turn.
const SEGMENTS_PER_TURN: usize = 16;
/// How long a reset waits for the guest to take the bytes before it. A server may explain why it resets.
const RESET_DELAY: Duration = Duration::from_secs(2);
/// Interval of probes after the guest's FIN. A guest forgets a closed socket silently if the server never ends its side.
const PROBE_INTERVAL: Duration = Duration::from_secs(75);

/// What has become of the connection's `TcpStream`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Present,
    Dropped,
    /// Dropped before both sides had ended. The guest gets a reset at this time at the latest.
    Resetting(Duration),
}

/// When a connection needs its next turn.
pub enum NextTurn {
    Now,
    At(Duration),
    /// After a segment from the guest, or a call of its stream.
    OnChange,
}

pub struct Connection {
    pub(super) ends: Ends,
    /// The guest's first segment, without data.
    syn: TcpRepr<'static>,
    /// `None` until the connection is accepted.
    socket: Option<Box<Socket>>,
    /// The acknowledgment in the guest's last segment.
    acknowledged: Option<TcpSeqNumber>,
    owner: Owner,
    /// True once the guest has ended its direction.
    pub has_fin: bool,
    /// True once no more segments are exchanged. The socket may still have bytes for the stream.
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// Waits for `is_closed`.
    watcher: Option<Waker>,
}

impl Connection {
    pub(super) fn new(ends: Ends, syn: &TcpRepr<'_>) -> Self {
        Self {
            ends,
            syn: TcpRepr {
                payload: &[],
                sack_ranges: [None; 3],
                ..*syn
            },
            socket: None,
            acknowledged: None,
            owner: Owner::Present,
            has_fin: false,
            is_closed: false,
            reader: None,
            writer: None,
            watcher: None,
        }
    }

    pub(super) fn has_begun_with(&self, syn: &TcpRepr<'_>) -> bool {
        self.syn.seq_number == syn.seq_number
    }

    pub(super) fn awaits_verdict(&self) -> bool {
        self.socket.is_none() && !self.is_closed
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(super) fn is_finished(&self) -> bool {
        self.is_closed && self.owner != Owner::Present
    }

    pub(super) fn accept(&mut self, buffers: Buffers, seed: u64, output: &mut Output) {
        let Some(mut socket) = Socket::listen(self.ends, buffers, seed, output) else {
            return self.close();
        };

        // The time does not matter, because a SYN starts no timer.
        socket.receive(&self.ends.packet(&self.syn), Duration::ZERO, output);
        self.socket = Some(Box::new(socket));
    }

    pub fn fail(&mut self, error: io::ErrorKind, output: &mut Output) {
        if let Some(report) = IcmpReport::of_routing(error) {
            report.send(&self.ends.packet(&self.syn), output);
            self.close();
        } else if error == io::ErrorKind::TimedOut {
            self.close();
        }
    }

    pub(super) fn release(&mut self) {
        self.owner = Owner::Dropped;
    }

    /// Ends the connection without a segment to the guest.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        if let Some(socket) = &mut self.socket {
            socket.tcp().abort();
        }

        for waker in [&mut self.reader, &mut self.writer, &mut self.watcher] {
            wake(waker);
        }
    }

    /// Handles a segment from the guest. `packet` is its IP packet.
    pub(super) fn receive(
        &mut self,
        packet: &[u8],
        segment: &TcpRepr<'_>,
        now: Duration,
        output: &mut Output,
    ) {
        let Some(socket) = &mut self.socket else {
            if segment.control == TcpControl::Rst {
                self.close();
            }
            return;
        };

        // smoltcp takes repeated acknowledgments for lost data. If only its FIN is open, it then never sends that again.
        let previous = std::mem::replace(&mut self.acknowledged, segment.ack_number);
        let is_repeated = previous == segment.ack_number && segment.is_empty();
        if is_repeated && socket.awaits_only_fin() {
            return;
        }

        if segment.control == TcpControl::Fin {
            self.has_fin = true;
            socket.tcp().set_keep_alive(Some(PROBE_INTERVAL.into()));
        }
        socket.receive(packet, now, output);

        let tcp = socket.tcp();
        // A reset during the handshake makes the socket listen again.
        if matches!(tcp.state(), State::Closed | State::Listen) {
            return self.close();
        }
        if tcp.can_recv() || !tcp.may_recv() {
            wake(&mut self.reader);
        }
        if tcp.can_send() {
            wake(&mut self.writer);
        }
    }

    /// Sends some of the segments that are due.
    pub(super) fn take_turn(&mut self, now: Duration, output: &mut Output) -> NextTurn {
        if self.is_closed {
            return NextTurn::OnChange;
        }
        let Some(socket) = &mut self.socket else {
            if self.owner != Owner::Present {
                self.ends.reset(&self.syn, output);
                self.close();
            }
            return NextTurn::OnChange;
        };

        if (0..SEGMENTS_PER_TURN)
            .all(|_| !output.has_room_for_segments() || socket.send(now, output))
        {
            return NextTurn::Now;
        }

        let mut deadline = socket.deadline(now);
        match socket.tcp().state() {
            // At the end of TIME-WAIT, smoltcp would discard the bytes that the stream has not read yet.
            State::Closed | State::TimeWait => {
                self.close();
                return NextTurn::OnChange;
            }
            State::Closing | State::LastAck => {}
            _ if self.owner == Owner::Present => {}
            _ => {
                let reset_at = match self.owner {
                    Owner::Resetting(at) => at,
                    _ => now + RESET_DELAY,
                };
                if reset_at <= now || socket.tcp().send_queue() == 0 {
                    socket.tcp().abort();
                    return NextTurn::Now;
                }

                self.owner = Owner::Resetting(reset_at);
                deadline = Some(deadline.map_or(reset_at, |at| at.min(reset_at)));
            }
        }
        deadline.map_or(NextTurn::OnChange, NextTurn::At)
    }

    fn socket(&mut self) -> io::Result<&mut Socket> {
        let socket = self.socket.as_deref_mut();
        socket.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    pub fn window(&mut self) -> usize {
        self.socket()
            .map_or(0, |socket| socket.tcp().recv_capacity())
    }

    pub fn poll_established(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let tcp = self.socket()?.tcp();
        match tcp.state() {
            State::SynReceived => wait(&mut self.writer, context),
            State::Closed if !tcp.can_recv() => {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            }
            _ => Poll::Ready(Ok(())),
        }
    }

    pub fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        limit: usize,
        sink: &mut dyn FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        let tcp = self.socket()?.tcp();
        if !tcp.can_recv() {
            return match tcp.recv_slice(&mut []) {
                Ok(_) => wait(&mut self.reader, context),
                Err(RecvError::Finished) => Poll::Ready(Ok(())),
                Err(RecvError::InvalidState) => {
                    Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
                }
            };
        }

        let mut left = limit;
        while left > 0 && tcp.can_recv() {
            let taken = tcp.recv(|bytes| {
                let count = bytes.len().min(left);
                sink(&bytes[..count]);
                (count, count)
            });
            left -= taken.map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }

    pub fn poll_write(
        &mut self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.socket()?.tcp().send_slice(bytes) {
            Ok(0) if !bytes.is_empty() => wait(&mut self.writer, context),
            Ok(count) => Poll::Ready(Ok(count)),
            Err(_) => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    pub fn shutdown(&mut self) {
        if let Some(socket) = &mut self.socket {
            socket.tcp().close();
        }
    }

    pub fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.is_closed {
            return Poll::Ready(());
        }
        wait(&mut self.watcher, context)
    }
}

fn wait<T>(waker: &mut Option<Waker>, context: &Context<'_>) -> Poll<T> {
    *waker = Some(context.waker().clone());
    Poll::Pending
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

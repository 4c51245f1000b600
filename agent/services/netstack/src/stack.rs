//! The interface of a guest's network: bytes of the link in and out, and datagrams for the guest.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
    task::Waker,
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    datagram::{Datagram, DatagramKind, answer_ping, rebuild},
    icmp::IcmpReport,
    input::split_frame,
    network::{Network, Request, Settings},
    output::Output,
    stream::TcpStream,
};

/// Maximum number of events of one [`Stack::receive`]. Each costs the caller far more than a frame costs the stack.
const MAX_EVENTS: usize = 32;

/// What the guest asks for.
#[derive(Debug)]
pub enum Event {
    /// The guest has sent a SYN, and waits for the answer.
    Connection(TcpStream),
    Datagram(Datagram),
}

/// The network of one guest. Clones share it. All times count from one moment that the caller chooses.
#[derive(Clone)]
pub struct Stack(Arc<Mutex<Network>>);

impl Stack {
    /// `seed` determines the initial sequence numbers of TCP.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Network::new(seed))))
    }

    /// Handles frames from the start of `bytes`. Returns the number of bytes that it has used, and their events. It stops
    /// before an incomplete frame, after some events, and while the guest does not [take its answers](Self::is_blocked).
    /// Call [`transmit`](Self::transmit) afterwards.
    ///
    /// # Errors
    /// Fails if the bytes are not frames. The link is then of no further use.
    pub fn receive(
        &self,
        bytes: &[u8],
        settings: Settings<'_>,
        now: Duration,
    ) -> io::Result<(usize, Vec<Event>)> {
        let mut network = self.0.lock();
        let mut requests = Vec::new();
        let mut rest = bytes;

        while requests.len() < MAX_EVENTS
            && network.output.has_room_for_answers()
            && let Some((frame, next)) = split_frame(rest)?
        {
            requests.extend(network.receive(frame, settings, now));
            rest = next;
        }

        let events = requests.into_iter().map(|request| match request {
            Request::Connection(id, ends) => {
                Event::Connection(TcpStream::new(Arc::clone(&self.0), id, ends))
            }
            Request::Datagram(datagram) => Event::Datagram(datagram),
        });
        Ok((bytes.len() - rest.len(), events.collect()))
    }

    /// True while so many frames wait for the guest that the stack takes none from it.
    pub fn is_blocked(&self) -> bool {
        !self.0.lock().output.has_room_for_answers()
    }

    /// Passes one batch of waiting bytes to `write`, which returns how many it has taken. Returns that number, or 0 if
    /// nothing waits. `waker` is woken when there is something new to transmit.
    ///
    /// # Errors
    /// Returns the error of `write`. The bytes then stay queued.
    pub fn transmit(
        &self,
        now: Duration,
        waker: &Waker,
        write: &mut dyn FnMut(&[u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let network = &mut *self.0.lock();
        network.fragments.expire(now);
        network.connections.dispatch(now, &mut network.output);
        network.transmitter = Some(waker.clone());

        if network.output.queued().is_empty() {
            return Ok(0);
        }
        let count = write(network.output.queued())?;
        network.output.consume(count);
        Ok(count)
    }

    /// Withdraws the waker of [`transmit`](Self::transmit), for a task that is about to call it again anyway.
    pub fn clear_waker(&self) {
        self.0.lock().transmitter = None;
    }

    /// When [`transmit`](Self::transmit) must be called at the latest.
    pub fn deadline(&self) -> Option<Duration> {
        let network = self.0.lock();
        let deadlines = [network.connections.deadline(), network.fragments.deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// Sends a UDP datagram to the guest.
    pub fn send_udp(&self, from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) {
        self.send(|output| output.udp(from, to, payload));
    }

    /// Sends the ICMP message of an echo reply to the guest. `to` is the source of the ping.
    pub fn send_echo_reply(&self, from: Ipv4Addr, to: SocketAddrV4, message: &[u8]) {
        self.send(|output| answer_ping(from, to, message, output));
    }

    /// Tells the guest that the destination of a datagram is unreachable.
    pub fn reject(&self, datagram: &Datagram) {
        self.send(|output| datagram.reject(output));
    }

    /// Passes on an error about a datagram that the guest has sent earlier, whose payload began with `payload`.
    pub fn report(
        &self,
        report: IcmpReport,
        kind: DatagramKind,
        from: SocketAddrV4,
        to: SocketAddrV4,
        payload: &[u8],
    ) {
        self.send(|output| report.send(&rebuild(kind, from, to, payload), output));
    }

    /// Drops the packet if the guest has no room for it, as any network does.
    fn send(&self, append: impl FnOnce(&mut Output)) {
        let mut network = self.0.lock();
        if network.output.has_room_for_datagrams() {
            append(&mut network.output);
            network.wake_transmitter();
        }
    }
}

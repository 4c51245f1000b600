//! TCP, with smoltcp as the guest.

use std::{
    collections::VecDeque,
    io,
    task::{Context, Poll, Waker},
    time::Duration,
};

use proptest::prelude::*;
use smoltcp::{
    iface::{Config, Interface, SocketHandle, SocketSet},
    phy::{Device, DeviceCapabilities, RxToken, TxToken},
    socket::tcp::{Socket, SocketBuffer, State},
    time::Instant,
    wire::{IpCidr, IpProtocol, TcpPacket},
};

use super::wire::{CLIENT, Frame, MAC, MAX_CONNECTIONS, SERVER, Wire, arp_request, from_guest};
use crate::{
    Event, Stack, TcpStream,
    addresses::{GATEWAY, GUEST},
};

const STEP: Duration = Duration::from_millis(50);
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct Card {
    received: VecDeque<Frame>,
    sent: Vec<Frame>,
    mtu: usize,
}

struct Received(Frame);
struct Sent<'a>(&'a mut Vec<Frame>);

impl Device for Card {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sent<'a>;

    fn receive(&mut self, _now: Instant) -> Option<(Received, Sent<'_>)> {
        Some((Received(self.received.pop_front()?), Sent(&mut self.sent)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        Some(Sent(&mut self.sent))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.max_transmission_unit = self.mtu + 14;
        capabilities
    }
}

impl RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        write(self.0.push_mut(vec![0; length]))
    }
}

struct World {
    wire: Wire,
    card: Card,
    interface: Interface,
    sockets: SocketSet<'static>,
    /// The connections that the stack has reported.
    streams: Vec<TcpStream>,
    /// What happens to the next frames: see [`World::disturb`].
    faults: Vec<u8>,
}

impl World {
    fn new() -> Self {
        Self::with_mtu(1500)
    }

    fn with_mtu(mtu: usize) -> Self {
        let mut card = Card {
            mtu,
            ..Card::default()
        };
        let mut interface = Interface::new(Config::new(MAC.into()), &mut card, Instant::ZERO);
        interface.update_ip_addrs(|all| all.extend([IpCidr::new(GUEST.into(), 24)]));
        interface
            .routes_mut()
            .add_default_ipv4_route(GATEWAY)
            .unwrap();

        Self {
            wire: Wire::new(),
            card,
            interface,
            sockets: SocketSet::new(Vec::new()),
            streams: Vec::new(),
            faults: Vec::new(),
        }
    }

    /// Returns a world with one established connection.
    fn connected() -> (Self, SocketHandle, TcpStream) {
        Self::connected_with_mtu(1500)
    }

    fn connected_with_mtu(mtu: usize) -> (Self, SocketHandle, TcpStream) {
        let mut world = Self::with_mtu(mtu);
        let client = world.connect(CLIENT.port());
        let stream = world.streams.remove(0);

        assert!(stream.poll_accept(&mut context()).is_pending());
        world.settle();
        assert!(matches!(
            stream.poll_accept(&mut context()),
            Poll::Ready(Ok(()))
        ));
        (world, client, stream)
    }

    fn connect(&mut self, port: u16) -> SocketHandle {
        let buffer = || SocketBuffer::new(vec![0; 60_000]);
        let mut socket = Socket::new(buffer(), buffer());
        socket
            .connect(self.interface.context(), SERVER, port)
            .unwrap();

        let client = self.sockets.add(socket);
        self.settle();
        client
    }

    fn socket(&mut self, client: SocketHandle) -> &mut Socket<'static> {
        self.sockets.get_mut(client)
    }

    /// Loses, repeats and reorders frames.
    fn disturb(&mut self, frames: Vec<Frame>) -> Vec<Frame> {
        let mut passed = Vec::new();
        for frame in frames {
            // smoltcp does not always repeat a lost FIN. The stack makes up for that, but this guest does not.
            let is_guests_fin =
                frame[6..12] == MAC.0 && frame.get(47).is_some_and(|flags| flags & 1 != 0);
            match self.faults.pop() {
                _ if is_guests_fin => passed.push(frame),
                Some(0) => {}
                Some(1) => passed.extend([frame.clone(), frame]),
                Some(2) => passed.insert(0, frame),
                _ => passed.push(frame),
            }
        }
        passed
    }

    fn step(&mut self) {
        self.wire.now += STEP;
        let frames = self.disturb(self.wire.take());
        self.card.received.extend(frames);

        let now = Instant::from_micros(self.wire.now.as_micros() as i64);
        self.interface.poll(now, &mut self.card, &mut self.sockets);

        let frames = std::mem::take(&mut self.card.sent);
        let frames = self.disturb(frames);
        for event in self.wire.send(&frames) {
            match event {
                Event::Connection(stream) => self.streams.push(stream),
                Event::Datagram(datagram) => panic!("{datagram:?}"),
            }
        }
    }

    fn settle(&mut self) {
        (0..5).for_each(|_| self.step());
    }

    fn pass(&mut self, time: Duration) {
        self.wire.now += time;
        // The guest's ARP cache has expired, and smoltcp would drop its answers.
        self.wire.send(&arp_request(MAC, GATEWAY));
        self.settle();
    }

    /// Returns what the guest has received.
    fn read(&mut self, client: SocketHandle) -> Vec<u8> {
        let mut bytes = vec![0; self.socket(client).recv_queue()];
        let _nothing = self.socket(client).recv_slice(&mut bytes);
        bytes
    }
}

fn context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// Returns the bytes that wait in a stream, and then how it ends.
fn read(stream: &TcpStream) -> (Vec<u8>, Poll<Result<(), io::ErrorKind>>) {
    let mut bytes = Vec::new();
    loop {
        let before = bytes.len();
        let polled = stream.poll_read(&mut context(), 9000, &mut |piece| bytes.extend(piece));
        if bytes.len() == before {
            return (bytes, polled.map_err(|error| error.kind()));
        }
    }
}

fn write(stream: &TcpStream, bytes: &[u8]) -> usize {
    match stream.poll_write(&mut context(), bytes) {
        Poll::Ready(count) => count.unwrap(),
        Poll::Pending => 0,
    }
}

#[test]
fn a_syn_gets_no_answer_until_its_verdict_and_a_refusal_is_a_reset() {
    let mut world = World::new();
    let client = world.connect(CLIENT.port());
    world.pass(HOUR);
    assert_eq!(world.socket(client).state(), State::SynSent);
    assert_eq!(world.streams.len(), 1);
    assert_eq!(world.streams[0].destination(), SERVER);

    world.streams.clear();
    world.step();
    assert_eq!(world.socket(client).state(), State::Closed);
}

#[test]
fn a_silent_server_is_no_refusal_and_the_next_syn_tries_again() {
    let mut world = World::new();
    let client = world.connect(CLIENT.port());
    world.streams.remove(0).fail(io::ErrorKind::TimedOut);

    world.pass(HOUR);
    assert_eq!(world.socket(client).state(), State::SynSent);
    assert_eq!(world.streams.len(), 1);
}

#[test]
fn connections_beyond_the_limit_are_refused_until_others_end() {
    let mut world = World::new();
    for port in 1..=MAX_CONNECTIONS {
        world.connect(port as u16);
    }
    let refused = world.connect(100);
    assert_eq!(world.socket(refused).state(), State::Closed);

    world.streams.pop();
    let admitted = world.connect(101);
    assert_eq!(world.socket(admitted).state(), State::SynSent);
}

#[test]
fn a_reset_comes_after_the_bytes_before_it_in_both_directions() {
    let (mut world, client, stream) = World::connected();
    world.socket(client).send_slice(b"last").unwrap();
    world.settle();
    world.socket(client).abort();
    world.settle();
    let reset = Poll::Ready(Err(io::ErrorKind::ConnectionReset));
    assert_eq!(read(&stream), (b"last".to_vec(), reset));
    assert!(stream.poll_closed(&mut context()).is_ready());

    let (mut world, client, stream) = World::connected();
    write(&stream, b"why");
    drop(stream);
    world.settle();
    assert_eq!(world.socket(client).state(), State::Closed);
    assert_eq!(world.read(client), b"why");
}

#[test]
fn a_guest_that_does_not_read_cannot_put_off_a_reset() {
    let (mut world, client, stream) = World::connected();
    write(&stream, &[0; 100_000]);
    drop(stream);
    world.settle();

    world.pass(Duration::from_secs(2));
    assert_eq!(world.socket(client).state(), State::Closed);
    assert_eq!(world.wire.stack.deadline(), None);
}

#[test]
fn a_fork_gets_a_reset_for_an_inherited_connection() {
    let (mut world, client, _parents) = World::connected();
    world.wire.stack = Stack::new(2);

    world.socket(client).send_slice(b"x").unwrap();
    world.settle();
    assert_eq!(world.socket(client).state(), State::Closed);
    assert!(world.streams.is_empty());
}

#[test]
fn a_connection_that_the_guest_has_forgotten_ends() {
    // After a reboot, the guest uses the same port again.
    let (mut world, client, stream) = World::connected();
    world.sockets.remove(client);
    world.connect(CLIENT.port());
    assert!(stream.poll_closed(&mut context()).is_ready());
    assert_eq!(world.streams.len(), 1);

    // The guest has closed its socket, and the server never does.
    let (mut world, client, stream) = World::connected();
    world.socket(client).close();
    world.pass(HOUR);
    world.pass(HOUR);
    assert!(stream.poll_closed(&mut context()).is_pending());
    world.sockets.remove(client);
    world.pass(HOUR);
    assert!(stream.poll_closed(&mut context()).is_ready());
}

#[test]
fn a_connection_survives_a_pause_of_a_day() {
    let (mut world, client, stream) = World::connected();
    write(&stream, b"wake up");
    for _ in 0..24 * 60 {
        world.wire.now += HOUR / 60;
        world.wire.take();
    }

    world.pass(HOUR / 60);
    assert_eq!(world.read(client), b"wake up");
    assert_eq!(world.socket(client).state(), State::Established);
}

#[test]
fn a_lost_fin_is_sent_again_after_repeated_acknowledgments() {
    let (mut world, client, stream) = World::connected();
    write(&stream, b"all");
    world.card.received.extend(world.wire.take());
    world.socket(client).set_ack_delay(None);
    world
        .interface
        .poll(Instant::from_secs(1), &mut world.card, &mut world.sockets);
    let acknowledgment = world.card.sent.remove(0);

    stream.shutdown();
    world.wire.take();
    world.wire.send(&vec![acknowledgment; 5]);
    world.wire.take();

    world.pass(Duration::from_secs(2));
    assert_eq!(world.socket(client).state(), State::CloseWait);
}

#[test]
fn bytes_wait_for_a_slow_server_after_both_sides_have_ended() {
    let (mut world, client, stream) = World::connected();
    stream.shutdown();
    world.settle();
    world.socket(client).send_slice(b"late").unwrap();
    world.socket(client).close();
    world.settle();

    world.pass(HOUR);
    assert_eq!(read(&stream), (b"late".to_vec(), Poll::Ready(Ok(()))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The stream is dropped as soon as both directions have ended, as the proxy does.
    #[test]
    fn all_bytes_arrive_in_order_whatever_happens_to_frames(
        up in 0..300_000_usize,
        down in 0..300_000_usize,
        faults in prop::collection::vec(0..20_u8, 0..400),
        mtu in prop::sample::select(&[1500, 16_384, 30_720]),
    ) {
        let content: Vec<u8> = (0..up.max(down)).map(|index| (index % 251) as u8).collect();
        let (mut world, client, stream) = World::connected_with_mtu(mtu);
        world.faults = faults;
        let mut stream = Some(stream);
        let mut to_upload = &content[..up];
        let mut to_download = &content[..down];
        let mut uploaded = Vec::new();
        let mut downloaded = Vec::new();

        while stream.is_some() || world.socket(client).may_recv() {
            prop_assert!(world.wire.now < HOUR, "the connection stalls");
            let socket = world.socket(client);
            to_upload = &to_upload[socket.send_slice(to_upload).unwrap_or(0)..];
            if to_upload.is_empty() && socket.send_queue() == 0 {
                socket.close();
            }

            if let Some(open) = &stream {
                if !to_download.is_empty() {
                    to_download = &to_download[write(open, to_download)..];
                }
                if to_download.is_empty() {
                    open.shutdown();
                }
                let (bytes, end) = read(open);
                uploaded.extend(bytes);
                stream.take_if(|_| end.is_ready() && to_download.is_empty());
            }

            world.step();
            downloaded.extend(world.read(client));
        }
        prop_assert!(uploaded == content[..up] && downloaded == content[..down]);
    }
}

#[test]
fn segments_are_as_long_as_the_guest_allows() {
    for (mtu, longest) in [(1500, 1514), (16_384, 16_398), (65_000, 30_734)] {
        let (world, _client, stream) = World::connected_with_mtu(mtu);
        assert!(stream.poll_write(&mut context(), &[7; 50_000]).is_ready());
        assert_eq!(world.wire.take().iter().map(Vec::len).max(), Some(longest));
    }
}

#[test]
fn a_fin_at_the_edge_of_a_scaled_window_loses_no_bytes() {
    const SCALE: usize = 4;
    let (mut world, client, stream) = World::connected_with_mtu(30_720);
    world.socket(client).send_slice(b"first").unwrap();
    world.step();
    let answer = world.wire.take().remove(0);
    let answer = TcpPacket::new_checked(&answer[34..]).unwrap();
    let offered = usize::from(answer.window_len()) << SCALE;
    assert!(offered > 64 << 10);

    // With 11 further bytes, the stack has a multiple of its window's unit, and so rounds the rest down the most.
    let content = vec![7; offered];
    let mut sent = 0;
    for piece in std::iter::once(&content[..11]).chain(content[11..].chunks(30_000)) {
        let mut segment = TcpPacket::new_unchecked([&[0; 20], piece].concat());
        segment.set_src_port(CLIENT.port());
        segment.set_dst_port(SERVER.port());
        segment.set_header_len(20);
        segment.set_seq_number(answer.ack_number() + sent);
        segment.set_ack_number(answer.seq_number());
        segment.set_ack(true);
        sent += piece.len();
        segment.set_fin(sent == offered);

        world.wire.send(&from_guest(|output| {
            output.ip(GUEST, *SERVER.ip(), IpProtocol::Tcp, &segment.into_inner());
        }));
        world.wire.take();
    }

    let (bytes, end) = read(&stream);
    assert_eq!((bytes.len(), end), (5 + offered, Poll::Ready(Ok(()))));
}

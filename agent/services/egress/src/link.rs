//! Serves the link of one VM: the socket over which QEMU passes the frames of the guest's network card.
//!
//! One task runs the VM's network stack and all its connections. So a VM gets one share of the proxy's threads, however
//! many connections it opens, and a panic ends only its own link.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    mem::MaybeUninit,
    net::SocketAddrV4,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use domain::egress::Verdict;
use futures::{
    FutureExt as _, StreamExt as _,
    future::{AbortHandle, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use netstack::{Datagram, DatagramKind, Event, Settings, Stack};
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use tokio::{
    io::{AsyncRead as _, ReadBuf},
    net::UnixStream,
    sync::mpsc,
    task::yield_now,
    time::{Instant, Sleep, sleep_until},
};

use crate::{
    datagram,
    guest_port::{GuestPort, Packet, Usage},
    guest_stream::GuestStream,
    proxy::Proxy,
    tcp,
    vm::{Slot, Vm},
};

/// Maximum number of bytes that one step reads.
const READ: usize = 64 << 10;
/// Number of steps after which other VMs have their turn.
const STEPS_PER_TURN: usize = 4;
/// Number of packets that wait in one UDP or ping socket. Further ones are dropped.
const PORT_QUEUE: usize = 1024;
/// A socket with at most so many packets has made one exchange, such as the lookup of a name.
const BRIEF_PACKETS: u64 = 4;
/// How many connections exist beyond the VM's limit, while they are refused or end.
const SPARE: usize = 128;

/// Identifies a UDP or ping socket of the guest.
type PortKey = (DatagramKind, SocketAddrV4);

struct Port<'a> {
    queue: mpsc::Sender<Packet>,
    usage: Arc<Mutex<Usage>>,
    flow: AbortHandle,
    slots: [Slot<'a>; 3],
}

struct Link<'a> {
    proxy: &'a Proxy,
    vm: &'a Arc<Vm>,
    socket: UnixStream,
    stack: Stack,
    /// The origin of the stack's times.
    start: Instant,
    timer: Pin<Box<Sleep>>,
    /// Bytes from QEMU that the stack has not taken yet.
    unread: Vec<u8>,
    /// Serve the connections and sockets. That of a socket returns its key, unless it was evicted.
    flows: FuturesUnordered<BoxFuture<'a, Option<PortKey>>>,
    ports: BTreeMap<PortKey, Port<'a>>,
}

/// Runs until QEMU closes the link or sends something else than frames. All connections end with it.
pub async fn serve(proxy: Arc<Proxy>, vm: Arc<Vm>, socket: UnixStream) -> io::Result<()> {
    let seed = generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
    let start = Instant::now();
    let mut link = Link {
        proxy: &proxy,
        vm: &vm,
        socket,
        stack: Stack::new(u64::from_ne_bytes(seed.expose())),
        start,
        timer: Box::pin(sleep_until(start)),
        unread: Vec::new(),
        flows: FuturesUnordered::new(),
        ports: BTreeMap::new(),
    };

    loop {
        for _ in 0..STEPS_PER_TURN {
            poll_fn(|context| link.poll_step(context)).await?;
        }
        yield_now().await;
    }
}

impl<'a> Link<'a> {
    /// Moves one batch in each direction. Is pending if there was nothing to do.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stack.clear_waker();
        let received = self.poll_receive(context)?;
        self.run_flows(context);
        let transmitted = self.poll_transmit(context)?;

        if received.is_ready() || transmitted.is_ready() {
            return Poll::Ready(Ok(()));
        }
        self.poll_timer(context).map(Ok)
    }

    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The link is not read, so QEMU holds the guest's frames back. `poll_transmit` waits for the end of this.
        if self.stack.is_blocked() {
            return Poll::Pending;
        }
        if !self.unread.is_empty() && self.feed(&[])? {
            return Poll::Ready(Ok(()));
        }

        let mut space = [MaybeUninit::uninit(); READ];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.socket).poll_read(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        Poll::Ready(self.feed(buffer.filled()).map(drop))
    }

    /// Passes the unread bytes and then `fresh` to the stack. Returns true if it has taken any.
    fn feed(&mut self, fresh: &[u8]) -> io::Result<bool> {
        let mut joined = std::mem::take(&mut self.unread);
        let bytes = if joined.is_empty() {
            fresh
        } else {
            joined.extend_from_slice(fresh);
            &joined
        };

        let config = self.proxy.config();
        let settings = Settings {
            search: &config.search,
            max_connections: config.max_connections as usize + SPARE,
        };
        let (used, events) = self.stack.receive(bytes, settings, self.start.elapsed())?;
        self.unread = bytes[used..].to_vec();

        for event in events {
            match event {
                Event::Connection(stream) => self.open_connection(stream),
                Event::Datagram(datagram) => self.route(datagram),
            }
        }
        Ok(used > 0)
    }

    fn open_connection(&mut self, stream: netstack::TcpStream) {
        let to = stream.destination();
        let guest = GuestStream(Arc::new(stream));

        // The guest sees an error as a reset, and the journal has the reasons that matter.
        let flow = tcp::serve(self.proxy, self.vm, to, guest);
        self.flows.push(flow.map(|_ended| None).boxed());
    }

    /// Queues a datagram for its socket, or drops it if there is no room.
    fn route(&mut self, datagram: Datagram) {
        let key = (datagram.kind, datagram.source);
        if !self.ports.contains_key(&key)
            && let Err(verdict) = self.open_port(key)
        {
            let target = datagram::target(datagram.kind, datagram.destination);
            self.vm.journal.add(&target, None, verdict, None);
            return self.stack.reject(&datagram);
        }

        if let Some(port) = self.ports.get(&key)
            && let Some(packet) = Packet::new(self.vm, datagram)
        {
            port.usage.lock().count_packet();
            let _dropped = port.queue.try_send(packet);
        }
    }

    fn open_port(&mut self, key: PortKey) -> Result<(), Verdict> {
        let admitted = self.proxy.admit_socket(self.vm);
        let slots = admitted.or_else(|verdict| self.evict_port().ok_or(verdict))?;

        let (queue, packets) = mpsc::channel(PORT_QUEUE);
        let usage = Arc::default();
        let guest = GuestPort {
            stack: self.stack.clone(),
            source: key.1,
            packets,
            usage: Arc::clone(&usage),
        };
        let (serving, flow) = abortable(datagram::serve(self.proxy, self.vm, guest));
        let serving = serving.map(move |ended| ended.is_ok().then_some(key));

        self.flows.push(serving.boxed());
        self.ports.insert(
            key,
            Port {
                queue,
                usage,
                flow,
                slots,
            },
        );
        Ok(())
    }

    /// Ends the socket that the guest has most likely closed, and returns its slots. That is the longest silent one among
    /// the brief sockets or among the others, whichever are more. So neither kind can crowd out the other.
    fn evict_port(&mut self) -> Option<[Slot<'a>; 3]> {
        let (brief, lasting): (Vec<_>, Vec<_>) = self
            .ports
            .iter()
            .map(|(key, port)| (*key, *port.usage.lock()))
            .partition(|(_, usage)| usage.packets <= BRIEF_PACKETS);
        let candidates = std::cmp::max_by_key(lasting, brief, Vec::len);
        let (key, _) = candidates.iter().min_by_key(|(_, usage)| usage.latest)?;

        let port = self.ports.remove(key)?;
        port.flow.abort();
        Some(port.slots)
    }

    fn run_flows(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some(ended)) = self.flows.poll_next_unpin(context) {
            if let Some(key) = ended {
                self.ports.remove(&key);
            }
        }
    }

    fn poll_transmit(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // `try_write` also works when busy flows have used up the task's budget.
        let write = &mut |bytes: &[u8]| self.socket.try_write(bytes);
        let now = self.start.elapsed();

        match self.stack.transmit(now, context.waker(), write) {
            Ok(0) => Poll::Pending,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.socket.poll_write_ready(context)
            }
            written => Poll::Ready(written.map(drop)),
        }
    }

    fn poll_timer(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(deadline) = self.stack.deadline() else {
            return Poll::Pending;
        };

        let deadline = self.start + deadline;
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.poll_unpin(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink},
        task::JoinHandle,
        time::timeout,
    };

    use super::*;
    use crate::control::{self, Grant};

    const TIMEOUT: Duration = Duration::from_secs(20);
    const ICMP: u8 = 1;
    const TCP: u8 = 6;
    const UDP: u8 = 17;

    /// A VM that may reach nothing, with the test in place of its QEMU.
    fn start(proxy: &Arc<Proxy>) -> (UnixStream, JoinHandle<io::Result<()>>) {
        let (qemu, link) = UnixStream::pair().unwrap();
        let vm = Arc::new(Vm::new(0, Grant::default(), Arc::default()));
        (qemu, tokio::spawn(serve(Arc::clone(proxy), vm, link)))
    }

    fn new_proxy() -> Arc<Proxy> {
        let proxy = Proxy::default();
        let settings = control::Settings {
            max_connections: 64,
            ..Default::default()
        };
        proxy.configure(settings).unwrap();
        Arc::new(proxy)
    }

    /// A frame for the gateway, with its length. The message begins with `start`, and suits all three protocols.
    fn frame(protocol: u8, start: u16) -> Vec<u8> {
        let parts = [
            &[0, 0, 0, 54, 0x52, 0x55, 10, 0, 2, 2, 2, 0, 0, 0, 0, 1, 8, 0][..],
            &[0x45, 0, 0, 40, 0, 0, 0, 0, 64, protocol, 0, 0],
            &[10, 0, 2, 15, 10, 0, 2, 2],
            &start.to_be_bytes(),
            &[0, 7, 0, 20, 0, 0, 0, 0, 0, 0, 0x50, 2, 1, 0, 0, 0, 0, 0],
        ];
        parts.concat()
    }

    async fn ping(qemu: &mut UnixStream) {
        let mut reply = [0; 64];
        qemu.write_all(&frame(ICMP, 0x0800)).await.unwrap();
        let read = timeout(TIMEOUT, qemu.read_exact(&mut reply)).await;
        read.unwrap().unwrap();
        assert_eq!((reply[27], reply[38]), (ICMP, 0));
    }

    /// The test has one thread, so a link that did not yield would stop it.
    #[tokio::test]
    async fn floods_of_other_vms_do_not_hold_a_vm_up() {
        let proxy = new_proxy();
        let mut answered = Vec::new();
        for (protocol, reads_answers) in [(TCP, true), (UDP, true), (TCP, false), (0, false)] {
            let flood: Vec<u8> = (1..5000).flat_map(|port| frame(protocol, port)).collect();
            let (mut from, mut to) = start(&proxy).0.into_split();
            tokio::spawn(async move { while to.write_all(&flood).await.is_ok() {} });
            if reads_answers {
                answered.push(from.read_u32().await.unwrap());
                tokio::spawn(async move { copy(&mut from, &mut sink()).await });
            }
        }
        // A reset, and an error that quotes the datagram.
        assert_eq!(answered, [60, 82]);

        let (mut qemu, _task) = start(&proxy);
        for _ in 0..20 {
            ping(&mut qemu).await;
        }
    }

    #[tokio::test]
    async fn frames_may_come_in_pieces_and_other_bytes_end_the_link() {
        let (mut qemu, task) = start(&new_proxy());
        for byte in frame(ICMP, 0x0800) {
            qemu.write_u8(byte).await.unwrap();
            yield_now().await;
        }
        qemu.read_exact(&mut [0; 64]).await.unwrap();
        ping(&mut qemu).await;

        qemu.write_all(b"no frame").await.unwrap();
        let error = task.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}

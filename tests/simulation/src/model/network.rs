//! The network: connections that behave as those of TCP do. Data arrives in order and after a delay. A broken direction of
//! a link holds data back until it is mended.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use domain::NodeId;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
    time::{sleep, timeout},
};
use tonic::transport::{Channel, server::Connected};
use tower::service_fn;
use trust::tls::{
    accept::Peer,
    connect::{ConnectError, WINDOWS, Windows, endpoint},
    server::PeerRole,
};

use crate::runtime::{chance, meters, time, trace};

/// The number of the clients' host. Nodes are numbered from 1.
pub const CLIENTS: NodeId = 0;

/// As with real connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before an unanswered request for a connection is sent again.
const CONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The pipes that have a segment to deliver at each time.
static ARRIVALS: Mutex<BTreeMap<Duration, Vec<SharedPipe>>> = Mutex::new(BTreeMap::new());

type SharedPipe = Arc<Mutex<Pipe>>;

#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<Links>>);

#[derive(Default)]
struct Links {
    /// Both directions of all connections.
    pipes: Vec<SharedPipe>,
    listeners: BTreeMap<NodeId, mpsc::UnboundedSender<Stream>>,
    /// The directions in which nothing arrives, as sender and receiver.
    broken: BTreeSet<(NodeId, NodeId)>,
    /// Pairs of a caller and a listener between which a firewall drops everything. Calls the other way still work.
    filtered: BTreeSet<(NodeId, NodeId)>,
    /// Hosts without power.
    silent: BTreeSet<NodeId>,
}

impl Links {
    fn carries(&self, from: NodeId, to: NodeId) -> bool {
        !self.broken.contains(&(from, to))
            && !self.silent.contains(&from)
            && !self.silent.contains(&to)
    }

    /// Delivers what was held back, as far as the links now allow.
    fn retransmit(&mut self) {
        self.pipes.retain(|pipe| {
            let pipe = pipe.lock();
            !pipe.is_closed || !pipe.in_flight.is_empty()
        });
        self.pipes.iter().for_each(|pipe| self.deliver(pipe));
    }

    fn deliver(&self, pipe: &SharedPipe) {
        let mut pipe = pipe.lock();
        if self.carries(pipe.from, pipe.to) && !self.filtered.contains(&pipe.connection) {
            pipe.deliver();
        }
    }
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    from: NodeId,
    to: NodeId,
    /// The caller and the listener.
    connection: (NodeId, NodeId),
    /// Each with the earliest time of its arrival.
    in_flight: VecDeque<(Duration, Segment)>,
    arrived: VecDeque<Segment>,
    reader: Option<Waker>,
    /// True once the last segment was sent.
    is_closed: bool,
}

enum Segment {
    Data(Bytes),
    /// The sender has closed the connection.
    End,
    /// The sender's process is gone.
    Reset,
}

impl Pipe {
    fn deliver(&mut self) {
        let now = time::now();
        while let Some((_, segment)) = self.in_flight.pop_front_if(|(due, _)| *due <= now) {
            self.arrived.push_back(segment);
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
    }
}

fn send(shared: &SharedPipe, segment: Segment) {
    let mut pipe = shared.lock();
    if pipe.is_closed {
        return;
    }

    let due = time::now() + delay();
    pipe.is_closed = !matches!(segment, Segment::Data(_));
    pipe.in_flight.push_back((due, segment));
    ARRIVALS
        .lock()
        .entry(due)
        .or_default()
        .push(Arc::clone(shared));
}

/// Most segments are fast. Some wait as long as a retransmission takes.
fn delay() -> Duration {
    if chance::one_in(200) {
        chance::millis(10..=200)
    } else {
        chance::millis(1..=4)
    }
}

impl Network {
    /// When the next segment arrives.
    pub fn due(&self) -> Duration {
        ARRIVALS
            .lock()
            .keys()
            .next()
            .copied()
            .unwrap_or(time::NEVER)
    }

    /// Delivers the segments that are due.
    pub fn step(&self) {
        let pipes = ARRIVALS.lock().remove(&time::now());
        let links = self.0.lock();
        for pipe in pipes.iter().flatten() {
            links.deliver(pipe);
        }
    }

    /// Returns the connections to a node's new agent.
    pub fn listen(&self, node: NodeId) -> mpsc::UnboundedReceiver<Stream> {
        let (listener, accepted) = mpsc::unbounded_channel();
        self.0.lock().listeners.insert(node, listener);
        accepted
    }

    /// Resets the connections of an agent that was killed.
    pub fn reset(&self, node: NodeId) {
        let mut links = self.0.lock();
        links.listeners.remove(&node);
        for pipe in &links.pipes {
            if pipe.lock().from == node {
                send(pipe, Segment::Reset);
            }
        }
    }

    /// A host without power neither sends nor answers. What it has not sent yet is lost.
    pub fn lose_power(&self, node: NodeId) {
        let mut links = self.0.lock();
        links.silent.insert(node);
        for pipe in &links.pipes {
            let mut pipe = pipe.lock();
            if pipe.from == node {
                pipe.in_flight = [(time::now(), Segment::Reset)].into();
                pipe.is_closed = true;
            }
        }
    }

    pub fn power_on(&self, node: NodeId) {
        let mut links = self.0.lock();
        if links.silent.remove(&node) {
            links.retransmit();
        }
    }

    /// Lets nothing arrive in one direction.
    pub fn break_link(&self, from: NodeId, to: NodeId) {
        self.0.lock().broken.insert((from, to));
    }

    /// Drops the connections that `caller` opens to `listener`, also existing ones.
    pub fn filter(&self, caller: NodeId, listener: NodeId) {
        self.0.lock().filtered.insert((caller, listener));
    }

    pub fn mend_link(&self, from: NodeId, to: NodeId) {
        let mut links = self.0.lock();
        links.broken.remove(&(from, to));
        links.filtered.remove(&(from, to));
        links.retransmit();
    }

    /// The network as one host uses it.
    pub fn port(&self, host: NodeId) -> Port {
        Port {
            network: self.clone(),
            host,
        }
    }

    /// Returns `None` if the request or its answer does not arrive.
    fn try_connect(&self, from: NodeId, to: NodeId) -> Option<io::Result<Stream>> {
        let mut links = self.0.lock();
        let connection = (from, to);
        if !links.carries(from, to)
            || !links.carries(to, from)
            || links.filtered.contains(&connection)
        {
            return None;
        }
        let Some(listener) = links.listeners.get(&to).cloned() else {
            return Some(Err(io::ErrorKind::ConnectionRefused.into()));
        };

        let [there, back] = [(from, to), (to, from)].map(|(from, to)| {
            Arc::new(Mutex::new(Pipe {
                from,
                to,
                connection,
                ..Pipe::default()
            }))
        });
        links.pipes.extend([there.clone(), back.clone()]);
        trace::count("connections");

        let accepted = listener.send(Stream {
            incoming: there.clone(),
            outgoing: back.clone(),
        });
        let stream = Stream {
            incoming: back,
            outgoing: there,
        };
        Some(accepted.map(|()| stream).map_err(io::Error::other))
    }
}

/// The network as one host uses it.
#[derive(Clone)]
pub struct Port {
    network: Network,
    host: NodeId,
}

impl Port {
    pub fn channel_to(&self, node: NodeId, windows: Windows) -> Channel {
        let port = self.clone();
        let connector = service_fn(move |_| {
            let port = port.clone();
            async move { port.connect(node).await.map(TokioIo::new) }
        });
        endpoint(windows).connect_with_connector_lazy(connector)
    }

    async fn connect(&self, node: NodeId) -> Result<Stream, ConnectError> {
        let handshake = async {
            sleep(2 * delay()).await;
            loop {
                match self.network.try_connect(self.host, node) {
                    Some(answer) => return answer,
                    None => sleep(CONNECT_PAUSE).await,
                }
            }
        };

        let target = format!("node{node}");
        match timeout(CONNECT_TIMEOUT, handshake).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(ConnectError::Unreachable {
                target,
                source: Arc::new(error),
            }),
            Err(_) => Err(ConnectError::TimedOut { target }),
        }
    }
}

#[async_trait]
impl common::cluster::network::Network for Port {
    fn channel(&self, node: NodeId, _address: String) -> Channel {
        self.channel_to(node, WINDOWS)
    }

    fn bulk_channel(&self, node: NodeId, _address: String, windows: Windows) -> Channel {
        self.channel_to(node, windows)
    }

    async fn probe(&self, node: NodeId, _address: String) -> Result<(), ConnectError> {
        self.connect(node).await.map(drop)
    }
}

/// One end of a connection.
pub struct Stream {
    incoming: SharedPipe,
    outgoing: SharedPipe,
}

impl Connected for Stream {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        let role = match self.incoming.lock().from {
            CLIENTS => PeerRole::Local,
            node => PeerRole::Node(node),
        };
        Peer {
            role,
            shown: None,
            address: None,
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pipe = self.incoming.lock();
        match pipe.arrived.front_mut() {
            Some(Segment::Data(data)) => {
                let length = data.len().min(buffer.remaining());
                buffer.put_slice(&data[..length]);
                data.advance(length);
                if data.is_empty() {
                    pipe.arrived.pop_front();
                }
                Poll::Ready(Ok(()))
            }
            Some(Segment::End) => Poll::Ready(Ok(())),
            Some(Segment::Reset) => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            None => {
                pipe.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if !data.is_empty() {
            trace::count("segments");
            meters::note_segment(self.outgoing.lock().from, data.len());
            send(&self.outgoing, Segment::Data(Bytes::copy_from_slice(data)));
        }
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        send(&self.outgoing, Segment::End);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        send(&self.outgoing, Segment::End);
    }
}

//! Connects to the serial port of the agent inside the guest. As with the console, the connection is made before a
//! stream is loaded: a guest that was captured while it wrote to the port only continues if the host side is connected.
//! The protocol is not part of this crate.

use std::{
    io,
    path::Path,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, Waker, ready},
};

use parking_lot::{Mutex, MutexGuard};
use rustix::{
    io::ioctl_fionread,
    net::{SendFlags, Shutdown, send, shutdown},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::UnixStream,
    sync::mpsc,
};

use crate::sys::socket::unread_by_peer;

/// Capacity of the channel of connections. A VM has one connection at a time, one for each of its successive processes.
const WAITING: usize = 4;

/// Receives the port's connection from each process that a VM has. The same `Line` serves all of them.
#[derive(Debug, Clone)]
pub struct Line {
    sender: mpsc::Sender<Connection>,
    volumes: Option<Box<Self>>,
}

/// Creates a line and the channel that delivers its connections.
pub fn line() -> (Line, mpsc::Receiver<Connection>) {
    let (sender, connections) = mpsc::channel(WAITING);
    (
        Line {
            sender,
            volumes: None,
        },
        connections,
    )
}

impl Line {
    /// Returns a channel that delivers the connections to the port for volumes.
    pub fn add_volumes(&mut self) -> mpsc::Receiver<Connection> {
        let (volumes, connections) = line();
        self.volumes = Some(Box::new(volumes));
        connections
    }

    pub(crate) fn volumes(&self) -> Option<&Self> {
        self.volumes.as_deref()
    }

    /// Connects to the port's socket and sends the connection to the channel. Returns a handle for captures, which
    /// stop the connection's traffic for a moment.
    pub async fn connect_to(&self, socket: &Path) -> io::Result<Port> {
        let connection = Connection::from(UnixStream::connect(socket).await?);
        let port = Port {
            streams: vec![Arc::downgrade(&connection.stream)],
            gates: vec![Arc::clone(&connection.gate)],
        };
        // Without a receiver nothing talks to the agent in the guest. The VM runs normally.
        if self.sender.try_send(connection).is_err() {
            tracing::debug!("the connection to a guest's agent was dropped: it has no receiver");
        }
        Ok(port)
    }
}

/// The state that a connection shares with its [`Port`].
#[derive(Debug, Default)]
struct Gate {
    /// Number of [`PortBlock`]s.
    blocks: usize,
    /// The tasks that wait to read or write.
    waiting: Vec<Waker>,
}

fn lock(gate: &Mutex<Gate>) -> MutexGuard<'_, Gate> {
    // Every change is a single assignment or insertion, so a panic cannot leave the state inconsistent.
    gate.lock()
}

/// A connection to a port. While its [`Port`] is blocked, reads and writes wait.
#[derive(Debug)]
pub struct Connection {
    stream: Arc<UnixStream>,
    gate: Arc<Mutex<Gate>>,
}

impl From<UnixStream> for Connection {
    fn from(stream: UnixStream) -> Self {
        Self {
            stream: Arc::new(stream),
            gate: Arc::default(),
        }
    }
}

impl Connection {
    /// Calls `act`, unless the port is blocked. The port cannot be blocked during the call.
    fn unless_blocked<T>(
        &self,
        cx: &Context<'_>,
        act: impl FnOnce(&UnixStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        let mut gate = lock(&self.gate);
        if gate.blocks > 0 {
            if !gate.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                gate.waiting.push(cx.waker().clone());
            }
            return Poll::Pending;
        }
        Poll::Ready(act(&self.stream))
    }
}

fn would_block<T>(result: &io::Result<T>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let space = buffer.initialize_unfilled();
            let read = ready!(self.unless_blocked(cx, |stream| stream.try_read(space)));
            if !would_block(&read) {
                buffer.advance(read?);
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(cx))?;
            let written = ready!(self.unless_blocked(cx, |stream| stream.try_write(bytes)));
            if !would_block(&written) {
                return Poll::Ready(written);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(shutdown(&*self.stream, Shutdown::Write)?))
    }
}

/// Blocks a connection during a capture.
///
/// QEMU moves data between the port's socket and the guest's memory also while the guest is paused. This would change
/// the memory between the moments at which the memory and the devices are read, and the snapshot could not be loaded.
#[derive(Debug)]
pub struct Port {
    streams: Vec<Weak<UnixStream>>,
    gates: Vec<Arc<Mutex<Gate>>>,
}

/// The connection is blocked until all its blocks are dropped.
pub(crate) struct PortBlock(Vec<Arc<Mutex<Gate>>>);

impl Drop for PortBlock {
    fn drop(&mut self) {
        for gate in &self.0 {
            let mut gate = lock(gate);
            gate.blocks -= 1;
            for waker in gate.waiting.drain(..) {
                waker.wake();
            }
        }
    }
}

impl Port {
    /// From now on, the connection of `other` is blocked together with this one.
    pub(crate) fn include(&mut self, other: Self) {
        self.streams.extend(other.streams);
        self.gates.extend(other.gates);
    }

    /// Writes a few bytes to the agent's port at once, whatever the owner of the connection is doing.
    pub(crate) fn send_now(&self, bytes: &[u8]) -> io::Result<()> {
        let stream = self.streams.first().and_then(Weak::upgrade);
        let stream = stream.ok_or(io::ErrorKind::NotConnected)?;
        if send(&*stream, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL)? < bytes.len() {
            return Err(io::ErrorKind::WriteZero.into());
        }
        Ok(())
    }

    /// Stops all reads and writes of the connection.
    pub(crate) fn block(&self) -> PortBlock {
        for gate in &self.gates {
            lock(gate).blocks += 1;
        }
        PortBlock(self.gates.clone())
    }

    /// Returns the number of bytes on the way to the guest and from it. While the connection is blocked, the numbers
    /// change until QEMU has moved all it can.
    pub(crate) fn on_the_way(&self) -> io::Result<(u64, u64)> {
        let mut to_guest = 0;
        let mut from_guest = 0;
        for stream in self.streams.iter().filter_map(Weak::upgrade) {
            to_guest += unread_by_peer(&*stream)?;
            from_guest += ioctl_fionread(&*stream)?;
        }
        Ok((to_guest, from_guest))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::UnixListener,
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    async fn a_blocked_connection_waits() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("port");
        let listener = UnixListener::bind(&path).unwrap();
        let (line, mut connections) = line();
        let port = line.connect_to(&path).await.unwrap();
        let (mut guest, _) = listener.accept().await.unwrap();
        let mut connection = connections.recv().await.unwrap();

        let blocked = port.block();
        drop(port.block());
        guest.write_all(b"from").await.unwrap();
        let mut heard = [0; 4];
        let short = Duration::from_millis(20);
        let read = timeout(short, connection.read_exact(&mut heard)).await;
        assert!(read.is_err(), "it was read: {heard:?}");
        let written = timeout(short, connection.write_all(b"to")).await;
        assert!(written.is_err(), "it was written");
        assert_eq!(port.on_the_way().unwrap(), (0, 4));

        let reader = tokio::spawn(async move {
            connection.read_exact(&mut heard).await.unwrap();
            connection.write_all(b"to").await.unwrap();
            (connection, heard)
        });
        tokio::task::yield_now().await;
        drop(blocked);
        let (connection, heard) = reader.await.unwrap();
        assert_eq!(&heard, b"from");
        assert!(port.on_the_way().unwrap().0 > 0);
        let mut heard = [0; 2];
        guest.read_exact(&mut heard).await.unwrap();
        assert_eq!(&heard, b"to");
        assert_eq!(port.on_the_way().unwrap(), (0, 0));

        // The port does not keep the connection open.
        drop(connection);
        assert_eq!(guest.read(&mut heard).await.unwrap(), 0);
        assert_eq!(port.on_the_way().unwrap(), (0, 0));
    }
}

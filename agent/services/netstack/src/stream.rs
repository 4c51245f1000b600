//! A TCP connection of the guest, as its server sees it.

use std::{
    fmt, io,
    net::SocketAddrV4,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;

use crate::{
    network::Network,
    tcp::{Connection, ConnectionId, Ends},
};

/// A connection that the guest has asked for. It has no buffers, and the guest gets no answer, until it is accepted.
///
/// Dropping it refuses the connection, or resets it unless both sides have ended. The guest first gets a moment to take
/// the bytes that were written.
pub struct TcpStream {
    network: Arc<Mutex<Network>>,
    id: ConnectionId,
    ends: Ends,
}

impl TcpStream {
    pub(crate) fn new(network: Arc<Mutex<Network>>, id: ConnectionId, ends: Ends) -> Self {
        Self { network, id, ends }
    }

    /// The address that the guest connects to.
    pub fn destination(&self) -> SocketAddrV4 {
        self.ends.server
    }

    /// Answers the guest's SYN, and waits for the end of the handshake. Call this before all other methods that poll.
    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let network = &mut *self.network.lock();
        if network.connections.accept(self.id, &mut network.output) {
            network.wake_transmitter();
        }

        let connection = network.connections.get(self.id)?;
        connection.poll_established(context)
    }

    /// Answers the guest's SYN as a router would, if `error` is a timeout or the lack of a route. Drop the stream next.
    pub fn fail(&self, error: io::ErrorKind) {
        let network = &mut *self.network.lock();
        if let Ok(connection) = network.connections.get(self.id) {
            connection.fail(error, &mut network.output);
        }
    }

    /// How many bytes the connection buffers on their way from the guest. 0 until it is accepted.
    pub fn window(&self) -> usize {
        let mut network = self.network.lock();
        let connection = network.connections.get(self.id);
        connection.map_or(0, |connection| connection.window())
    }

    /// Passes up to `limit` bytes to `sink`, in one or two pieces. Passes none at the end of the stream. A reset is
    /// reported after the bytes that came before it.
    pub fn poll_read(
        &self,
        context: &mut Context<'_>,
        limit: usize,
        sink: &mut dyn FnMut(&[u8]),
    ) -> Poll<io::Result<()>> {
        self.change(|connection| connection.poll_read(context, limit, sink))
    }

    pub fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.change(|connection| connection.poll_write(context, bytes))
    }

    /// Ends the direction to the guest, after the bytes that were written.
    pub fn shutdown(&self) {
        let _gone = self.change(|connection| {
            connection.shutdown();
            Poll::Ready(Ok(()))
        });
    }

    /// Waits until the guest has reset the connection, or both sides have ended it.
    pub fn poll_closed(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut network = self.network.lock();
        let connection = network.connections.get(self.id);
        connection.map_or(Poll::Ready(()), |connection| {
            connection.poll_closed(context)
        })
    }

    /// Waits until the connection has closed without the guest's FIN.
    pub fn poll_aborted(&self, context: &mut Context<'_>) -> Poll<()> {
        match self.network.lock().connections.get(self.id) {
            Ok(connection) if !connection.has_fin => connection.poll_closed(context),
            _ => Poll::Pending,
        }
    }

    /// Runs an operation after whose completion the connection may have a segment to send.
    fn change<T>(
        &self,
        operation: impl FnOnce(&mut Connection) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut network = self.network.lock();
        let outcome = operation(network.connections.get(self.id)?);
        if outcome.is_ready() {
            network.connections.schedule(self.id);
            network.wake_transmitter();
        }
        outcome
    }
}

impl Drop for TcpStream {
    fn drop(&mut self) {
        let mut network = self.network.lock();
        network.connections.release(self.id);
        network.wake_transmitter();
    }
}

impl fmt::Debug for TcpStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ends.fmt(f)
    }
}

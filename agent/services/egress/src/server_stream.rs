//! The server's side of a guest's TCP connection.

use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use rustix::net::{Shutdown, shutdown, sockopt::set_socket_linger};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// Clones share the connection. Dropping the last one resets it, unless it was shut down.
#[derive(Debug, Clone)]
pub struct ServerStream {
    pub socket: Arc<TcpStream>,
    /// The kernel reports an abort only once. If a write has met it, a read would find an orderly end.
    abort: Arc<OnceLock<io::ErrorKind>>,
}

impl ServerStream {
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        set_socket_linger(&socket, Some(Duration::ZERO))?;
        Ok(Self {
            socket: Arc::new(socket),
            abort: Arc::default(),
        })
    }

    /// Fails if a read or a write has found the connection aborted.
    pub fn check(&self) -> io::Result<()> {
        self.abort.get().map_or(Ok(()), |kind| Err((*kind).into()))
    }

    fn note<T>(&self, outcome: io::Result<T>) -> Poll<io::Result<T>> {
        // After a broken pipe, the server's own direction has ended in order.
        if let Err(error) = &outcome
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            self.abort.get_or_init(|| error.kind());
        }
        Poll::Ready(outcome)
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.socket.poll_read_ready(context))?;
            match self.socket.try_read_buf(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(0) => return Poll::Ready(self.check()),
                read => return self.note(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.socket.poll_write_ready(context))?;
            match self.socket.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return self.note(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        set_socket_linger(&self.socket, None)?;
        // This fails only if the connection has ended already. A read then tells how.
        let _ended = shutdown(&self.socket, Shutdown::Write);
        Poll::Ready(Ok(()))
    }
}

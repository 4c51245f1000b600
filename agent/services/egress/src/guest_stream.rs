//! The guest's side of a TCP connection on its [`link`](crate::link), as an asynchronous stream.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Clones share the connection: one may read while another writes. Dropping the last one refuses the connection, or
/// resets it unless both sides have ended.
#[derive(Debug, Clone)]
pub struct GuestStream(pub Arc<netstack::TcpStream>);

impl GuestStream {
    /// Completes the guest's handshake.
    pub async fn accept(&mut self) -> io::Result<()> {
        poll_fn(|context| self.0.poll_accept(context)).await
    }

    /// Tells the guest why the server cannot be reached, instead of accepting the connection.
    pub fn fail(&self, error: &io::Error) {
        self.0.fail(error.kind());
    }

    /// How many bytes are worth copying at once.
    pub fn window(&self) -> usize {
        self.0.window()
    }

    /// Returns when the guest has reset the connection before the end of its bytes.
    pub async fn aborted(&self) {
        poll_fn(|context| self.0.poll_aborted(context)).await;
    }

    /// Returns when the guest can no longer receive.
    pub async fn closed(&self) {
        poll_fn(|context| self.0.poll_closed(context)).await;
    }
}

impl AsyncRead for GuestStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = buffer.remaining();
        self.0
            .poll_read(context, limit, &mut |bytes| buffer.put_slice(bytes))
    }
}

impl AsyncWrite for GuestStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.shutdown();
        Poll::Ready(Ok(()))
    }
}

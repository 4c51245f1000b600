//! Keeps the program at the other end of a forwarded TCP connection from taking a cut for the end of the data.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::{
    io::AsyncWrite,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

/// The sending half of a connection. Unless it was shut down, the connection is reset when both halves are gone.
#[derive(Debug)]
pub struct AbortiveWriter(Option<OwnedWriteHalf>);

pub fn split(connection: TcpStream) -> (OwnedReadHalf, AbortiveWriter) {
    // Set from the start, so that it also holds if this process is killed. Fails only if the peer has left already.
    let _is_closed = connection.set_zero_linger();
    let (reader, writer) = connection.into_split();
    (reader, AbortiveWriter(Some(writer)))
}

impl AsyncWrite for AbortiveWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Some(writer) => Pin::new(writer).poll_write(context, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        }
    }

    /// A socket has no buffer outside the kernel.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(writer) = &mut self.0 {
            // The kernel must still deliver what it has, after the socket is closed.
            let _is_closed = rustix::net::sockopt::set_socket_linger(writer.as_ref(), None);
            ready!(Pin::new(writer).poll_shutdown(context))?;
        }
        self.0 = None;
        Poll::Ready(Ok(()))
    }
}

impl Drop for AbortiveWriter {
    fn drop(&mut self) {
        // Tokio would shut it down.
        if let Some(writer) = self.0.take() {
            writer.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn only_a_shutdown_is_an_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for is_complete in [true, false] {
            let mut peer = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let (reader, mut writer) = split(listener.accept().await.unwrap().0);
            writer.write_all(b"part").await.unwrap();
            if is_complete {
                writer.shutdown().await.unwrap();
            }
            drop((writer, reader));

            let read = peer
                .read_to_end(&mut Vec::new())
                .await
                .map_err(|error| error.kind());
            assert_eq!(
                read,
                if is_complete {
                    Ok(4)
                } else {
                    Err(io::ErrorKind::ConnectionReset)
                }
            );
        }
    }
}

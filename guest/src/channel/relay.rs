//! Forwards a TCP connection over a stream. Lane 0 carries the bytes in both directions; each
//! direction ends separately.

use std::io;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{link::Stream, mux::Broken};

/// The lane that carries the connection's bytes.
const LANE: u8 = 0;
/// The size of a read in bytes.
const READ: usize = 32 << 10;

/// Why forwarding stopped.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// The stream was aborted.
    #[error(transparent)]
    Stream(#[from] Broken),
    /// The connection failed.
    #[error(transparent)]
    Connection(#[from] io::Error),
}

/// Forwards a connection until both directions have ended, then closes the stream.
///
/// # Errors
/// Fails if the stream or the connection fails. Both are then ended: the other side sees a closed
/// connection or a cancelled stream.
pub async fn carry(stream: &Stream, connection: TcpStream) -> Result<(), Ended> {
    // Send small packets immediately. Forwarding also works if this option cannot be set.
    let _as_it_is = connection.set_nodelay(true);
    let (from, to) = connection.into_split();
    carry_halves(stream, from, to).await
}

/// Like [`carry`], for the halves of any connection.
///
/// # Errors
/// See [`carry`].
pub async fn carry_halves(
    stream: &Stream,
    from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
) -> Result<(), Ended> {
    tokio::try_join!(sent(stream, from), received(stream, to))?;
    stream.close();
    Ok(())
}

async fn sent(stream: &Stream, mut from: impl AsyncRead + Unpin) -> Result<(), Ended> {
    let mut buffer = vec![0; READ];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            stream.end(LANE);
            return Ok(());
        }
        stream.send(LANE, buffer[..count].to_vec()).await?;
    }
}

async fn received(stream: &Stream, mut to: impl AsyncWrite + Unpin) -> Result<(), Ended> {
    while let Some(bytes) = stream.take(LANE).await? {
        to.write_all(&bytes).await?;
    }
    Ok(to.shutdown().await?)
}

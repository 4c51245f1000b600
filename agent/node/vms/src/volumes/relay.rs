//! Carries the bytes of a Unix socket in a call between two nodes.

use std::{io, time::Duration};

use bytes::{Bytes, BytesMut};
use common::cluster::Cluster;
use domain::NodeId;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    net::{UnixStream, unix::OwnedReadHalf},
    time::sleep,
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Most bytes in one message.
const CHUNK: usize = 256 << 10;
/// Time between two looks at the heartbeats of a calling node.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The bytes that another node sends.
pub type Incoming = BoxStream<'static, Result<Bytes, Status>>;

/// Reads what has arrived. `None` at the end. An idle connection holds no buffer.
pub(super) async fn read(socket: &UnixStream) -> io::Result<Option<Bytes>> {
    loop {
        socket.readable().await?;
        let mut buffer = BytesMut::with_capacity(CHUNK);
        match socket.try_read_buf(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            count => return Ok((count? > 0).then(|| buffer.freeze())),
        }
    }
}

/// The bytes of a socket, until it ends or `closed` is cancelled.
pub(super) fn outgoing(
    socket: OwnedReadHalf,
    closed: CancellationToken,
) -> BoxStream<'static, Bytes> {
    let chunks = stream::unfold(socket, |socket| async move {
        let chunk = read(socket.as_ref()).await.ok()??;
        Some((chunk, socket))
    });
    chunks.take_until(closed.cancelled_owned()).boxed()
}

/// Writes all that the other node sends.
pub(super) async fn deliver(
    mut incoming: Incoming,
    socket: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    while let Some(chunk) = incoming.next().await {
        socket.write_all(&chunk.map_err(io::Error::other)?).await?;
    }
    socket.shutdown().await
}

/// Returns when a node is away. A host that vanishes does not close its calls.
pub(super) async fn until_away(cluster: &Cluster, node: NodeId) {
    loop {
        sleep(POLL_INTERVAL).await;
        if cluster.heartbeats.is_away(node) {
            return;
        }
    }
}

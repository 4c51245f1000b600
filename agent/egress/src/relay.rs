//! Copies the bytes of a TCP connection in both directions, and passes on how it ends.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    task::{Poll, ready},
    time::Duration,
};

use os::rate::Bandwidth;
use rustix::net::sockopt::set_socket_linger;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, sink},
    net::TcpStream,
};

use crate::guest_stream::GuestStream;

const BUFFER: usize = 64 << 10;

/// Returns when the connection has ended. `first` are bytes that were already read from the guest. Dropping the future
/// resets both sides.
pub async fn relay(
    guest: GuestStream,
    mut server: TcpStream,
    first: Vec<u8>,
    bandwidth: &Bandwidth,
) -> io::Result<()> {
    set_socket_linger(&server, Some(Duration::ZERO))?;
    let window = guest.window();
    let mut from_guest = guest.clone();
    let mut to_guest = guest.clone();
    let (from_server, to_server) = server.split();
    let mut from_server = bandwidth.throttle(from_server);
    let mut to_server = bandwidth.throttle(to_server);

    let mut upload = pin!(async {
        to_server.write_all(&{ first }).await?;
        copy(&mut from_guest, &mut to_server, window).await?;
        set_socket_linger(to_server.get_ref().as_ref(), None)?;
        Ok::<_, io::Error>(())
    });
    let mut download = pin!(copy(&mut from_server, &mut to_guest, window));

    tokio::select! {
        downloaded = &mut download => {
            downloaded?;
            return upload.await;
        }
        // Also after a failure, because a server may answer before it stops reading.
        _uploaded = &mut upload => {}
    }
    tokio::select! {
        downloaded = download => downloaded,
        () = guest.closed() => Ok(()),
    }
}

/// Ends a guest's connection in order. Dropping it first would reset the connection, and could lose what the guest has
/// not received yet.
pub async fn finish(guest: &mut GuestStream) -> io::Result<()> {
    guest.shutdown().await?;
    copy(guest, &mut sink(), BUFFER).await
}

/// Copies until the end, and passes the end on. Keeps up to `window` bytes, and only while the receiver has no room: most
/// connections are idle most of the time.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    window: usize,
) -> io::Result<()> {
    loop {
        let rest = poll_fn(|context| {
            let mut space = [MaybeUninit::uninit(); BUFFER];
            let mut buffer = ReadBuf::uninit(&mut space[..window.min(BUFFER)]);
            ready!(Pin::new(&mut *from).poll_read(context, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Ok::<_, io::Error>(None));
            }
            let written = match Pin::new(&mut *to).poll_write(context, buffer.filled())? {
                Poll::Ready(written) => written,
                Poll::Pending => 0,
            };
            Poll::Ready(Ok(Some(buffer.filled()[written..].to_vec())))
        });
        match rest.await? {
            Some(rest) => to.write_all(&rest).await?,
            None => return to.shutdown().await,
        }
    }
}

//! Copies the bytes of a TCP connection in both directions, and passes on how it ends.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    task::{Poll, ready},
    time::Duration,
};

use futures::FutureExt as _;
use os::rate::Bandwidth;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest, ReadBuf, sink},
    time::sleep,
};

use crate::{guest_stream::GuestStream, http::UNANSWERED, server_stream::ServerStream};

const BUFFER: usize = 64 << 10;
/// How long a reset waits for the other side to take the bytes before it.
const RESET_DELAY: Duration = Duration::from_secs(2);
/// How long a server of HTTP may take for the last bytes of a guest that can no longer receive.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns when the connection has ended. `first` are bytes that were already read from the guest. Dropping the future
/// resets both sides.
pub async fn relay(
    guest: GuestStream,
    server: ServerStream,
    first: Vec<u8>,
    bandwidth: &Bandwidth,
) -> io::Result<()> {
    let window = guest.window();
    let mut from_guest = guest.clone();
    let mut to_guest = guest.clone();
    let mut from_server = bandwidth.throttle(server.clone());
    let mut to_server = bandwidth.throttle(server.clone());

    let mut upload = pin!(async {
        to_server.write_all(&{ first }).await?;
        copy(&mut from_guest, &mut to_server, window).await
    });
    let mut download = pin!(copy(&mut from_server, &mut to_guest, window));
    // An upload that waits for the server does not notice the guest's reset.
    let mut aborted = pin!(guest.aborted().then(|()| sleep(RESET_DELAY)));

    tokio::select! {
        biased;
        uploaded = &mut upload => tokio::select! {
            biased;
            // Also after a failure, because a server may answer before it stops reading.
            downloaded = download => downloaded,
            () = guest.closed() => Ok(()),
            () = sleep(RESET_DELAY), if uploaded.is_err() => uploaded,
        },
        downloaded = &mut download => {
            downloaded?;
            tokio::select! {
                uploaded = upload => uploaded,
                () = aborted => Ok(()),
                reset = server.socket.ready(Interest::ERROR) => reset.map(drop),
            }
        }
        () = &mut aborted => Ok(()),
    }
}

/// Runs `forwarding`, which speaks HTTP with both sides. Then ends each side as the other one has ended.
pub async fn supervise(
    mut guest: GuestStream,
    mut server: ServerStream,
    forwarding: impl Future<Output = io::Result<()>>,
) -> io::Result<()> {
    let forwarded = tokio::select! {
        biased;
        forwarded = forwarding => forwarded,
        () = guest.aborted() => return Ok(()),
        () = guest.closed().then(|()| sleep(ORPHAN_TIMEOUT)) => return Ok(()),
    };

    if guest.aborted().now_or_never().is_none() {
        server.shutdown().await?;
    }
    match forwarded {
        Err(error) if error.kind() == UNANSWERED => server.check()?,
        other => other?,
    }
    finish(&mut guest).await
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

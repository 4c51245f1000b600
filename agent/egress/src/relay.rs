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
use rustix::net::{SendFlags, send, sockopt::set_socket_linger};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf, sink},
    net::{TcpStream, UnixStream},
    time::sleep,
};

const BUFFER: usize = 64 << 10;
/// Interval of the check whether QEMU has closed a socket that it no longer writes to.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns when the connection has ended. `first` are bytes that were already read from the guest. Dropping the future
/// resets both sides.
pub async fn relay(
    mut guest: UnixStream,
    mut server: TcpStream,
    first: Vec<u8>,
    bandwidth: &Bandwidth,
) -> io::Result<()> {
    set_socket_linger(&server, Some(Duration::ZERO))?;
    let (mut from_guest, mut to_guest) = guest.split();
    let (from_server, to_server) = server.split();
    let mut from_server = bandwidth.throttle(from_server);
    let mut to_server = bandwidth.throttle(to_server);

    let mut upload = pin!(async {
        to_server.write_all(&{ first }).await?;
        copy(&mut from_guest, &mut to_server).await?;
        set_socket_linger(to_server.get_ref().as_ref(), None)?;
        Ok::<_, io::Error>(from_guest)
    });
    let mut download = pin!(copy(&mut from_server, &mut to_guest));

    let uploaded = tokio::select! {
        downloaded = &mut download => {
            downloaded?;
            return upload.await.map(drop);
        }
        uploaded = &mut upload => uploaded,
    };
    match uploaded {
        Ok(from_guest) => tokio::select! {
            downloaded = download => downloaded,
            () = closed(from_guest.as_ref()) => Ok(()),
        },
        // A server may answer before it stops reading.
        Err(_) => download.await,
    }
}

/// Ends a guest's connection in order. Closing the socket first would reset the connection, and lose what QEMU has not
/// delivered yet.
pub async fn finish(guest: &mut UnixStream) -> io::Result<()> {
    guest.shutdown().await?;
    copy(guest, &mut sink()).await
}

/// Copies until the end, and passes the end on. Keeps a buffer only while the receiver has no room: most connections
/// are idle most of the time.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    loop {
        let rest = poll_fn(|context| {
            let mut space = [MaybeUninit::uninit(); BUFFER];
            let mut buffer = ReadBuf::uninit(&mut space);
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

async fn closed(guest: &UnixStream) {
    loop {
        sleep(CLOSE_POLL_INTERVAL).await;
        if send(guest, &[], SendFlags::DONTWAIT | SendFlags::NOSIGNAL)
            == Err(rustix::io::Errno::PIPE)
        {
            return;
        }
    }
}

//! Forwards connections from the host to ports and Unix sockets of the guest.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    thread,
    time::Duration,
};

use fp_guest::channel::{
    abortive,
    link::Stream,
    message::{Answer, Forward},
    relay,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    sync::oneshot,
    time::timeout,
};

use super::{kernel, tcp, users::User};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

type Halves = (
    Box<dyn AsyncRead + Send + Unpin>,
    Box<dyn AsyncWrite + Send + Unpin>,
);

/// Connects to the target and forwards data until both directions have ended.
pub async fn run(stream: Stream, request: Forward) {
    let connected = timeout(CONNECT_TIMEOUT, connect(request)).await;
    let (from, to) = match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(halves) => halves,
        Err(error) => {
            let error = error.to_string();
            if stream.tell(&Answer { error }).await.is_ok() {
                stream.close();
            }
            return;
        }
    };
    if stream.tell(&Answer::default()).await.is_err() {
        return;
    }
    // On an error, this has already ended both sides.
    let _carried = relay::carry_halves(&stream, from, to).await;
}

async fn connect(Forward { host, port, user }: Forward) -> io::Result<Halves> {
    if host.starts_with('/') {
        let (from, to) = connect_as(&user, host).await?.into_split();
        return Ok((Box::new(from), Box::new(to)));
    }

    let port = u16::try_from(port).map_err(|_| io::ErrorKind::InvalidInput)?;
    let connection = if host.is_empty() {
        connect_locally(port).await?
    } else if let Ok(address) = host.parse::<IpAddr>() {
        TcpStream::connect((address, port)).await?
    } else {
        let addresses = on_own_thread(move || kernel::resolve(&host, port)).await?;
        TcpStream::connect(&addresses[..]).await?
    };

    // Send small packets immediately. Forwarding also works if this option cannot be set.
    let _as_it_is = connection.set_nodelay(true);
    let (from, to) = abortive::split(connection);
    Ok((Box::new(from), Box::new(to)))
}

/// Connects to a Unix socket with a user's rights. Servers such as PostgreSQL also ask who their peer is.
async fn connect_as(user: &str, path: String) -> io::Result<UnixStream> {
    let credentials = User::find(user).map_err(io::Error::other)?.credentials();
    let connecting = on_own_thread(move || {
        if let Some(credentials) = credentials {
            credentials.apply_to_thread()?;
        }
        std::os::unix::net::UnixStream::connect(path)
    });

    let connection = connecting.await?;
    connection.set_nonblocking(true)?;
    UnixStream::from_std(connection)
}

/// Runs `work` outside the runtime's pool, so it may block for long, and change its thread's user.
async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = oneshot::channel();
    thread::Builder::new().spawn(move || drop(sender.send(work())))?;
    result.await.map_err(io::Error::other)?
}

/// Connects to a port, on whichever address its server listens. Prefers 127.0.0.1.
async fn connect_locally(port: u16) -> io::Result<TcpStream> {
    let refused = match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => error,
        other => return other,
    };
    let sockets = tcp::sockets(Path::new("/proc/self")).into_iter();
    let mut listeners = sockets.filter(|socket| socket.listens() && socket.local.port() == port);
    match listeners.next().map(|listener| listener.local) {
        None => Err(refused),
        Some(SocketAddr::V6(all)) if all.ip().is_unspecified() => {
            TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await
        }
        Some(address) => TcpStream::connect(address).await,
    }
}

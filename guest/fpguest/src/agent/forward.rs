//! Forwards connections from the host to ports of the guest.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use fp_guest::channel::{
    link::Stream,
    message::{Answer, Forward},
    relay,
};
use tokio::{net::TcpStream, time::timeout};

use super::tcp;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the port and forwards data until both directions have ended.
pub async fn run(stream: Stream, request: Forward) {
    let connection = match connect(&request).await {
        Ok(connection) => connection,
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
    // On an error `carry` has already ended both sides.
    let _carried = relay::carry(&stream, connection).await;
}

async fn connect(request: &Forward) -> io::Result<TcpStream> {
    let port = u16::try_from(request.port).map_err(|_| io::ErrorKind::InvalidInput)?;
    let connecting = async {
        match request.host.as_str() {
            "" => connect_locally(port).await,
            // Only IP addresses are supported: a statically linked program has no reliable
            // resolver.
            host => {
                let address: std::net::IpAddr = host.parse().map_err(|_| {
                    io::Error::new(io::ErrorKind::InvalidInput, "the host is not an IP address")
                })?;
                TcpStream::connect((address, port)).await
            }
        }
    };
    match timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connection) => connection,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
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

//! Keeps guests away from loopback ports that have no authentication, such as that of `fpagent vnc`.
//!
//! A guest's connection to its host's loopback address is made by the egress proxy, and looks like any local one. So the
//! proxy marks its packets with a TTL of 1, which is enough on loopback, and a private listener has the kernel drop such
//! packets (`IP_MINTTL`). Unlike a check of the peer's user id, this also holds for a peer that closes at once.

use std::{
    io,
    net::{SocketAddr, SocketAddrV4},
};

use rustix::net::sockopt::set_ip_ttl;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The Python package relies on this value, too.
const GUEST_TTL: u32 = 1;
const BACKLOG: u32 = 1024;

/// Connects to any address on behalf of a guest.
pub async fn connect_for_guest(to: SocketAddrV4) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    // Linux takes 0.0.0.0 for 127.0.0.1.
    if to.ip().is_loopback() || to.ip().is_unspecified() {
        set_ip_ttl(&socket, GUEST_TTL)?;
    }
    socket.connect(to.into()).await
}

/// Listens on `address`. If that is a loopback address, guests get no answer.
pub fn listen_privately(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Only Linux runs guests.
    #[cfg(target_os = "linux")]
    if address.ip().to_canonical().is_loopback() {
        set_min_ttl(&socket, GUEST_TTL + 1)?;
    }

    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(target_os = "linux")]
fn set_min_ttl(socket: &TcpSocket, ttl: u32) -> io::Result<()> {
    use std::os::fd::AsRawFd as _;

    // SAFETY: the descriptor is open while `socket` is borrowed, and the call reads only the bytes of `ttl`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MINTTL,
            (&raw const ttl).cast(),
            size_of_val(&ttl) as libc::socklen_t,
        )
    };
    if result == 0 {
        return Ok(());
    }

    // Emulations of Linux, such as gVisor, lack the option. They can run the command line, but no node.
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::ENOPROTOOPT) => Ok(()),
        error => Err(error),
    }
}

//! Aborts the TCP connections between a member that was reset and the rest of its group.
//!
//! The peer of such a connection has not gone back in time. It would take the member's next bytes for a repetition of
//! those that the reset took back, drop them, and accept what follows: a gap in the stream that neither end notices.

use std::{
    io, iter,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    path::Path,
};

use fp_guest::processes::{self, Process};
use rustix::{
    fs::{OFlags, fcntl_getfl, fcntl_setfl},
    io::Errno,
    net::{
        SocketFlags, SocketType, accept_with, connect_unspec, getpeername, getsockname,
        sockopt::{socket_acceptconn, socket_type},
    },
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};

use super::group_routes::GroupRoutes;
use crate::agent::tcp;

/// Ends the draining of a queue that clients keep filling. Sixteen times the kernel's default for its length.
const MAX_QUEUE: usize = 1 << 16;

/// Disconnects the sockets through the processes that have them. `SOCK_DESTROY` would be simpler, but needs kernel options
/// and modules that many guests lack. Fails if a connection remains.
pub(super) fn abort_all(cards: &Path) -> io::Result<()> {
    let routes = GroupRoutes::open(cards)?;
    let remaining = || {
        let mut sockets = tcp::sockets(Path::new("/proc/thread-self"));
        sockets.retain(|socket| {
            socket.can_send() && routes.lead_to(socket.remote.ip()).unwrap_or(true)
        });
        sockets
    };
    let abort_if_to_member = |socket: &OwnedFd| match tcp_peer(socket) {
        Some(peer) if routes.lead_to(peer)? => Ok(connect_unspec(socket)?),
        _ => Ok(()),
    };
    for_each_socket(abort_if_to_member)?;

    // The rest belongs to no process yet, because it waits in the queue of a server.
    let ports = Vec::from_iter(remaining().iter().map(|socket| socket.local.port()));
    if ports.is_empty() {
        return Ok(());
    }
    for_each_socket(|socket| match listening_port(socket) {
        Some(port) if ports.contains(&port) => abort_queue(socket),
        _ => Ok(()),
    })?;
    // The server may have accepted some of them meanwhile.
    for_each_socket(abort_if_to_member)?;

    match remaining().first() {
        Some(socket) => Err(io::Error::other(format!(
            "a connection to {} could not be aborted, and may lose data: restart the program on port {}",
            socket.remote.ip(),
            socket.local.port()
        ))),
        None => Ok(()),
    }
}

/// Accepts and aborts the connections that wait for a server. A queue cannot be searched, so this includes local ones.
fn abort_queue(listener: &OwnedFd) -> io::Result<()> {
    // The server shares these flags, and may take the last connection first.
    let flags = fcntl_getfl(listener)?;
    fcntl_setfl(listener, flags | OFlags::NONBLOCK)?;
    let waiting = iter::from_fn(|| accept_with(listener, SocketFlags::CLOEXEC).ok());
    let aborted = waiting.take(MAX_QUEUE).try_for_each(connect_unspec);
    fcntl_setfl(listener, flags)?;
    Ok(aborted?)
}

/// Visits the sockets of all processes, also of those in containers.
fn for_each_socket(visit: impl Fn(&OwnedFd) -> io::Result<()>) -> io::Result<()> {
    for process in processes::all()? {
        let sockets = process
            .descriptors()
            .filter(|(_, target)| target.to_string_lossy().starts_with("socket:"));
        for (descriptor, _) in sockets {
            match borrow(process, descriptor) {
                // The process has ended, or has closed the socket.
                Err(Errno::SRCH | Errno::BADF) => {}
                socket => visit(&socket?)?,
            }
        }
    }
    Ok(())
}

/// Duplicates a descriptor of another process. Needs Linux 5.6.
fn borrow(process: Process, descriptor: u32) -> Result<OwnedFd, Errno> {
    let pid = Pid::from_raw(process.0.cast_signed()).ok_or(Errno::SRCH)?;
    pidfd_getfd(
        pidfd_open(pid, PidfdFlags::empty())?,
        descriptor.cast_signed(),
        PidfdGetfdFlags::empty(),
    )
}

fn tcp_peer(socket: &OwnedFd) -> Option<IpAddr> {
    let peer = SocketAddr::try_from(getpeername(socket).ok()??).ok()?;
    (socket_type(socket).ok()? == SocketType::STREAM).then_some(peer.ip())
}

fn listening_port(socket: &OwnedFd) -> Option<u16> {
    let address = SocketAddr::try_from(getsockname(socket).ok()?).ok()?;
    socket_acceptconn(socket).ok()?.then_some(address.port())
}

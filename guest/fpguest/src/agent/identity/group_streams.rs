//! Aborts the TCP connections between a member that was reset and the rest of its group.
//!
//! The peer of such a connection has not gone back in time. It would take the member's next bytes for a repetition of
//! those that the reset took back, drop them, and accept what follows: a gap in the stream that neither end notices.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::fd::OwnedFd,
    path::Path,
};

use fp_guest::channel::message::Network;
use rustix::{
    io::Errno,
    net::{SocketType, connect_unspec, getpeername, sockopt::socket_type},
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};

use super::network::invalid;
use crate::agent::tcp;

/// Disconnects the sockets of all processes, also of those in containers. `SOCK_DESTROY` would be simpler, but needs
/// kernel options and modules that many guests lack. Fails if a connection remains, because no process has it yet.
pub(super) fn abort_all(group: &Network) -> io::Result<()> {
    let own: Ipv4Addr = group
        .address
        .parse()
        .map_err(|_| invalid("the group's address is invalid"))?;
    let mask = !u32::MAX.checked_shr(group.prefix).unwrap_or(0);
    let is_member = |peer: IpAddr| match peer.to_canonical() {
        IpAddr::V4(peer) => peer != own && peer.to_bits() & mask == own.to_bits() & mask,
        IpAddr::V6(_) => false,
    };

    for process in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = number(&process).and_then(Pid::from_raw) else {
            continue;
        };
        for descriptor in socket_descriptors(&process.path()) {
            let socket = match borrow(pid, descriptor) {
                // The process has ended, or has closed the socket.
                Err(Errno::SRCH | Errno::BADF) => continue,
                socket => socket?,
            };
            if tcp_peer(&socket).is_some_and(is_member) {
                connect_unspec(&socket)?;
            }
        }
    }

    let rest = tcp::sockets(Path::new("/proc/thread-self"));
    match rest
        .iter()
        .find(|socket| socket.is_established() && is_member(socket.remote.ip()))
    {
        Some(socket) => Err(io::Error::other(format!(
            "a connection from {} was waiting to be accepted, and may lose data: restart the server on port {}",
            socket.remote.ip(),
            socket.local.port()
        ))),
        None => Ok(()),
    }
}

fn number(entry: &fs::DirEntry) -> Option<i32> {
    entry.file_name().to_str()?.parse().ok()
}

fn socket_descriptors(process: &Path) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(process.join("fd")).into_iter().flatten();
    entries.flatten().filter_map(|entry| {
        let target = fs::read_link(entry.path()).ok()?;
        number(&entry).filter(|_| target.to_string_lossy().starts_with("socket:"))
    })
}

/// Duplicates a descriptor of another process. Needs Linux 5.6.
fn borrow(pid: Pid, descriptor: i32) -> Result<OwnedFd, Errno> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())
}

fn tcp_peer(socket: &OwnedFd) -> Option<IpAddr> {
    let peer = SocketAddr::try_from(getpeername(socket).ok()??).ok()?;
    (socket_type(socket).ok()? == SocketType::STREAM).then_some(peer.ip())
}

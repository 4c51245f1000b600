//! Ends the connections that a guest has lost with its QEMU process: in a fork, and after a reset, a suspension or a
//! move.
//!
//! The kernel would notice only when a program sends. So the agent sends each connection a SYN in the name of its peer.
//! The kernel answers that with an ACK to the real peer (RFC 5961, section 4). The node resets a connection that it
//! does not know, and a peer that is still there ignores the ACK.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::{SocketAddr, SocketAddrV4},
    os::fd::AsFd as _,
    path::Path,
};

use fp_guest::processes::{self, Process};
use rustix::{
    net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use super::tcp;

const OWN: &str = "/proc/thread-self";

/// Probes all connections to other machines, also those of containers in the guest.
pub fn probe_all() -> io::Result<()> {
    probe(Path::new(OWN))?;
    if !Path::new("/sys/module/veth").exists() {
        return Ok(());
    }
    let own = File::open(format!("{OWN}/ns/net"))?;

    for process in other_namespaces()? {
        // The process may have ended.
        if let Ok(namespace) = File::open(process.file("ns/net")) {
            enter(&namespace)?;
            let probed = probe(Path::new(OWN));
            enter(&own)?;
            probed?;
        }
    }
    Ok(())
}

fn enter(namespace: &File) -> rustix::io::Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
}

/// Returns one process of each other network namespace.
fn other_namespaces() -> io::Result<impl Iterator<Item = Process>> {
    let all = processes::all()?.filter_map(|process| Some((process.link("ns/net")?, process)));
    let mut all = BTreeMap::from_iter(all);
    all.remove(&fs::read_link(format!("{OWN}/ns/net"))?);
    Ok(all.into_values())
}

fn probe(process: &Path) -> io::Result<()> {
    for socket in tcp::sockets(process) {
        // The VM's network has no IPv6.
        if let (SocketAddr::V4(local), SocketAddr::V4(remote)) = (socket.local, socket.remote)
            && socket.is_established()
            && !remote.ip().is_loopback()
            && remote.ip() != local.ip()
        {
            let raw = socket_with(
                AddressFamily::INET,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(ipproto::RAW),
            )?;
            sendto(raw, &syn(remote, local), SendFlags::empty(), &local)?;
        }
    }
    Ok(())
}

/// Returns an IP packet with a SYN. The kernel completes the IP header.
fn syn(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    const TCP: u8 = 6;
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let mut segment = [0; 20];
    segment[..4].copy_from_slice(
        [from.port(), to.port()]
            .map(u16::to_be_bytes)
            .as_flattened(),
    );
    // Five words of header, and the flag SYN.
    (segment[12], segment[13]) = (0x50, 0x02);
    let summed = [&addresses[..], &[0, TCP, 0, 20], &segment].concat();
    let words = summed
        .chunks(2)
        .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    segment[16..18].copy_from_slice(&(!(sum as u16)).to_be_bytes());
    let header = [0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0];
    [&header[..], &addresses, &segment].concat()
}

//! Asks the kernel whether an address is reached through the group's network.
//!
//! The members' own subnet does not decide that: users add addresses, route the networks of containers, and build tunnels.

use std::{fs, io, net::IpAddr, os::fd::OwnedFd, path::Path};

use fp_guest::group;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

use super::network::all_cards;

/// The sizes of `nlmsghdr` and `rtmsg`, see rtnetlink(7).
const HEADER: usize = 16;
const ROUTE: usize = 12;

pub(super) struct GroupRoutes {
    netlink: OwnedFd,
    /// The indexes of the group's card, of the devices on top of it, and of tunnels, which may lead through it.
    devices: Vec<u32>,
}

impl GroupRoutes {
    pub(super) fn open(cards: &Path) -> io::Result<Self> {
        let mut of_group = all_cards(cards)?;
        of_group.retain(|card| card.mac.and_then(group::number_of).is_some());

        let mut devices = Vec::new();
        for device in fs::read_dir(cards)?.flatten() {
            let path = device.path();
            let number = |file| {
                fs::read_to_string(path.join(file))
                    .ok()?
                    .trim()
                    .parse::<u32>()
                    .ok()
            };
            let uses_card = of_group.iter().any(|card| {
                device.file_name() == *card.name
                    || path.join(format!("lower_{}", card.name)).exists()
            });
            let plain = [libc::ARPHRD_ETHER, libc::ARPHRD_LOOPBACK].map(u32::from);
            if uses_card || number("type").is_some_and(|kind| !plain.contains(&kind)) {
                devices.extend(number("ifindex"));
            }
        }

        let netlink = socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            None,
        )?;
        Ok(Self { netlink, devices })
    }

    pub(super) fn lead_to(&self, peer: IpAddr) -> io::Result<bool> {
        let device = match peer.to_canonical() {
            peer if peer.is_loopback() => None,
            // Each card has a route to these, and programs have no use for them inside a guest.
            IpAddr::V6(peer) if peer.is_unicast_link_local() => return Ok(true),
            IpAddr::V6(peer) => self.device_for(libc::AF_INET6, &peer.octets())?,
            IpAddr::V4(peer) => self.device_for(libc::AF_INET, &peer.octets())?,
        };
        Ok(device.is_some_and(|device| self.devices.contains(&device)))
    }

    /// Like `ip route get`. Returns the index of the outgoing device, or `None` if there is no route.
    fn device_for(&self, family: i32, address: &[u8]) -> io::Result<Option<u32>> {
        let mut request = vec![0; HEADER + ROUTE];
        request.extend((4 + address.len() as u16).to_ne_bytes());
        request.extend(libc::RTA_DST.to_ne_bytes());
        request.extend(address);
        let length = request.len() as u32;
        request[..4].copy_from_slice(&length.to_ne_bytes());
        request[4..6].copy_from_slice(&libc::RTM_GETROUTE.to_ne_bytes());
        request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
        request[HEADER..][..2].copy_from_slice(&[family as u8, 8 * address.len() as u8]);
        send(&self.netlink, &request, SendFlags::empty())?;

        let mut answer = [0; 1024];
        let (length, _) = recv(&self.netlink, &mut answer, RecvFlags::empty())?;
        Ok(outgoing_device(&answer[..length]))
    }
}

fn outgoing_device(answer: &[u8]) -> Option<u32> {
    let word = |at: usize| Some(u16::from_ne_bytes(*answer.get(at..)?.first_chunk()?));
    if word(4)? != libc::RTM_NEWROUTE {
        return None;
    }

    // Each attribute has its length, its type and its value.
    let mut at = HEADER + ROUTE;
    while word(at + 2)? != libc::RTA_OIF {
        at += usize::from(word(at)?).max(4).next_multiple_of(4);
    }
    Some(u32::from_ne_bytes(*answer.get(at + 4..)?.first_chunk()?))
}

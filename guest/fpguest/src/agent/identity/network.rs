//! Finds the guest's network cards and configures them.

use std::{
    fs, io,
    net::Ipv4Addr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use fp_guest::{channel::message::Network, group};

use super::root::{Root, read_if_exists};
use crate::agent::kernel::Card;

/// The kernel's list of network cards.
pub(super) const CARDS: &str = "/sys/class/net";

/// How long to wait for a network card. While a guest boots, the card's driver may be loaded after
/// the channel's driver. The agent waits for the first card only once.
pub(super) const CARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Begins the search domains in a `resolv.conf` that this agent wrote.
const HOST_SEARCH: &str = "# From the host:\nsearch ";

/// The MTU towards the gateway. The host ends all TCP connections, so no other network sees these packets, and most of a
/// packet's cost does not depend on its size. A longer packet would need more than 32 KiB of contiguous memory.
const MTU: u16 = 30_720;

/// Pause between two checks for a network card.
const CARD_PAUSE: Duration = Duration::from_millis(20);

pub(super) fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

/// Returns the settings that [`configure`] applies.
pub(super) fn without_mac(network: &Network) -> Network {
    Network {
        mac: Vec::new(),
        ..network.clone()
    }
}

/// Configures a network card, except for its MAC address.
pub(super) fn configure(root: &Root, card: &Card, network: &Network) -> io::Result<()> {
    let address: Ipv4Addr = network
        .address
        .parse()
        .map_err(|_| invalid("the IPv4 address is invalid"))?;
    if card.address()? != Some(address) {
        if !network.gateway.is_empty() {
            raise_mtu(card)?;
        }
        card.set_address(address, network.prefix)?;
        card.up()?;
    }
    if !network.gateway.is_empty() {
        let gateway = network
            .gateway
            .parse()
            .map_err(|_| invalid("the IPv4 address of the gateway is invalid"))?;
        card.set_gateway(gateway)?;
    }
    configure_resolver(root, network)
}

/// Only virtio cards take such long packets. Others keep their MTU.
fn raise_mtu(card: &Card) -> io::Result<()> {
    match card.set_mtu(MTU) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

fn configure_resolver(root: &Root, network: &Network) -> io::Result<()> {
    let resolver = root.file("etc/resolv.conf");
    let before = read_if_exists(&resolver)?.unwrap_or_default();
    let mut text = format!("nameserver {}\n", network.dns);
    // Keep a DNS configuration that somebody else wrote. The search domains follow the host.
    let own_search = before
        .strip_prefix(&text)
        .and_then(|rest| rest.strip_prefix(HOST_SEARCH));
    let is_ours = before.trim().is_empty()
        || before == text
        || own_search.is_some_and(|rest| rest.lines().count() == 1);
    if !network.search.is_empty() {
        text.push_str(&format!("{HOST_SEARCH}{}\n", network.search.join(" ")));
    }
    if is_ours && before != text && !network.dns.is_empty() {
        fs::write(&resolver, text)?;
    }
    Ok(())
}

/// A network card with a device behind it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) name: String,
    /// The MAC address, or `None` if the card has no address of six bytes.
    pub(super) mac: Option<[u8; 6]>,
}

/// Calls `look` until it finds a network card or `timeout` is over.
pub(super) fn wait_for_card(
    timeout: Duration,
    look: impl Fn() -> io::Result<Option<Found>>,
) -> io::Result<Option<Found>> {
    let begun = Instant::now();
    loop {
        let found = look()?;
        if found.is_some() || begun.elapsed() >= timeout {
            return Ok(found);
        }
        thread::sleep(CARD_PAUSE);
    }
}

/// Returns the first network card that has a device and is not on a group's network.
pub(super) fn first_card(cards: &Path) -> io::Result<Option<Found>> {
    Ok(all_cards(cards)?
        .into_iter()
        .find(|card| card.mac.and_then(group::number_of).is_none()))
}

/// Returns all network cards that have a device, sorted by name.
pub(super) fn all_cards(cards: &Path) -> io::Result<Vec<Found>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(cards)? {
        let entry = entry?;
        if !entry.path().join("device").exists() {
            continue;
        }
        let mac = read_if_exists(&entry.path().join("address"))?;
        found.extend(entry.file_name().into_string().map(|name| Found {
            name,
            mac: mac.and_then(|text| parse_mac(text.trim())),
        }));
    }
    found.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(found)
}

/// Parses a MAC address.
fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let bytes = text.split(':').map(|byte| u8::from_str_radix(byte, 16));
    bytes.collect::<Result<Vec<u8>, _>>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_card_with_a_device_and_without_a_group_is_used() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["lo", "eth1/device", "eth0/device", "dummy0"] {
            fs::create_dir_all(folder.path().join(name)).unwrap();
        }
        let first = || first_card(folder.path()).unwrap().map(|card| card.name);
        assert_eq!(first().as_deref(), Some("eth0"));
        // `eth0` now belongs to a group's network and must be skipped, although its name comes
        // first.
        let address = folder.path().join("eth0/address");
        fs::write(&address, "02:66:70:67:00:03\n").unwrap();
        assert_eq!(first().as_deref(), Some("eth1"));
        let all = all_cards(folder.path()).unwrap();
        assert_eq!(all[0].mac, Some(group::mac(3)));
        assert_eq!(all[1].mac, None);
    }

    #[test]
    fn a_card_with_a_late_driver_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let cards = folder.path().to_owned();
        let first = |timeout, cards: &Path| {
            let found = wait_for_card(timeout, || first_card(cards)).unwrap();
            found.map(|card| card.name)
        };
        assert_eq!(first(CARD_PAUSE, &cards), None);
        let driver = thread::spawn(move || {
            thread::sleep(CARD_PAUSE * 5);
            fs::create_dir_all(cards.join("eth0/device")).unwrap();
        });
        let found = first(CARD_TIMEOUT, folder.path());
        assert_eq!(found.as_deref(), Some("eth0"));
        driver.join().unwrap();
    }
}

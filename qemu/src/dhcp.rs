//! Removes the DHCP leases of QEMU's user-mode network from the device sections of a stream.
//!
//! QEMU has room for 16 leases and stores them in snapshots. Each fork has its own MAC address, so each generation of
//! forks would get the next IP address, and the seventeenth generation none. Without the leases the guest of every fork
//! gets the first address, which is the one that the VM's description states.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

/// Name of the section, with its length byte.
const NAME: &[u8] = b"\x05slirp";
/// Bytes between name and content: instance id and version.
const VERSIONS: usize = 8;
/// Bytes before the leases: no forwarded connection to a host program, and a counter.
const BEFORE: usize = 3;
/// 16 leases: a flag for "in use", and the MAC address.
const CARDS: usize = 16 * (2 + 6);
/// Type of a complete section. Type and section id precede the name.
const SECTION_FULL: u8 = 0x04;
const SECTION_FOOTER: u8 = 0x7e;

/// Clears the leases. Sections in another format remain unchanged.
pub(crate) fn forget(sections: &mut [u8]) {
    let mut from = 0;
    while let Some(cards) = find(sections, from) {
        sections[cards..cards + CARDS].fill(0);
        from = cards + CARDS;
    }
}

/// Returns the offset of the leases in the next such section.
fn find(sections: &[u8], from: usize) -> Option<usize> {
    let names = sections.windows(NAME.len()).enumerate().skip(from);
    let mut names = names.filter(|(_, window)| *window == NAME);
    names.find_map(|(at, _)| {
        let head = at.checked_sub(5)?;
        let data = at + NAME.len() + VERSIONS;
        let cards = data + BEFORE;
        let footer = sections.get(cards + CARDS..cards + CARDS + 5)?;
        let is_whole = sections[head] == SECTION_FULL
            && sections[data] == 0
            && footer[0] == SECTION_FOOTER
            && footer[1..] == sections[head + 1..at];
        is_whole.then_some(cards)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(number: u8, footer: u8) -> Vec<u8> {
        let mut section = vec![SECTION_FULL, 0, 0, 0, number];
        section.extend_from_slice(NAME);
        section.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 6]);
        section.extend_from_slice(&[0, 1, 2]);
        section.extend_from_slice(&[9; CARDS]);
        section.extend_from_slice(&[SECTION_FOOTER, 0, 0, 0, footer]);
        section
    }

    #[test]
    fn only_addresses_are_forgotten_and_only_in_whole_sections() {
        let before = [b"other".to_vec(), section(7, 7), section(8, 8)].concat();
        let mut after = before.clone();
        forget(&mut after);
        assert_eq!(after.len(), before.len());
        let changed = before.iter().zip(&after).filter(|(a, b)| a != b);
        assert_eq!(changed.count(), 2 * CARDS);
        for strange in [section(7, 8), section(7, 7)[1..].to_vec(), NAME.to_vec()] {
            let mut same = strange.clone();
            forget(&mut same);
            assert_eq!(same, strange);
        }
    }
}

//! Removes the state of libslirp from streams. Snapshots from 0.4.0 or earlier have this network stack, and a process without it
//! refuses a stream that has its section. The section has only a counter and DHCP leases, so nothing is lost.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    ops::Range,
};

use rustix::fs::{MemfdFlags, memfd_create};

use crate::device_state::{self, DeviceState};

/// Name of the section, with its length byte.
const NAME: &[u8] = b"\x05slirp";
/// No forwarded connection to a host program, a counter, and 16 leases, each with a flag and a MAC address.
const CONTENT: usize = 1 + 2 + 16 * (2 + 6);

/// Returns the place of the section among device sections.
pub(crate) fn find(sections: &[u8]) -> Option<Range<usize>> {
    let mut found = device_state::find(sections, NAME, CONTENT);
    let section = found.find(|section| sections[section.content] == 0)?;
    Some(section.whole)
}

/// Returns a copy of a stream in memory, without the section. `None` if the stream has no such section.
pub(crate) fn copy_without(stream: &File, state: DeviceState) -> io::Result<Option<File>> {
    let DeviceState {
        start,
        mut sections,
    } = state;
    let Some(section) = find(&sections) else {
        return Ok(None);
    };
    sections.drain(section);

    let mut copy = File::from(memfd_create("stream", MemfdFlags::CLOEXEC)?);
    io::copy(&mut stream.take(start), &mut copy)?;
    copy.write_all(&sections)?;
    Ok(Some(copy))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::device_state::{END_OF_RAM, SECTION_FOOTER, SECTION_FULL};

    fn section(number: u8, footer: u8) -> Vec<u8> {
        let mut section = vec![SECTION_FULL, 0, 0, 0, number];
        section.extend_from_slice(NAME);
        section.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0, 6]);
        section.extend_from_slice(&[0; CONTENT]);
        section.extend_from_slice(&[SECTION_FOOTER, 0, 0, 0, footer]);
        section
    }

    fn stripped(stream: &[u8]) -> Option<Vec<u8>> {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(stream, 0).unwrap();
        let copy = copy_without(&file, DeviceState::read(&file).unwrap()).unwrap()?;

        let mut bytes = vec![0; copy.metadata().unwrap().len() as usize];
        copy.read_exact_at(&mut bytes, 0).unwrap();
        Some(bytes)
    }

    #[test]
    fn only_a_whole_section_is_found() {
        let whole = section(7, 7);
        assert_eq!(find(&whole), Some(0..whole.len()));
        for strange in [&section(7, 8), &whole[1..], NAME] {
            assert_eq!(find(strange), None);
        }
    }

    #[test]
    fn the_section_is_removed_from_the_devices_but_not_from_the_guests_memory() {
        let pages = [END_OF_RAM, &section(3, 3), END_OF_RAM].concat();
        for other_devices in [vec![9; 10], vec![9; 1 << 20]] {
            let without = [&pages[..], b"timer", &other_devices].concat();
            let with = [&pages[..], b"timer", &section(7, 7), &other_devices].concat();
            assert!(stripped(&with) == Some(without.clone()));
            assert!(stripped(&without).is_none());
        }
    }
}

//! Removes the state of libslirp from streams. Older agents ran this network stack inside QEMU, and a process without it
//! refuses a stream that has its section. The section has only a counter and DHCP leases, so nothing is lost.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    ops::Range,
    os::unix::fs::FileExt as _,
};

use memchr::memmem;
use rustix::fs::{MemfdFlags, memfd_create};

/// Name of the section, with its length byte.
const NAME: &[u8] = b"\x05slirp";
/// Bytes before the name: the section's type and its id.
const HEAD: usize = 5;
/// Bytes between name and content: instance id and version.
const VERSIONS: usize = 8;
/// No forwarded connection to a host program, a counter, and 16 leases, each with a flag and a MAC address.
const CONTENT: usize = 1 + 2 + 16 * (2 + 6);
const SECTION_FULL: u8 = 0x04;
const SECTION_FOOTER: u8 = 0x7e;
/// The bytes before the device sections of our streams: the end of the pages, and the footer of their section.
const END_OF_RAM: &[u8] = b"\0\0\0\0\0\0\0\x10\x7e\0\0\0\x01";

/// Returns the place of the section among device sections.
pub(crate) fn find(sections: &[u8]) -> Option<Range<usize>> {
    memmem::find_iter(sections, NAME).find_map(|name| {
        let start = name.checked_sub(HEAD)?;
        let content = name + NAME.len() + VERSIONS;
        let end = content + CONTENT + HEAD;
        let footer = sections.get(content + CONTENT..end)?;

        let is_whole = sections[start] == SECTION_FULL
            && sections[content] == 0
            && footer[0] == SECTION_FOOTER
            && footer[1..] == sections[start + 1..name];
        is_whole.then_some(start..end)
    })
}

/// Returns a copy of a stream in memory, without the section. `None` if the stream has no such section.
pub(crate) fn copy_without(stream: &File) -> io::Result<Option<File>> {
    let (start, mut sections) = read_device_sections(stream)?;
    let Some(section) = find(&sections) else {
        return Ok(None);
    };
    sections.drain(section);

    let mut copy = File::from(memfd_create("stream", MemfdFlags::CLOEXEC)?);
    io::copy(&mut stream.take(start), &mut copy)?;
    copy.write_all(&sections)?;
    Ok(Some(copy))
}

/// Returns the offset and the bytes of what follows the pages. The pages may contain anything, so this searches from
/// the end.
fn read_device_sections(stream: &File) -> io::Result<(u64, Vec<u8>)> {
    let length = stream.metadata()?.len();
    let mut window = 64 << 10;
    loop {
        let start = length.saturating_sub(window);
        let mut bytes = vec![0; (length - start) as usize];
        stream.read_exact_at(&mut bytes, start)?;

        if let Some(at) = memmem::rfind(&bytes, END_OF_RAM) {
            let sections = at + END_OF_RAM.len();
            return Ok((start + sections as u64, bytes.split_off(sections)));
        }
        if start == 0 {
            // QEMU will refuse this file.
            return Ok((length, Vec::new()));
        }
        window *= 4;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let copy = copy_without(&file).unwrap()?;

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

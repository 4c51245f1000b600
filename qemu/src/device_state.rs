//! Finds sections in the state of the devices, which follows the pages in a stream.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt as _};

use memchr::memmem;

/// Bytes before a section's name: its type and its id. Its footer has the same length.
const HEAD: usize = 5;
/// Bytes between name and content: instance id and version.
const VERSIONS: usize = 8;
pub(crate) const SECTION_FULL: u8 = 0x04;
pub(crate) const SECTION_FOOTER: u8 = 0x7e;
/// The bytes before the device sections of our streams: the end of the pages, and the footer of their section.
pub(crate) const END_OF_RAM: &[u8] = b"\0\0\0\0\0\0\0\x10\x7e\0\0\0\x01";

/// What follows the pages in a stream.
#[derive(Debug)]
pub struct DeviceState {
    /// The offset in the stream.
    pub(crate) start: u64,
    pub(crate) sections: Vec<u8>,
}

/// The place of one section.
pub(crate) struct Section {
    pub whole: Range<usize>,
    pub content: usize,
}

impl DeviceState {
    /// The pages may contain anything, so this searches from the end.
    pub fn read(stream: &File) -> io::Result<Self> {
        let length = stream.metadata()?.len();
        let mut window = 64 << 10;
        loop {
            let start = length.saturating_sub(window);
            let mut bytes = vec![0; (length - start) as usize];
            stream.read_exact_at(&mut bytes, start)?;

            if let Some(at) = memmem::rfind(&bytes, END_OF_RAM) {
                let sections = at + END_OF_RAM.len();
                return Ok(Self {
                    start: start + sections as u64,
                    sections: bytes.split_off(sections),
                });
            }
            if start == 0 {
                // QEMU will refuse this file.
                return Ok(Self {
                    start: length,
                    sections: Vec::new(),
                });
            }
            window *= 4;
        }
    }

    /// The guest's kvmclock, nanoseconds. `None` for an emulated guest.
    pub fn kvmclock(&self) -> Option<u64> {
        /// The subsection that follows the clock, and its flag (hw/i386/kvm/clock.c).
        const SUBSECTION: usize = b"\x05\x1akvmclock/clock_is_reliable\0\0\0\x01".len() + 1;
        const CLOCK: usize = size_of::<u64>();

        let mut found = [CLOCK + SUBSECTION, CLOCK]
            .into_iter()
            .flat_map(|length| find(&self.sections, b"\x08kvmclock", length));
        let clock = self.sections[found.next()?.content..].first_chunk()?;
        Some(u64::from_be_bytes(*clock))
    }
}

/// Finds sections with this name, which begins with its length, and with `length` bytes of content.
pub(crate) fn find<'a>(
    sections: &'a [u8],
    name: &'a [u8],
    length: usize,
) -> impl Iterator<Item = Section> + 'a {
    memmem::find_iter(sections, name).filter_map(move |at| {
        let start = at.checked_sub(HEAD)?;
        let content = at + name.len() + VERSIONS;
        let end = content + length + HEAD;
        let footer = sections.get(content + length..end)?;

        let is_whole = sections[start] == SECTION_FULL
            && footer[0] == SECTION_FOOTER
            && footer[1..] == sections[start + 1..at];
        is_whole.then_some(Section {
            whole: start..end,
            content,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_is_found_with_and_without_its_subsection() {
        let clock = |subsection: &[u8]| {
            let head = b"\x08kvmclock, but no section\x04\0\0\0\x07\x08kvmclock\0\0\0\0\0\0\0\x01";
            let sections = [
                head,
                &238_u64.to_be_bytes()[..],
                subsection,
                b"\x7e\0\0\0\x07",
            ]
            .concat();
            DeviceState { start: 0, sections }.kvmclock()
        };
        assert_eq!(clock(b""), Some(238));
        assert_eq!(
            clock(b"\x05\x1akvmclock/clock_is_reliable\0\0\0\x01\x01"),
            Some(238)
        );
        assert_eq!(clock(b"other"), None);
    }
}

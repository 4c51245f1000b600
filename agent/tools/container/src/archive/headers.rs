//! The headers before a file. `tar_core` parses them, after what it would refuse and Go accepts has been mended.

use std::{
    ffi::OsStr,
    io::{self, Read},
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
};

use tar::EntryType;
use tar_core::{
    SparseEntry,
    parse::{Limits, ParseEvent, ParsedEntry, Parser},
};

use super::{
    content::{BLOCK, Extents, Input, stored_bytes},
    errors::{about, damaged, invalid, truncated},
};

/// Limit for the headers of one entry, with the list of its holes. They are read into memory.
const HEADER_BYTES: usize = 4 << 20;
/// The first byte of a negative number in GNU's binary form.
const NEGATIVE: u8 = 0xff;

/// What all headers of an entry say together.
#[derive(Debug)]
pub(crate) struct Header {
    pub(super) path: PathBuf,
    /// A file, a folder, a link, a pipe or a device. All files are `Regular`.
    pub kind: EntryType,
    /// Empty except for links.
    pub target: PathBuf,
    /// Of the content, with its holes.
    pub size: u64,
    /// Without the bits of the type.
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Seconds since 1970. As in Docker, earlier times become 0.
    pub modified: u64,
    /// The major and the minor number.
    pub device: (u32, u32),
    /// Names and values of the extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Recognizes a tar archive by its first header, as Docker does.
pub(crate) fn begins_with_header(archive: &mut dyn Read) -> bool {
    let mut block = [0; BLOCK];
    archive.read_exact(&mut block).is_ok() && mended(&block).is_ok()
}

/// Reads up to the content of the next entry. Returns `None` at the end of the archive.
pub(super) fn next(input: &mut Input<'_>) -> io::Result<Option<(Header, Extents)>> {
    let Some(mut bytes) = read_headers(input)? else {
        return Ok(None);
    };

    let mut parser = Parser::new(Limits {
        max_pending_entries: 3,
        ..Limits::permissive()
    });
    parser.set_allow_empty_path(true);
    // Empty values and negative times leave the field of the header in force.
    parser.set_ignore_pax_errors(true);

    loop {
        let event = parser
            .parse(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        match event {
            ParseEvent::Entry { entry, .. } => {
                let header = describe(&entry)?;
                let whole = 0..header.size;
                return Ok(Some((header, Extents::from([whole]))));
            }
            ParseEvent::SparseEntry {
                consumed,
                entry,
                sparse_map,
                real_size,
            } => {
                input.put_back(&bytes[consumed..]);
                let mut header = describe(&entry)?;
                let extents = extents(&sparse_map, real_size)
                    .filter(|extents| stored_bytes(extents) == header.size)
                    .ok_or_else(|| invalid("the list of a sparse file's holes is invalid"))?;
                header.size = real_size;
                return Ok(Some((header, extents)));
            }
            // The list of holes has an unknown length, and each attempt parses it from its start.
            ParseEvent::NeedData { .. } => {
                let more = bytes.len().min(room_in(&bytes)).max(1);
                if append(input, &mut bytes, more as u64)? == 0 {
                    return Err(truncated());
                }
            }
            ParseEvent::GlobalExtensions { .. } | ParseEvent::End { .. } => return Err(damaged()),
        }
    }
}

/// Reads the extension headers of an entry with their content, and then its own header.
fn read_headers(input: &mut Input<'_>) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    loop {
        let mut block = Vec::with_capacity(BLOCK);
        input.append_to(&mut block, BLOCK)?;
        if is_zeros(&block) {
            // Two blocks of zeros end an archive. Some tools write fewer.
            input.append_to(&mut block, BLOCK)?;
            let has_ended = is_zeros(&block) && bytes.is_empty();
            return if has_ended { Ok(None) } else { Err(damaged()) };
        }

        let header = mended(block.first_chunk().ok_or_else(truncated)?)?;
        let size = header.entry_size().map_err(|_| damaged())?;
        let padded = size
            .checked_next_multiple_of(BLOCK as u64)
            .ok_or_else(damaged)?;
        match EntryType::new(header.as_ustar().typeflag[0]) {
            EntryType::XGlobalHeader => {
                append(input, &mut Vec::new(), padded)?;
            }
            EntryType::XHeader | EntryType::GNULongName | EntryType::GNULongLink => {
                input.put_back(header.as_bytes());
                let length = padded.saturating_add(BLOCK as u64);
                if append(input, &mut bytes, length)? < length {
                    return Err(truncated());
                }
            }
            _ => {
                bytes.extend(header.as_bytes());
                return Ok(Some(bytes));
            }
        }
    }
}

/// Like [`Input::append_to`], but fails if `bytes` could pass [`HEADER_BYTES`].
fn append(input: &mut Input<'_>, bytes: &mut Vec<u8>, count: u64) -> io::Result<u64> {
    if count > room_in(bytes) as u64 {
        return Err(invalid(
            "the archive has megabytes of data that belong to no file",
        ));
    }
    Ok(input.append_to(bytes, count as usize)? as u64)
}

fn room_in(headers: &[u8]) -> usize {
    HEADER_BYTES.saturating_sub(headers.len())
}

/// Checks the sum of a header, and brings its fields into the forms that the parser takes.
fn mended(block: &[u8; BLOCK]) -> io::Result<tar_core::Header> {
    let mut header = *tar_core::Header::from_bytes(block);

    // Old tools add the bytes as signed numbers.
    let negative_bytes = block.iter().filter(|byte| **byte > 127).count() as u64;
    let unsigned = header.compute_checksum();
    let signed = unsigned.wrapping_sub(256 * negative_bytes);
    let stated = str::from_utf8(&header.as_ustar().cksum)
        .ok()
        .and_then(|digits| u64::from_str_radix(digits.trim_matches([' ', '\0']), 8).ok());
    if stated != Some(unsigned) && stated != Some(signed) {
        return Err(damaged());
    }

    let fields = header.as_ustar_mut();
    if fields.mtime[0] == NEGATIVE {
        fields.mtime.fill(0);
    }
    if fields.magic == *b"ustar\0" {
        fields.version = *b"00";
    }
    header.set_checksum();
    Ok(header)
}

fn describe(entry: &ParsedEntry<'_>) -> io::Result<Header> {
    let path = match &*entry.path {
        [] => entry.header.path_bytes(),
        path => path,
    };

    let flag = entry.header.as_ustar().typeflag[0];
    let kind = match EntryType::new(flag) {
        // The oldest format has no type for folders.
        EntryType::Regular if flag == 0 && path.ends_with(b"/") => EntryType::Directory,
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => EntryType::Regular,
        kind @ (EntryType::Directory
        | EntryType::Link
        | EntryType::Symlink
        | EntryType::Fifo
        | EntryType::Char
        | EntryType::Block) => kind,
        _ => {
            return Err(about(&name(path), &invalid("this type of file is unknown")));
        }
    };

    let attributes = entry.xattrs.iter();
    Ok(Header {
        path: name(path),
        kind,
        target: name(entry.link_target.as_deref().unwrap_or_default()),
        // Some tools state the size of a folder or of a link's target, and store no content.
        size: if kind.is_file() { entry.size } else { 0 },
        mode: entry.mode & 0o7777,
        uid: entry.uid,
        gid: entry.gid,
        modified: entry.mtime,
        device: (
            entry.dev_major.unwrap_or_default(),
            entry.dev_minor.unwrap_or_default(),
        ),
        attributes: attributes
            .map(|(name, value)| (name.to_vec(), value.to_vec()))
            .collect(),
    })
}

/// Returns `None` if the parts overlap, are out of order, or lie beyond the file's size.
fn extents(parts: &[SparseEntry], size: u64) -> Option<Extents> {
    let mut extents = Extents::new();
    let mut end = 0;
    for part in parts {
        if part.offset < end {
            return None;
        }
        end = part.offset.checked_add(part.length)?;
        extents.push_back(part.offset..end);
    }
    (end <= size).then_some(extents)
}

/// A path without the NULs that pad it.
fn name(mut bytes: &[u8]) -> PathBuf {
    while let [shorter @ .., 0] = bytes {
        bytes = shorter;
    }
    OsStr::from_bytes(bytes).into()
}

fn is_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

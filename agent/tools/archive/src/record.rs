//! The framing of an archive. Each record is a skippable frame of Zstandard with its header, followed by an ordinary
//! frame.

use std::io::{self, Read as _};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{
    errors::BadArchive,
    manifest::{self, Key},
    part,
};

/// The newest version of the format. An archive states the oldest one that can express it.
pub const VERSION: u32 = 3;
/// The magic number and the length of the skippable frame, and our own mark.
const START: &[u8] = b"\x50\x2a\x4d\x18\x18\0\0\0FORKPIG";
const HEADER: usize = 32;
/// Limit for the record of a part, bytes.
pub const MAX_PART: usize = part::BYTES as usize + (64 << 10);

#[derive(Debug)]
pub enum Record {
    /// The JSON of the manifest.
    Manifest(Vec<u8>),
    /// A compressed [`part::Part`].
    Part {
        file: Key,
        index: u32,
        frame: Bytes,
    },
    End,
}

impl Record {
    pub fn encode(&self) -> io::Result<Bytes> {
        let (kind, file, index, frame) = match self {
            Self::Manifest(json) => {
                let mut compressor = zstd::bulk::Compressor::new(part::LEVEL)?;
                compressor.include_checksum(true)?;
                (
                    b'M',
                    0,
                    manifest::version_of(json),
                    compressor.compress(json)?.into(),
                )
            }
            Self::Part { file, index, frame } => (b'P', *file, *index, frame.clone()),
            Self::End => (b'E', 0, 0, Bytes::new()),
        };
        let mut record = BytesMut::with_capacity(HEADER + frame.len());
        record.put_slice(START);
        record.put_u8(kind);
        record.put_u64_le(file);
        record.put_u32_le(index);
        record.put_u32_le(frame.len() as u32);
        record.put_slice(&frame);
        Ok(record.freeze())
    }
}

/// Splits bytes into records.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    has_begun: bool,
}

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next record, or `None` if it is not complete. The first one is a manifest, and no other is.
    pub fn take(&mut self) -> Result<Option<Record>, BadArchive> {
        let unknown = if self.has_begun {
            BadArchive::Damaged("a record has an invalid header")
        } else {
            BadArchive::Foreign
        };
        if !START.starts_with(&self.buffer[..self.buffer.len().min(START.len())]) {
            return Err(unknown);
        }

        let Some(mut header) = self.buffer.get(START.len()..HEADER) else {
            return Ok(None);
        };
        let kind = header.get_u8();
        let file = header.get_u64_le();
        let index = header.get_u32_le();
        let length = header.get_u32_le() as usize;
        match (kind, self.has_begun, length) {
            (b'M', false, _) if !(1..=VERSION).contains(&index) => {
                return Err(BadArchive::Version(index));
            }
            (b'M', false, ..=manifest::MAX_BYTES) | (b'P', true, ..=MAX_PART) | (b'E', true, 0) => {
            }
            _ => return Err(unknown),
        }

        if self.buffer.len() < HEADER + length {
            return Ok(None);
        }
        let frame = self
            .buffer
            .split_to(HEADER + length)
            .freeze()
            .slice(HEADER..);
        self.has_begun = true;
        Ok(Some(match kind {
            b'M' => Record::Manifest(inflate(&frame).map_err(|_| {
                BadArchive::Damaged("its manifest cannot be decompressed, or exceeds 32 MiB")
            })?),
            b'P' => Record::Part { file, index, frame },
            _ => Record::End,
        }))
    }
}

fn inflate(frame: &[u8]) -> io::Result<Vec<u8>> {
    let mut decoder = zstd::Decoder::with_buffer(frame)?;
    let mut json = Vec::new();
    decoder.window_log_max(manifest::MAX_BYTES.ilog2())?;
    match decoder
        .take(manifest::MAX_BYTES as u64 + 1)
        .read_to_end(&mut json)?
    {
        ..=manifest::MAX_BYTES => Ok(json),
        _ => Err(io::ErrorKind::FileTooLarge.into()),
    }
}

//! Turns a file into the objects of an upload. Blocks, and sends no request.

use std::{fs::File, io, mem};

use bytes::Bytes;
use domain::UploadId;
use prost::Message as _;
use store::Objects;

use super::index::{BLOCK, Chunk, Index, StoredError, chunk_name, index_name};
use crate::transfer::pack::{self, Reader};

/// Sizes of objects, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A chunk ends with the part that reaches this size.
    pub chunk: usize,
    /// A file's only chunk is stored in the index if it is smaller than this. At most `chunk`.
    pub inline: usize,
}

impl Limits {
    /// For a file of which guests read single blocks.
    pub const ON_DEMAND: Self = Self {
        chunk: 4 << 20,
        inline: 256 << 10,
    };
    /// For a file that is only used as a whole.
    pub const WHOLE: Self = Self {
        chunk: 8 << 20,
        inline: 8 << 20,
    };
}

#[derive(Debug)]
pub struct Object {
    pub name: String,
    pub encrypted: Bytes,
}

pub struct Writer<'a> {
    objects: &'a Objects,
    upload: UploadId,
    limits: Limits,
    file: File,
    reader: Reader,
    index: Index,
    /// The offset up to which the file was read.
    read_to: u64,
    /// The number of the block after the last part.
    next_block: u64,
}

impl<'a> Writer<'a> {
    pub fn new(
        objects: &'a Objects,
        upload: UploadId,
        file: File,
        limits: Limits,
    ) -> io::Result<Self> {
        Ok(Self {
            objects,
            upload,
            limits,
            index: Index {
                size: file.metadata()?.len(),
                block_bytes: BLOCK,
                ..Index::default()
            },
            reader: Reader::new(file.try_clone()?, Vec::new())?,
            file,
            read_to: 0,
            next_block: 0,
        })
    }

    /// Returns the next chunk; `None` after the last.
    pub fn next_chunk(&mut self) -> Result<Option<Object>, StoredError> {
        let name = chunk_name(self.upload, self.index.chunks.len());
        let mut chunk = Chunk::default();
        let mut encrypted = Vec::new();
        while encrypted.len() < self.limits.chunk
            && let Some((block, part)) = self.next_part()?
        {
            let piece = self.objects.encrypt(&name, encrypted.len() as u64, &part)?;
            chunk
                .gaps
                .push(block - mem::replace(&mut self.next_block, block + 1));
            chunk.lengths.push(piece.len() as u32);
            encrypted.extend_from_slice(&piece);
        }
        if encrypted.is_empty() {
            return Ok(None);
        }

        self.index.chunks.push(chunk);
        if self.index.chunks.len() == 1 && encrypted.len() < self.limits.inline {
            self.index.inline = encrypted.into();
            return Ok(None);
        }
        Ok(Some(Object {
            name,
            encrypted: encrypted.into(),
        }))
    }

    /// Returns the number of the next block that is not all zeros, and its encoded part.
    fn next_part(&mut self) -> io::Result<Option<(u64, Vec<u8>)>> {
        while let Some(from) = pack::find_data(&self.file, self.read_to..self.index.size, BLOCK)? {
            self.read_to = self.index.size.min(from + BLOCK);
            let part = self.reader.part_at(from..self.read_to)?;
            if !part.ranges.is_empty() {
                return Ok(Some((from / BLOCK, part.encode_to_vec())));
            }
        }

        // The lost end of a file would look like a hole.
        if self.file.metadata()?.len() < self.index.size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(None)
    }

    /// Returns the index. Call this after the last chunk.
    pub fn finish(self) -> Result<Object, StoredError> {
        let name = index_name(self.upload);
        let encrypted = self
            .objects
            .encrypt(&name, 0, &self.index.to_bytes())?
            .into();
        Ok(Object { name, encrypted })
    }
}

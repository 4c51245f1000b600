//! A temporary file with the blocks of the disk layer that is being made. Blocks of zeros are left out.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt as _,
};

use crate::scratch::Scratch;

/// Bytes in a block of ext4, and in a cluster of qcow2.
pub(super) const BLOCK: usize = 4096;
pub(super) const BLOCK_BYTES: u64 = BLOCK as u64;
/// Bytes that are read or written at a time.
pub(super) const CHUNK: usize = 64 * BLOCK;

static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Blocks that follow each other both in their file and in the spool.
#[derive(Debug, Clone, Copy)]
pub(super) struct Run {
    pub in_file: u64,
    pub in_spool: u64,
    pub count: u64,
}

/// The content of a file.
#[derive(Debug)]
pub(super) struct Content {
    pub size: u64,
    /// Valid only until the file is in a disk layer.
    pub runs: Vec<Run>,
}

impl Content {
    fn push(&mut self, in_spool: u64) {
        let in_file = self.size / BLOCK_BYTES;
        match self.runs.last_mut() {
            Some(run) if run.in_file + run.count == in_file => run.count += 1,
            _ => self.runs.push(Run {
                in_file,
                in_spool,
                count: 1,
            }),
        }
    }
}

pub(super) struct Spool<'a> {
    pub scratch: &'a Scratch,
    file: File,
    blocks: u64,
    input: Vec<u8>,
    unwritten: Vec<u8>,
}

impl<'a> Spool<'a> {
    pub fn new(scratch: &'a Scratch) -> io::Result<Self> {
        let (file, path) = scratch.create()?;
        fs::remove_file(path)?;
        Ok(Self {
            scratch,
            file,
            blocks: 0,
            input: vec![0; CHUNK],
            unwritten: Vec::new(),
        })
    }

    pub fn store(&mut self, reader: &mut dyn Read) -> io::Result<Content> {
        let mut content = Content {
            size: 0,
            runs: Vec::new(),
        };
        loop {
            self.scratch.advance(0)?;
            let length = fill(&mut self.input, reader)?;
            for block in self.input[..length].chunks(BLOCK) {
                if *block != ZEROS[..block.len()] {
                    self.unwritten.extend_from_slice(block);
                    self.unwritten.extend_from_slice(&ZEROS[block.len()..]);
                    content.push(self.blocks);
                    self.blocks += 1;
                }
                content.size += block.len() as u64;
            }

            if self.unwritten.len() >= CHUNK {
                self.flush()?;
            }
            if length < CHUNK {
                return Ok(content);
            }
        }
    }

    /// Fills `buffer` with the blocks from `first` on.
    pub fn read(&mut self, first: u64, buffer: &mut [u8]) -> io::Result<()> {
        if !self.unwritten.is_empty() {
            self.flush()?;
        }
        self.file.read_exact_at(buffer, first * BLOCK_BYTES)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.scratch.append(&self.file, &self.unwritten)?;
        self.unwritten.clear();
        Ok(())
    }
}

/// Reads until `buffer` is full or `reader` ends. Returns the number of bytes.
fn fill(buffer: &mut [u8], reader: &mut dyn Read) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match reader.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

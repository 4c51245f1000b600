//! Damages snapshots on purpose, to test that the checks detect it: removes parts of a stream's file. The engine itself
//! has no code for this.

use std::{collections::BTreeSet, ops::Range};

use anyhow::Context as _;

const PAGE: usize = 4096;
const ZERO: u64 = 0x02;
const SIZES: u64 = 0x04;
const CONTENT: u64 = 0x08;
const END: u64 = 0x10;
const SAME_BLOCK: u64 = 0x20;

/// A page in the RAM section of a stream.
#[derive(Debug, Clone)]
struct Entry {
    block: String,
    offset: u64,
    /// Position of the whole entry in the stream.
    bytes: Range<usize>,
    /// Position of the page's content. A page of zeros has one byte.
    content: Range<usize>,
}

/// Removes a page of main memory from a stream.
pub fn leave_out_page(stream: &mut Vec<u8>, page: u32) -> anyhow::Result<()> {
    leave_out(stream, |entry| {
        entry.block == "m" && entry.offset == u64::from(page) * PAGE as u64
    })
}

/// Removes all pages of a RAM block from a stream.
pub fn leave_out_block(stream: &mut Vec<u8>, block: &str) -> anyhow::Result<()> {
    leave_out(stream, |entry| entry.block == block)
}

/// Returns the pages of main memory in a stream.
pub fn pages(stream: &[u8]) -> anyhow::Result<BTreeSet<u32>> {
    let entries = entries(stream)?.into_iter();
    Ok(entries
        .filter(|entry| entry.block == "m")
        .map(|entry| (entry.offset / PAGE as u64) as u32)
        .collect())
}

/// Writes the RAM section again without some of its entries. An entry names its block if the entry before it belongs to
/// another block, so the next entry may have to name the block instead of a removed one.
fn leave_out(stream: &mut Vec<u8>, which: impl Fn(&Entry) -> bool) -> anyhow::Result<()> {
    let all = entries(stream)?;
    let (out, kept): (Vec<&Entry>, Vec<&Entry>) = all.iter().partition(|entry| which(entry));
    anyhow::ensure!(!out.is_empty(), "the page is not in the stream");
    let (mut section, mut block) = (Vec::new(), None);
    for entry in kept {
        let content = &stream[entry.content.clone()];
        let kind = if content.len() == PAGE { CONTENT } else { ZERO };
        if block == Some(&entry.block) {
            section.extend((entry.offset | kind | SAME_BLOCK).to_be_bytes());
        } else {
            section.extend((entry.offset | kind).to_be_bytes());
            section.push(u8::try_from(entry.block.len())?);
            section.extend(entry.block.as_bytes());
        }
        section.extend(content);
        block = Some(&entry.block);
    }
    let start = all.first().map_or(0, |entry| entry.bytes.start);
    let end = all.last().map_or(0, |entry| entry.bytes.end);
    stream.splice(start..end, section);
    Ok(())
}

/// Parses the RAM section of a stream.
fn entries(stream: &[u8]) -> anyhow::Result<Vec<Entry>> {
    let mut reader = Reader { stream, at: 8 };
    reader.expect(0x07)?;
    let machine = reader.number(4)? as usize;
    reader.take(machine)?;
    reader.expect(0x01)?;
    // Skips the section id, "ram", the instance id and the version.
    reader.take(4 + 4 + 4 + 4)?;
    let mut left = reader.number(8)? & !SIZES;
    while left > 0 {
        reader.name()?;
        left -= reader.number(8)?;
    }
    // Skips the end of the list, the footer, and the header of the next part.
    reader.take(8 + 5 + 5)?;
    let (mut entries, mut block) = (Vec::new(), String::new());
    loop {
        let start = reader.at;
        let head = reader.number(8)?;
        if head & END != 0 {
            return Ok(entries);
        }
        if head & SAME_BLOCK == 0 {
            block = reader.name()?;
        }
        let content = reader.at;
        reader.take(match head & (ZERO | CONTENT) {
            ZERO => 1,
            CONTENT => PAGE,
            other => anyhow::bail!("a page with flags {other:#x}"),
        })?;
        entries.push(Entry {
            block: block.clone(),
            offset: head & !(PAGE as u64 - 1),
            bytes: start..reader.at,
            content: content..reader.at,
        });
    }
}

struct Reader<'a> {
    stream: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> anyhow::Result<&'a [u8]> {
        let bytes = self.stream.get(self.at..self.at + count);
        self.at += count;
        bytes.context("the stream is too short")
    }

    fn number(&mut self, bytes: usize) -> anyhow::Result<u64> {
        let bytes = self.take(bytes)?;
        Ok(bytes.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)))
    }

    fn name(&mut self) -> anyhow::Result<String> {
        let length = self.number(1)? as usize;
        Ok(String::from_utf8(self.take(length)?.to_vec())?)
    }

    fn expect(&mut self, byte: u8) -> anyhow::Result<()> {
        let found = self.take(1)?[0];
        anyhow::ensure!(found == byte, "{found:#x} where {byte:#x} should be");
        Ok(())
    }
}

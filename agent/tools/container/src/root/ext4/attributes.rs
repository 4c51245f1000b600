//! The block with a file's extended attributes.

use std::io;

use super::fields::Fields as _;
use crate::{
    archive::invalid,
    root::{spool::BLOCK, tree::Attributes},
};

const MAGIC: u64 = 0xea02_0000;
const HEADER_BYTES: usize = 32;
/// Size of an entry without its name.
const ENTRY_BYTES: usize = 16;
/// Zeros that end the entries.
const END_BYTES: usize = 4;
/// Beginnings of names, and the numbers that stand for them.
const PREFIXES: [(&[u8], u8); 2] = [(b"user.", 1), (b"security.", 6)];

struct Attribute<'a> {
    prefix: u8,
    name: &'a [u8],
    value: &'a [u8],
}

impl<'a> Attribute<'a> {
    fn new(name: &'a [u8], value: &'a [u8]) -> io::Result<Self> {
        PREFIXES
            .iter()
            .find_map(|(text, prefix)| {
                Some(Self {
                    prefix: *prefix,
                    name: name.strip_prefix(*text)?,
                    value,
                })
            })
            .filter(|attribute| {
                !attribute.name.is_empty() && name.len() <= 255 && !name.contains(&0)
            })
            .ok_or_else(|| invalid("an extended attribute has an invalid name"))
    }

    fn hash(&self) -> u32 {
        let mut hash = self
            .name
            .iter()
            .fold(0_u32, |hash, byte| hash.rotate_left(5) ^ u32::from(*byte));
        for bytes in self.value.chunks(4) {
            let mut word = [0; 4];
            word.set_bytes(0, bytes);
            hash = hash.rotate_left(16) ^ u32::from_le_bytes(word);
        }
        hash
    }
}

/// Fails if ext4 cannot store the attributes.
pub(in crate::root) fn attribute_block(attributes: &Attributes) -> io::Result<Vec<u8>> {
    let sorted = attributes
        .iter()
        .map(|(name, value)| Attribute::new(name, value));
    let mut sorted = sorted.collect::<io::Result<Vec<_>>>()?;
    // The kernel's search relies on this order.
    sorted.sort_by_key(|attribute| (attribute.prefix, attribute.name.len(), attribute.name));

    let mut block = vec![0; BLOCK];
    let mut entry = HEADER_BYTES;
    let mut values = BLOCK;
    let mut hash = 0_u32;
    for attribute in sorted {
        let next = entry + ENTRY_BYTES + attribute.name.len().next_multiple_of(4);
        values = values.saturating_sub(attribute.value.len().next_multiple_of(4));
        if next + END_BYTES > values {
            return Err(invalid("the extended attributes are larger than 4 KiB"));
        }

        block.set_bytes(entry, &[attribute.name.len() as u8, attribute.prefix]);
        if !attribute.value.is_empty() {
            block.set16(entry + 2, values as u64);
        }
        block.set32(entry + 8, attribute.value.len() as u64);
        block.set32(entry + 12, attribute.hash().into());
        block.set_bytes(entry + ENTRY_BYTES, attribute.name);
        block.set_bytes(values, attribute.value);
        hash = hash.rotate_left(16) ^ attribute.hash();
        entry = next;
    }

    block.set32(0, MAGIC);
    block.set32(4, 1); // h_refcount
    block.set32(8, 1); // h_blocks
    block.set32(12, hash.into());
    Ok(block)
}

//! The keys of files in archives. A key is the last bits of a file's id or hash, and an imported file gets an id that
//! ends with its key. So a file keeps its key without any record. Keys are only hints: contents are always compared.

use archive::manifest::{KEY_BITS, Key};
use domain::FileId;
use ulid::Ulid;

use crate::transfer::FileName;

const MASK: u128 = (1 << KEY_BITS) - 1;

pub fn key_of(file: FileName) -> Key {
    let number = match file {
        FileName::Base(id)
        | FileName::DiskLayer(id)
        | FileName::Stream(id)
        | FileName::WorkingSet(id) => id,
        FileName::Image(hash) => hash
            .iter()
            .fold(0, |number, byte| number << 8 | u128::from(*byte)),
    };
    (number.wrapping_add(offset(file)) & MASK) as Key
}

/// Returns a new id for a file of the given kind. The time and 40 random bits keep an archive from choosing it.
pub fn new_id(kind: fn(FileId) -> FileName, key: Key) -> FileId {
    Ulid::generate().0 & !MASK | u128::from(key).wrapping_sub(offset(kind(0))) & MASK
}

/// Files of different kinds may have the same id.
fn offset(file: FileName) -> u128 {
    let kind = match file {
        FileName::Image(_) => 0,
        FileName::Base(_) => 1,
        FileName::DiskLayer(_) => 2,
        // Archives have no working sets.
        FileName::Stream(_) | FileName::WorkingSet(_) => 3,
    };
    kind << (KEY_BITS - 2)
}

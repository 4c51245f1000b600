//! The ids of the bases of starters.
//!
//! Such a base is part of the snapshots of many lineages, and its node may add more at any time. So it belongs to no
//! lineage, is never trimmed, and is verified as a whole. Its id tells every node so: it has the time of a ULID, a mark
//! of 48 bits, and the file's checksum as a sparse file.

use ulid::Ulid;

use crate::names::BaseName;

const MARK: u128 = 0x57a2_7e2b_a5e1;

/// Returns a new id for a base with this checksum.
pub fn new_id(checksum: u32) -> u128 {
    let time = Ulid::generate().timestamp_ms();
    Ulid::from_parts(time, MARK << u32::BITS | u128::from(checksum)).0
}

/// Returns the checksum of a starter's base, or `None` for the id of any other file.
pub fn checksum(id: u128) -> Option<u32> {
    (Ulid(id).random() >> u32::BITS == MARK).then_some(id as u32)
}

/// Returns whether this is the name of a starter's base.
pub fn has_mark(name: &BaseName) -> bool {
    Ulid::from_string(&name.0).is_ok_and(|id| checksum(id.0).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_id_of_a_starters_base_has_a_checksum() {
        for sum in [0, 7, u32::MAX] {
            assert_eq!(checksum(new_id(sum)), Some(sum));
            assert!(has_mark(&BaseName(Ulid(new_id(sum)).to_string())));
        }
        assert_eq!(checksum(Ulid::generate().0), None);
    }
}

//! The format of application layers, and the disk on which a guest finds them.
//!
//! The file of a layer is an EROFS file system. An index of its files may follow, and then a trailer with the length of
//! the index.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
};

/// Serial number of the guest's disk for layers.
pub const SERIAL: &str = "forkypig-layers";
/// Size of each slot of that disk, bytes.
pub const SLOT_BYTES: u64 = 64 << 30;

/// The last bytes of a layer with an index.
const MAGIC: [u8; 8] = *b"fpindex1";

/// Returns the kernel's name for this guest's disk for layers, if it has one.
pub fn find_disk() -> io::Result<Option<String>> {
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        if fs::read_to_string(entry.path().join("serial")).is_ok_and(|serial| serial == SERIAL) {
            return Ok(Some(entry.file_name().display().to_string()));
        }
    }
    Ok(None)
}

/// Returns the bytes that follow an index of this length.
pub fn trailer(index_bytes: u64) -> Vec<u8> {
    [index_bytes.to_le_bytes(), MAGIC].concat()
}

/// Returns the position of the index in a layer; `None` if the layer has none.
pub fn find_index(layer: &File) -> io::Result<Option<Range<u64>>> {
    let mut trailer = [[0; 8]; 2];
    let Some(end) = layer
        .metadata()?
        .len()
        .checked_sub(size_of_val(&trailer) as u64)
    else {
        return Ok(None);
    };
    layer.read_exact_at(trailer.as_flattened_mut(), end)?;
    let [length, magic] = trailer;
    if magic != MAGIC {
        return Ok(None);
    }
    let start = end.checked_sub(u64::from_le_bytes(length));
    Ok(start.map(|start| start..end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_found_only_inside_its_file() {
        let index_of = |end: &[u8]| {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(end, 10).unwrap();
            find_index(&file).unwrap()
        };
        assert_eq!(index_of(&trailer(4)), Some(6..10));
        for end in [trailer(11), trailer(u64::MAX), vec![0; 16], vec![1]] {
            assert_eq!(index_of(&end), None);
        }
    }
}

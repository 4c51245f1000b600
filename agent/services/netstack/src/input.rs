//! Splits the bytes from QEMU into frames. Each frame follows its length, which has four bytes in network order.

use std::io;

/// Length of the prefix of a frame.
pub const PREFIX: usize = 4;
/// Maximum length of a frame, as in QEMU.
const MAX_FRAME: usize = 4096 + 65_536;

/// Returns the first frame and the bytes after it, or `None` if the frame is incomplete.
pub fn split_frame(bytes: &[u8]) -> io::Result<Option<(&[u8], &[u8])>> {
    let Some((prefix, rest)) = bytes.split_first_chunk::<PREFIX>() else {
        return Ok(None);
    };

    let length = u32::from_be_bytes(*prefix) as usize;
    if length > MAX_FRAME {
        let problem = format!("QEMU has announced a frame of {length} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
    }
    Ok(rest.split_at_checked(length))
}

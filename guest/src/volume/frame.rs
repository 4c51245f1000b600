//! The frames of the volume protocol. A frame is the length of a message and the length of its data, each as a
//! little-endian `u32`, then the message, and then the data. File content is data, so that no encoder copies it.

use std::io;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use prost::Message;

/// Size of the two lengths.
pub const HEADER_BYTES: usize = 8;
/// Maximum size of a message.
pub const MAX_MESSAGE: usize = 128 << 10;
/// Maximum size of a frame's data.
pub const MAX_DATA: usize = 1 << 20;

/// Returns the lengths of a frame's message and data. Fails if one is over its limit.
pub fn lengths(header: &[u8; HEADER_BYTES]) -> io::Result<(usize, usize)> {
    let mut header = &header[..];
    let message = header.get_u32_le() as usize;
    let data = header.get_u32_le() as usize;

    if message > MAX_MESSAGE || data > MAX_DATA {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "a frame is too long",
        ));
    }
    Ok((message, data))
}

/// Appends a frame without its data, which must follow.
pub fn put_head(buffer: &mut impl BufMut, message: &impl Message, data_bytes: usize) {
    buffer.put_u32_le(message.encoded_len() as u32);
    buffer.put_u32_le(data_bytes as u32);
    message.encode_raw(buffer);
}

/// Removes the first frame from `buffer`, and returns its message and data. Returns `None` if it is incomplete.
pub fn take<M: Message + Default>(buffer: &mut BytesMut) -> io::Result<Option<(M, Bytes)>> {
    let Some(header) = buffer.first_chunk() else {
        return Ok(None);
    };
    let (message_bytes, data_bytes) = lengths(header)?;
    let head_bytes = HEADER_BYTES + message_bytes;
    if buffer.len() < head_bytes + data_bytes {
        buffer.reserve(head_bytes + data_bytes - buffer.len());
        return Ok(None);
    }

    let message = M::decode(&buffer[HEADER_BYTES..head_bytes])?;
    buffer.advance(head_bytes);
    Ok(Some((message, buffer.split_to(data_bytes).freeze())))
}

//! Decodes text files: UTF-8, or UTF-16 with a byte order mark. The mark is dropped, and `\r\n` becomes `\n`.

use std::io;

use encoding_rs::{Encoding, UTF_8};

/// Fails if the bytes are not text.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    match UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.replace("\r\n", "\n")),
        _ => Err(io::Error::other("it is not text in UTF-8 or UTF-16")),
    }
}

/// Replaces invalid bytes, which do no harm in a comment.
pub fn decode_lossy(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.replace("\r\n", "\n")
}

/// Refuses a text whose lines end with a carriage return alone. A comment in its first line would hide all of it.
pub fn check_lines(text: String) -> io::Result<String> {
    let lines = text.trim_end();
    if lines.contains('\r') && !lines.contains('\n') {
        return Err(io::Error::other(
            "its lines end with a carriage return alone: save it with LF or CRLF",
        ));
    }
    Ok(text)
}

/// True if a file says that it is text, so that an invalid byte in it is damage.
pub fn has_byte_order_mark(bytes: &[u8]) -> bool {
    Encoding::for_bom(bytes).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_end_with_a_carriage_return_are_refused() {
        let check = |bytes: &[u8]| check_lines(decode_lossy(bytes)).is_ok();
        assert!(!check(b"# comment\rkey = 1\r") && !check(b"# comment\rkey = 1\n"));
        assert!(check(b"key = 1\r") && check(b"a\r\nb\r\n") && check(b"a\nsed 's/\r//'\n"));
    }
}

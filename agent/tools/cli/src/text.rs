//! Decodes text files: UTF-8, or UTF-16 with a byte order mark. The mark is dropped, and `\r\n` becomes `\n`.

use std::{borrow::Cow, io};

use encoding_rs::{Encoding, UTF_8};

const NOT_TEXT: &str = "it is not text in UTF-8 or UTF-16";

/// Fails if the bytes are not text. UTF-32 would pass for UTF-16 with a NUL after each character.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    Ok(decode_verbatim(bytes)?.replace("\r\n", "\n"))
}

/// Like [`decode`], but keeps each `\r\n` if the first line ends with `\n` alone: a script may have them as data.
pub fn decode_script(bytes: &[u8]) -> io::Result<String> {
    let text = decode_verbatim(bytes)?;
    match text.split_once('\n') {
        Some((first, _)) if first.ends_with('\r') => Ok(text.replace("\r\n", "\n")),
        _ => Ok(text.into_owned()),
    }
}

fn decode_verbatim(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    match UTF_8.decode(bytes) {
        (text, _, false) if !text.contains('\0') => Ok(text),
        _ => Err(io::Error::other(NOT_TEXT)),
    }
}

/// Replaces invalid bytes, which do no harm in a comment.
pub fn decode_lossy(bytes: &[u8]) -> String {
    UTF_8.decode(bytes).0.replace("\r\n", "\n")
}

/// Refuses a text in which lines end with a carriage return alone: all lines, or a comment, which would hide the next line.
/// Also refuses a NUL, which is what another encoding leaves.
pub fn check_lines(text: String) -> io::Result<String> {
    if text.contains('\0') {
        return Err(io::Error::other(NOT_TEXT));
    }
    let lines = text.trim_end();
    let hides_line = |line: &str| {
        line.split_once('#')
            .is_some_and(|(_, comment)| comment.trim_end().contains('\r'))
    };
    if lines.contains('\r') && !lines.contains('\n') || lines.lines().any(hides_line) {
        return Err(io::Error::other(
            "a line ends with a carriage return alone: save the file with LF or CRLF",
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
        assert!(!check(b"a = 1\n# comment\rkey = 1\nb = 2\n"));
        assert!(check(b"key = 1\r") && check(b"a\r\nb\r\n") && check(b"a\nsed 's/\r//'\n"));
    }

    #[test]
    fn a_script_keeps_the_carriage_returns_of_its_data() {
        assert_eq!(
            decode_script(b"cat <<E\nOK\r\nE\n").unwrap(),
            "cat <<E\nOK\r\nE\n"
        );
        assert_eq!(decode_script(b"a\r\nb\nc\r\n").unwrap(), "a\nb\nc\n");
    }

    #[test]
    fn utf_32_is_not_taken_for_utf_16() {
        assert!(decode(b"\xff\xfe\0\0a\0\0\0").is_err());
        assert!(check_lines(decode_lossy(b"\xff\xfe\0\0a\0\0\0")).is_err());
        assert_eq!(decode(b"\xff\xfea\0").unwrap(), "a");
    }
}

//! Reads text files as editors and other programs save them.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// Returns the text as UTF-8 without a byte order mark, with `\n` at the end of each line. Text with another encoding
/// is recognized by its byte order mark.
///
/// Changes nothing else, because the bytes may not be text: `\r` remains unless all lines end in the same way.
pub fn clean(bytes: Vec<u8>) -> Vec<u8> {
    let text = match Encoding::for_bom(&bytes) {
        None => bytes,
        Some((encoding, mark)) if encoding == UTF_8 => bytes[mark..].to_vec(),
        Some((encoding, mark)) => {
            let (text, _) = encoding.decode_without_bom_handling(&bytes[mark..]);
            Cow::into_owned(text).into_bytes()
        }
    };
    if !text.contains(&b'\n')
        && let Ok(text) = str::from_utf8(&text)
    {
        return text.replace('\r', "\n").into_bytes();
    }

    let mut ends = memchr::memchr_iter(b'\n', &text).peekable();
    if ends.peek().is_none() || !ends.all(|at| at > 0 && text[at - 1] == b'\r') {
        return text;
    }
    let mut unix = Vec::with_capacity(text.len());
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        match line.strip_suffix(b"\r\n") {
            Some(line) => {
                unix.extend_from_slice(line);
                unix.push(b'\n');
            }
            None => unix.extend_from_slice(line),
        }
    }
    unix
}

/// Splits a text into lines that each end with `\n`, whatever their ends were. Drops empty lines at the end of the
/// text.
pub fn lines(bytes: Vec<u8>) -> Vec<Vec<u8>> {
    let text = clean(bytes);
    let end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    let mut lines: Vec<_> = text
        .split(|byte| *byte == end)
        .map(|line| [line.strip_suffix(b"\r").unwrap_or(line), b"\n"].concat())
        .collect();
    while lines.pop_if(|line| line == b"\n").is_some() {}
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        let text = "é = 1\n\nlast";
        let windows = text.replace('\n', "\r\n");
        let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| {
            let units = text.encode_utf16();
            units.flat_map(bytes).collect::<Vec<_>>()
        };
        for saved in [
            text.into(),
            windows.clone().into(),
            text.replace('\n', "\r").into(),
            format!("\u{feff}{text}").into(),
            format!("\u{feff}{windows}").into(),
            utf16(&format!("\u{feff}{windows}"), u16::to_le_bytes),
            utf16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        ] {
            assert_eq!(clean(saved.clone()), text.as_bytes(), "{saved:?}");
        }
    }

    #[test]
    fn lines_are_the_same_however_they_end() {
        for text in ["a\n\nb", "a\r\n\nb\n", "a\n\nb\r\n\r\n\n", "a\r\rb\r"] {
            assert_eq!(lines(text.into()), [&b"a\n"[..], b"\n", b"b\n"], "{text:?}");
        }
        assert!(lines(b"\n\n".into()).is_empty());
    }

    #[test]
    fn bytes_that_are_no_text_do_not_change() {
        for bytes in [&b"\x80\r\n\xff\n"[..], b"", b"\xff\r", b"\0\n"] {
            assert_eq!(clean(bytes.to_vec()), bytes);
        }
    }
}

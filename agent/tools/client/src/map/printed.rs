//! The output of a program, as results show it: the exact bytes in tables, and text in JSON.

use std::io::{self, Write};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Serialize, Serializer, ser::SerializeMap as _};

/// One output stream of a program, with its field name in JSON. Flattened into the result.
///
/// Output that is not UTF-8 has two fields: the text, with U+FFFD for invalid bytes, and
/// `NAMEBase64` with all bytes.
#[derive(Debug, Clone, PartialEq)]
pub struct Printed {
    name: &'static str,
    bytes: Bytes,
}

impl Printed {
    /// Creates the output. If it was truncated (`is_cut`), an incomplete character at its end is
    /// removed.
    pub fn new(name: &'static str, mut bytes: Bytes, is_cut: bool) -> Self {
        if is_cut
            && let Err(error) = std::str::from_utf8(&bytes)
            && error.error_len().is_none()
        {
            bytes.truncate(error.valid_up_to());
        }
        Self { name, bytes }
    }

    /// Writes the output, with the item's number before each line.
    pub fn write_lines(&self, to: &mut impl Write, index: usize) -> io::Result<()> {
        for line in self.bytes.split_inclusive(|byte| *byte == b'\n') {
            write!(to, "{index}: ")?;
            to.write_all(line)?;
        }
        match self.bytes.last() {
            None | Some(b'\n') => Ok(()),
            Some(_) => to.write_all(b"\n"),
        }
    }
}

impl Serialize for Printed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry(self.name, &String::from_utf8_lossy(&self.bytes))?;
        if std::str::from_utf8(&self.bytes).is_err() {
            let whole = BASE64_STANDARD.encode(&self.bytes);
            map.serialize_entry(&format!("{}Base64", self.name), &whole)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(bytes: &'static [u8], is_cut: bool) -> serde_json::Value {
        serde_json::to_value(Printed::new("out", Bytes::from_static(bytes), is_cut)).unwrap()
    }

    #[test]
    fn what_is_no_text_is_whole_besides() {
        assert_eq!(
            json("ä\n".as_bytes(), false),
            serde_json::json!({"out": "ä\n"})
        );
        assert_eq!(
            json(b"a\xffb\n", false),
            serde_json::json!({"out": "a\u{fffd}b\n", "outBase64": "Yf9iCg=="})
        );
    }

    #[test]
    fn a_cut_leaves_no_part_of_a_character() {
        assert_eq!(json(b"a\xe2\x82", true), serde_json::json!({"out": "a"}));
        // Not truncated: the program itself printed these bytes.
        assert!(json(b"a\xe2\x82", false).get("outBase64").is_some());
    }

    #[test]
    fn lines_are_the_bytes_that_were_printed() {
        let lines = |bytes: &'static [u8]| {
            let mut out = Vec::new();
            let printed = Printed::new("out", Bytes::from_static(bytes), false);
            printed.write_lines(&mut out, 7).unwrap();
            out
        };
        assert_eq!(lines(b"a\xffb\r\n\nc"), b"7: a\xffb\r\n7: \n7: c\n");
        assert_eq!(lines(b""), b"");
    }
}

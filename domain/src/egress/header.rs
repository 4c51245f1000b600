//! Rules that set a header in a guest's HTTPS requests, usually from a secret.

use serde::{Deserialize, Serialize};

use super::rule::Rule;
use crate::{layout::layouts, names::is_key};

/// Headers that decide where a request goes or where it ends. A rule cannot set them.
const RESERVED: [&str; 5] = [
    "connection",
    "content-length",
    "host",
    "transfer-encoding",
    "upgrade",
];

/// Sets a header in all HTTPS requests to some hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderRule {
    /// The hosts, by name.
    pub hosts: Rule,
    /// The header's name.
    pub name: String,
    /// The header's value. `{{NAME}}` stands for the secret of that name.
    pub value: String,
}

/// True if HTTP can carry these bytes in a header.
pub fn is_header_value(value: &[u8]) -> bool {
    value
        .iter()
        .all(|byte| *byte == b'\t' || !byte.is_ascii_control())
}

impl HeaderRule {
    /// True if the name and the value are valid in HTTP, and the header is not reserved.
    pub(crate) fn is_settable(&self) -> bool {
        !self.name.is_empty()
            && self.name.bytes().all(is_token)
            && !RESERVED
                .iter()
                .any(|name| name.eq_ignore_ascii_case(&self.name))
            && is_header_value(self.value.as_bytes())
    }

    /// Splits the value into pieces of text, each with the name of the secret that follows it.
    pub fn pieces(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        self.value.split_inclusive("}}").map(|piece| {
            let split = piece
                .strip_suffix("}}")
                .and_then(|front| front.rsplit_once("{{"));
            match split.filter(|(_, name)| is_key(name)) {
                Some((text, name)) => (text, Some(name)),
                None => (piece, None),
            }
        })
    }

    /// The names of the secrets in the value.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.pieces().filter_map(|(_, secret)| secret)
    }
}

/// True for the bytes that HTTP allows in the name of a header.
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

layouts! {
    struct HeaderRule { hosts, name, value }
}

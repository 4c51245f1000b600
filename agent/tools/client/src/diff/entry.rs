//! A file in a guest's listing, and how it differs from the other side's.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::PathBuf};

use proto::v1::Difference;

/// Limit for a record, bytes. Linux's paths are shorter.
const MAX_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub struct Entry {
    pub path: PathBuf,
    mode: u64,
    owner: (u64, u64),
    size: u64,
    /// Time of the last change in seconds.
    changed_at: u64,
    /// Changes whenever the file is written.
    stamp: u64,
    /// A hash of the extended attributes.
    attributes: Vec<u8>,
}

/// A path on one or both sides.
pub enum Pair {
    Added(Entry),
    Removed(Entry),
    Both(Entry, Entry),
}

impl Entry {
    pub fn parse(record: &[u8]) -> Option<Self> {
        if record.len() > MAX_BYTES {
            return None;
        }

        let mut fields = record.splitn(8, |byte| *byte == b' ');
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse().ok();
        Some(Self {
            mode: number()?,
            owner: (number()?, number()?),
            size: number()?,
            changed_at: number()?,
            stamp: number()?,
            attributes: fields.next()?.to_vec(),
            path: OsStr::from_bytes(fields.next()?).into(),
        })
    }

    /// The path, with a final slash for a directory.
    pub fn marked_path(&self) -> Vec<u8> {
        let slash: &[u8] = if self.kind() == "folder" { b"/" } else { b"" };
        [self.path.as_os_str().as_bytes(), slash].concat()
    }

    fn kind(&self) -> &'static str {
        match self.mode >> 12 {
            0o10 => "file",
            0o04 => "folder",
            0o12 => "link",
            _ => "special",
        }
    }

    fn properties(&self) -> [(&'static str, String); 3] {
        [
            ("type", self.kind().to_owned()),
            ("mode", format!("{:o}", self.mode & 0o7777)),
            ("owner", format!("{}:{}", self.owner.0, self.owner.1)),
        ]
    }
}

impl Pair {
    pub fn entry(&self) -> &Entry {
        let (Self::Added(entry) | Self::Removed(entry) | Self::Both(_, entry)) = self;
        entry
    }

    /// `None` if only the contents can tell. Two forks can write a file in the same tick of their clocks, so equal
    /// times prove nothing after the sides have `parted`.
    pub fn differs(&self, parted: u64) -> Option<bool> {
        match self {
            Self::Both(old, new)
                if (old.mode, old.owner, old.size, &old.attributes)
                    == (new.mode, new.owner, new.size, &new.attributes) =>
            {
                let is_untouched = (old.changed_at, old.stamp) == (new.changed_at, new.stamp)
                    && new.changed_at < parted;
                (is_untouched || new.size == 0).then_some(false)
            }
            _ => Some(true),
        }
    }

    pub fn describe(&self) -> Difference {
        let (change, details) = match self {
            Self::Added(_) => ("added", Vec::new()),
            Self::Removed(_) => ("removed", Vec::new()),
            Self::Both(old, new) => {
                let changed = old
                    .properties()
                    .into_iter()
                    .zip(new.properties())
                    .filter(|(old, new)| old != new);
                let mut details = Vec::from_iter(
                    changed.map(|((what, old), (_, new))| format!("{what} {old} -> {new}")),
                );
                if old.attributes != new.attributes {
                    details.push("extended attributes".to_owned());
                }
                ("changed", details)
            }
        };
        Difference {
            kind: self.entry().kind().into(),
            change: change.into(),
            name: self.entry().path.to_string_lossy().into(),
            detail: details.join(", "),
            patch: String::new(),
        }
    }
}

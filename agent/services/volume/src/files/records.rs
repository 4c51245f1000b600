//! Stores what guests see of a file and the host must not: owners, set-id bits, and the types of special files.
//!
//! A record is an extended attribute. Symbolic links and some file systems have none. There, it is the target of a link
//! in `records/`, which takes no block and is replaced in one step.

use std::{fs::File, io};

use rustix::{
    fs::{Mode, XattrFlags, fgetxattr, fsetxattr, readlinkat, renameat, symlinkat},
    io::Errno,
};

use crate::disk::{
    beneath::{self, if_present, numbered},
    state_file::unique_number,
};

const ATTRIBUTE: &str = "user.forkypig";
/// Longest record as text. It fits into an inode of ext4, as an attribute or as a link.
const MAX_BYTES: usize = 56;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The file's id XOR its key: 0 until the volume moves. A copy of the file has another key, and so another id.
    pub id_mask: u64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub device: u32,
    /// The real permissions when the record was written. Others mean that a host program has changed them since.
    pub host_mode: u32,
}

impl Record {
    fn to_text(self) -> String {
        let Self {
            id_mask,
            mode,
            uid,
            gid,
            device,
            host_mode,
        } = self;
        format!("{id_mask:x}:{mode:x}:{uid:x}:{gid:x}:{device:x}:{host_mode:x}")
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(text).ok()?.split(':');
        let id_mask = u64::from_str_radix(fields.next()?, 16).ok()?;
        let mut next = || u32::from_str_radix(fields.next()?, 16).ok();
        Some(Self {
            id_mask,
            mode: next()?,
            uid: next()?,
            gid: next()?,
            device: next()?,
            host_mode: next()?,
        })
    }
}

/// Where the record of a file is.
#[derive(Clone, Copy)]
pub enum Slot<'a> {
    Attribute(&'a File),
    Link { key: u64 },
}

pub struct Records {
    links: File,
}

impl Records {
    pub fn open(own: &File) -> io::Result<Self> {
        Ok(Self {
            links: beneath::ensure_folder(own, "records", Mode::RWXU)?,
        })
    }

    pub fn read(&self, slot: Slot<'_>) -> io::Result<Option<Record>> {
        match slot {
            Slot::Attribute(file) => {
                let mut text = [0; MAX_BYTES];
                match fgetxattr(file, ATTRIBUTE, &mut text) {
                    Ok(length) => Ok(Record::parse(&text[..length])),
                    // The last two: a file of the host that the server may not read.
                    Err(Errno::NODATA | Errno::RANGE | Errno::BADF | Errno::ACCESS) => Ok(None),
                    Err(error) => Err(error.into()),
                }
            }
            Slot::Link { key } => {
                let text = if_present(readlinkat(&self.links, numbered(key), Vec::new()))?;
                Ok(text.and_then(|text| Record::parse(text.as_bytes())))
            }
        }
    }

    pub fn write(&self, slot: Slot<'_>, record: Record) -> io::Result<()> {
        let text = record.to_text();
        match slot {
            Slot::Attribute(file) => {
                fsetxattr(file, ATTRIBUTE, text.as_bytes(), XattrFlags::empty())?
            }
            Slot::Link { key } => {
                let draft = format!("new-{}", unique_number()?);
                symlinkat(text, &self.links, &draft)?;
                renameat(&self.links, &draft, &self.links, numbered(key))?;
            }
        }
        Ok(())
    }

    /// Deletes the record of a deleted file.
    pub fn remove(&self, slot: Slot<'_>) -> io::Result<()> {
        match slot {
            Slot::Attribute(_) => Ok(()),
            Slot::Link { key } => beneath::remove_file(&self.links, numbered(key)).map(drop),
        }
    }

    /// Makes the record of a synced file durable.
    pub fn sync(&self, slot: Slot<'_>) -> io::Result<()> {
        match slot {
            Slot::Attribute(_) => Ok(()),
            Slot::Link { .. } => self.links.sync_all(),
        }
    }
}

pub fn has_attributes(folder: &File) -> bool {
    fgetxattr(folder, ATTRIBUTE, &mut [0; MAX_BYTES]) != Err(Errno::NOTSUP)
}

//! Applies a layer to a tree, by the rules of the OCI image specification.

use std::{
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use tar::EntryType;

use super::{
    ext4::attribute_block,
    spool::Spool,
    system,
    tree::{Attributes, Node, NodeKind, Tree},
};
use crate::{
    archive::{self, Entry, Header, inside, invalid},
    digest::Hashing,
    image::Blob,
    scratch::Scratch,
};

/// Start of a name that deletes the file with the rest of the name.
const WHITEOUT: &[u8] = b".wh.";
/// After [`WHITEOUT`]: deletes all files of the folder.
const OPAQUE: &[u8] = b".wh..opq";
/// Linux's limit for a path, in bytes.
const MAX_PATH: usize = 4095;
/// Limit for the memory that the result of [`touched`] takes.
const MAX_LIST_BYTES: usize = 1 << 30;
/// Linux's limits for the numbers of a device.
const MAX_MAJOR: u32 = (1 << 12) - 1;
const MAX_MINOR: u32 = (1 << 20) - 1;

/// An entry of a layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Touched {
    /// Relative to the root. Links are not resolved, and whiteouts keep their names.
    pub path: PathBuf,
    pub is_folder: bool,
}

/// Lists the entries of a layer.
pub fn touched(blob: &Blob, scratch: &Scratch) -> io::Result<Vec<Touched>> {
    let mut all = Vec::new();
    let mut bytes = 0;
    archive::for_each(&mut archive::decompress(blob.open()?)?, |path, entry| {
        bytes += size_of::<Touched>() + path.as_os_str().len();
        if bytes > MAX_LIST_BYTES {
            return Err(invalid("the layer has too many files"));
        }
        all.push(Touched {
            path: path.to_owned(),
            is_folder: entry.header.kind.is_dir(),
        });

        scratch.check_room(entry.header.size)?;
        scratch.advance(io::copy(entry, &mut io::sink())?)
    })?;
    Ok(all)
}

pub(super) struct Unpacked {
    /// Of the archive without compression.
    pub digest: String,
    /// See [`system::is_changed_by`].
    pub changes_system: bool,
}

/// Applies an archive.
pub(super) fn unpack(tree: &mut Tree, blob: &Blob, spool: &mut Spool<'_>) -> io::Result<Unpacked> {
    let mut content = Hashing::new(archive::decompress(blob.open()?)?);
    let mut changes_system = false;
    archive::for_each(&mut content, |path, entry| {
        add(tree, path, entry, spool)?;
        changes_system = changes_system || system::is_changed_by(path, entry.header.kind.is_dir());
        Ok(())
    })?;
    Ok(Unpacked {
        digest: content.digest(),
        changes_system,
    })
}

fn add(
    tree: &mut Tree,
    path: &Path,
    entry: &mut Entry<'_, '_>,
    spool: &mut Spool<'_>,
) -> io::Result<()> {
    spool.scratch.advance(0)?;
    // Runtimes ignore the owner and mode that a layer gives to the root.
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(());
    };
    if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
        // When a file replaces a folder, umoci writes whiteouts below the file.
        let Some(folder) = tree.existing_folder(parent)? else {
            return Ok(());
        };
        return tree.hide(
            folder,
            (hidden != OPAQUE).then(|| OsStr::from_bytes(hidden)),
        );
    }

    let header = &entry.header;
    let kind = match header.kind {
        EntryType::Link => return tree.hard_link(path, &inside(&target(header)?)?),
        EntryType::Symlink => NodeKind::Link(target(header)?),
        EntryType::Directory => NodeKind::folder(),
        EntryType::Fifo => NodeKind::Pipe,
        device @ (EntryType::Char | EntryType::Block) => NodeKind::Device {
            is_block: device == EntryType::Block,
            major: device_number(header.device.0, MAX_MAJOR)?,
            minor: device_number(header.device.1, MAX_MINOR)?,
        },
        _ => {
            spool.scratch.check_room(header.size)?;
            NodeKind::File(spool.store(entry)?)
        }
    };

    let header = &entry.header;
    let node = Node {
        kind,
        mode: header.mode,
        uid: owner_id(header.uid)?,
        gid: owner_id(header.gid)?,
        modified: header.modified,
        attributes: attributes(header)?,
    };
    tree.put(path, node)
}

fn device_number(number: u32, limit: u32) -> io::Result<u32> {
    Some(number)
        .filter(|number| *number <= limit)
        .ok_or_else(|| invalid("the device's number is too large"))
}

fn owner_id(id: u64) -> io::Result<u32> {
    u32::try_from(id).map_err(|_| invalid("the owner's number is too large"))
}

fn target(header: &Header) -> io::Result<PathBuf> {
    let bytes = header.target.as_os_str().as_bytes();
    if !(1..=MAX_PATH).contains(&bytes.len()) || bytes.contains(&0) {
        return Err(invalid(
            "the link's target is empty, too long or contains NUL",
        ));
    }
    Ok(header.target.clone())
}

/// Returns a file's capabilities and the attributes of users. Others, such as SELinux labels, describe the machine that
/// built the image.
fn attributes(header: &Header) -> io::Result<Attributes> {
    let all: Attributes = header
        .attributes
        .iter()
        .filter(|(name, _)| name == b"security.capability" || name.starts_with(b"user."))
        .cloned()
        .collect();

    // Checked here, where the error can name the file.
    if !all.is_empty() {
        attribute_block(&all)?;
    }
    Ok(all)
}

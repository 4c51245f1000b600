//! Applies a layer to a tree, by the rules of the OCI image specification.

use std::{
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use tar::EntryType;

use super::tree::{Node, NodeKind, Tree};
use crate::{
    archive::{self, Entry, inside, invalid},
    digest::Hashing,
    image::Layer,
    scratch::Scratch,
};

/// Start of a name that deletes the file with the rest of the name.
const WHITEOUT: &[u8] = b".wh.";
/// After [`WHITEOUT`]: deletes all files of the folder.
const OPAQUE: &[u8] = b".wh..opq";
/// Linux's limit for a path, in bytes.
const MAX_PATH: usize = 4095;
/// Limit for the names and values of a file's extended attributes, in bytes: ext4 stores them in one block.
const ATTRIBUTE_BYTES: usize = 4096;

/// Applies an archive as a new layer. Returns its digest without compression.
pub(super) fn unpack(
    tree: &mut Tree,
    file: impl io::Read,
    scratch: &Scratch,
) -> io::Result<String> {
    tree.begin_layer();
    let mut content = Hashing::new(archive::decompress(file)?);
    archive::for_each(&mut content, |path, entry| add(tree, path, entry, scratch))?;
    Ok(content.digest())
}

pub(super) fn apply(tree: &mut Tree, layer: &Layer, scratch: &Scratch) -> io::Result<()> {
    if unpack(tree, layer.blob.open()?, scratch)? != layer.digest {
        return Err(invalid(
            "its checksum is wrong; save or copy the image again",
        ));
    }
    Ok(())
}

fn add(
    tree: &mut Tree,
    path: &Path,
    entry: &mut Entry<'_, '_>,
    scratch: &Scratch,
) -> io::Result<()> {
    scratch.advance(0)?;
    // Runtimes ignore the owner and mode that a layer gives to the root.
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(());
    };
    if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
        let folder = tree.folder(parent)?;
        return tree.hide(
            folder,
            (hidden != OPAQUE).then(|| OsStr::from_bytes(hidden)),
        );
    }

    let header = entry.header().clone();
    let kind = match header.entry_type() {
        EntryType::Link => return tree.hard_link(path, &inside(&target(entry)?)?),
        EntryType::Symlink => NodeKind::Link(target(entry)?),
        EntryType::Directory => NodeKind::folder(),
        EntryType::Fifo => NodeKind::Pipe,
        device @ (EntryType::Char | EntryType::Block) => NodeKind::Device {
            is_block: device == EntryType::Block,
            major: header.device_major()?.unwrap_or_default(),
            minor: header.device_minor()?.unwrap_or_default(),
        },
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            scratch.check_room(entry.size())?;
            let (content, size) = scratch.store(entry)?;
            NodeKind::File { content, size }
        }
        _ => return Err(invalid("this type of file is unknown")),
    };

    let node = Node {
        kind,
        mode: header.mode()? & 0o7777,
        uid: owner_id(header.uid()?)?,
        gid: owner_id(header.gid()?)?,
        modified: header.mtime()?,
        attributes: attributes(entry, scratch)?,
    };
    tree.put(path, node)
}

fn owner_id(id: u64) -> io::Result<u32> {
    u32::try_from(id).map_err(|_| invalid("the owner's number is too large"))
}

fn target(entry: &Entry<'_, '_>) -> io::Result<PathBuf> {
    let target = entry
        .link_name()?
        .filter(|target| target.as_os_str().len() <= MAX_PATH);
    Ok(target
        .ok_or_else(|| invalid("the link's target is empty or too long"))?
        .into())
}

/// Returns a file's capabilities and the attributes of users. Others, such as SELinux labels, describe the machine that
/// built the image.
fn attributes(entry: &mut Entry<'_, '_>, scratch: &Scratch) -> io::Result<Vec<(Vec<u8>, PathBuf)>> {
    let mut all = Vec::new();
    let mut bytes = 0;
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        if extension.key_bytes().starts_with(b"GNU.sparse.") {
            return Err(invalid("sparse files in the PAX format are not supported"));
        }
        if let Some(name) = extension.key_bytes().strip_prefix(b"SCHILY.xattr.")
            && (name == b"security.capability" || name.starts_with(b"user."))
        {
            let mut value = extension.value_bytes();
            bytes += name.len() + value.len();
            if bytes > ATTRIBUTE_BYTES {
                return Err(invalid("the extended attributes are larger than 4 KiB"));
            }
            all.push((name.to_vec(), scratch.store(&mut value)?.0));
        }
    }
    Ok(all)
}

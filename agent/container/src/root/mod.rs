//! Turns the layers of an image into a disk with an ext4 file system.
//!
//! Layers are not trusted, and the user need not be root. So they are never unpacked under their own names: names,
//! owners and links exist only in a tree in memory, and the content of each file is stored under a number.

mod ext4;
mod layer;
mod tree;

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use guest::container::{CONFIG, Config, PROGRAM};

use self::tree::{Node, NodeKind, Tree};
use crate::{archive::about, image::Layer, scratch::Scratch};

pub use self::ext4::DiskError;

/// The guest agent replaces the name after 127.0.1.1 by the VM's.
const HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost\n127.0.1.1\tforkypig\n";

/// A layer cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("layer {number} cannot be unpacked")]
pub struct LayerError {
    number: usize,
    source: io::Error,
}

/// The files of an image.
pub struct Root(Tree);

impl Root {
    /// Applies layers, the lowest first.
    pub fn unpack(layers: &[Layer], scratch: &Scratch) -> Result<Self, LayerError> {
        let mut tree = Tree::new();
        for (number, layer) in (1..).zip(layers) {
            layer::apply(&mut tree, layer, scratch)
                .map_err(|source| LayerError { number, source })?;
        }
        Ok(Self(tree))
    }

    /// Adds the files that a container runtime would provide, and `config` for `fpguest`.
    pub fn make_bootable(&mut self, config: &Config, scratch: &Scratch) -> io::Result<()> {
        let tree = &mut self.0;
        for folder in ["/dev", "/proc", "/sys", "/run", config.folder()] {
            tree.folder(folder.as_ref())
                .map_err(|error| about(folder.as_ref(), &error))?;
        }
        if tree.find("tmp".as_ref())?.is_none() {
            tree.put("tmp".as_ref(), Node::new(NodeKind::folder(), 0o1777))?;
        }

        let files = [
            (CONFIG, &*serde_json::to_string(config)?),
            ("/etc/hostname", "forkypig\n"),
            ("/etc/hosts", HOSTS),
            // The guest agent fills these.
            ("/etc/resolv.conf", ""),
            ("/etc/machine-id", ""),
        ];
        for (path, text) in files {
            let (content, size) = scratch.store(&mut text.as_bytes())?;
            put(
                tree,
                path,
                Node::new(NodeKind::File { content, size }, 0o644),
            )?;
        }

        for (path, target) in [
            ("/etc/mtab", "/proc/mounts"),
            ("/usr/local/bin/fpguest", PROGRAM),
        ] {
            put(tree, path, Node::new(NodeKind::Link(target.into()), 0o777))?;
        }
        Ok(())
    }

    /// Adds the files of an archive that is not part of the image, such as the kernel's modules.
    pub fn add(&mut self, archive: &Path, scratch: &Scratch) -> io::Result<()> {
        layer::unpack(&mut self.0, File::open(archive)?, scratch).map(drop)
    }

    /// Writes a raw disk with about `free` bytes of free space.
    pub fn write_disk(&self, free: u64, scratch: &Scratch) -> Result<PathBuf, DiskError> {
        ext4::write(&self.0, free, scratch)
    }
}

/// Adds a node to the tree. Errors name the path.
fn put(tree: &mut Tree, path: &str, node: Node) -> io::Result<()> {
    tree.put(path.as_ref(), node)
        .map_err(|error| about(path.as_ref(), &error))
}

#[cfg(test)]
mod tests;

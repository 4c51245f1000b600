//! Turns the layers of an image into a disk: one ext4 file system in a chain of qcow2 files.
//!
//! Layers are not trusted, and the user need not be root. So they are never unpacked under their own names: names,
//! owners and links exist only in a tree in memory, and the content of all files is in one temporary file.

mod ext4;
mod layer;
mod outline;
pub mod plan;
mod qcow2;
mod spool;
pub mod system;
mod tree;

use std::{
    io,
    path::{Path, PathBuf},
};

use guest::container::{CONFIG, Config, PROGRAM};

use self::{
    ext4::FileSystem,
    qcow2::Overlay,
    spool::Spool,
    tree::{Node, NodeKind, ROOT, STASH, Tree},
};
use crate::{
    archive::{about, invalid},
    image::{Blob, Layer},
    scratch::Scratch,
};

pub use self::{
    layer::{Touched, touched},
    outline::{FORMAT, MAX_OUTLINE_BYTES, OutlineHeader},
};

/// The guest agent replaces the name after 127.0.1.1 by the VM's.
const HOSTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost\n127.0.1.1\tforkypig\n";

/// Why a file of a disk was not written.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("layer {0} cannot be unpacked")]
    Layer(usize, #[source] io::Error),
    #[error("the kernel's modules cannot be unpacked")]
    Modules(#[source] io::Error),
    #[error("the added layer cannot be unpacked")]
    Extra(#[source] io::Error),
    #[error("the disk cannot be written")]
    Write(#[from] io::Error),
}

/// A tar archive that goes into a disk.
#[derive(Debug)]
pub enum Input {
    /// A layer of the image.
    Layer(Layer),
    /// The kernel's modules. They appear only with the top file, so they can be stored below the layers of all images.
    Modules(Blob),
    /// A layer that is not part of the image. The outline lists its paths.
    Extra(Blob),
}

/// A file of a disk below its top.
#[derive(Debug)]
pub struct LowerFile {
    pub qcow2: PathBuf,
    /// The input of [`Root::resume`].
    pub outline: PathBuf,
}

/// What only the top file of a disk depends on.
#[derive(Debug, Clone)]
pub struct TopSettings {
    /// What the VMs run.
    pub config: Config,
    /// The least free space.
    pub free_bytes: u64,
    /// Folders in which every user may change everything.
    pub open_folders: Vec<PathBuf>,
}

/// The root file system of an image, as far as it is written. It is of no use after an error.
pub struct Root {
    tree: Tree,
    disk: FileSystem,
    /// See [`OutlineHeader::system_layers`].
    system_layers: usize,
}

impl Default for Root {
    fn default() -> Self {
        Self {
            tree: Tree::new(),
            disk: FileSystem::new(),
            system_layers: 0,
        }
    }
}

impl Root {
    /// Continues on top of the files with these outlines, the lowest first. Further files are the same as if this
    /// process had written the lower ones.
    pub fn resume(outlines: &[Vec<u8>]) -> io::Result<Self> {
        let mut root = Self::default();
        for outline in outlines {
            root.system_layers =
                outline::replay(outline, &mut root.tree, &mut root.disk)?.system_layers;
        }
        if !outlines.is_empty() {
            root.disk.finish_restore(&root.tree)?;
        }
        Ok(root)
    }

    /// Applies `inputs`, the lowest first, and writes their changes as one file. The file contains `key`, so that
    /// different layers with the same effect never have the same hash.
    pub fn write_lower(
        &mut self,
        inputs: &[Input],
        key: &str,
        scratch: &Scratch,
    ) -> Result<LowerFile, DiskError> {
        let mut overlay = Overlay::new(self.unpack(inputs, scratch)?);
        let changed = self.disk.update(&mut self.tree, &mut overlay)?;

        let extra_paths = match inputs {
            [Input::Extra(blob)] => touched(blob, scratch).map_err(DiskError::Extra)?,
            _ => Vec::new(),
        };
        let header = OutlineHeader {
            system_layers: self.system_layers,
            extra_paths,
        };
        let outline = outline::encode(&self.tree, &self.disk, &changed, &header)?;
        Ok(LowerFile {
            qcow2: self.disk.write_lower(key, overlay)?,
            outline: scratch.store(&mut &*outline)?.0,
        })
    }

    /// Applies `inputs`, and writes the file that completes the disk.
    pub fn write_top(
        mut self,
        inputs: &[Input],
        settings: &TopSettings,
        scratch: &Scratch,
    ) -> Result<PathBuf, DiskError> {
        let mut spool = self.unpack(inputs, scratch)?;
        self.tree.merge_stash().map_err(DiskError::Modules)?;
        self.make_bootable(&settings.config, &mut spool)?;
        for folder in &settings.open_folders {
            self.tree
                .open_to_all(folder)
                .map_err(|error| about(folder, &error))?;
        }

        let mut overlay = Overlay::new(spool);
        self.disk.update(&mut self.tree, &mut overlay)?;
        Ok(self.disk.write_top(settings.free_bytes, overlay)?)
    }

    fn unpack<'a>(
        &mut self,
        inputs: &[Input],
        scratch: &'a Scratch,
    ) -> Result<Spool<'a>, DiskError> {
        let mut spool = Spool::new(scratch)?;
        for input in inputs {
            let tree = &mut self.tree;
            match input {
                Input::Layer(layer) => self
                    .apply(layer, &mut spool)
                    .map_err(|error| DiskError::Layer(layer.number, error))?,
                Input::Modules(blob) => {
                    tree.begin_layer(STASH);
                    layer::unpack(tree, blob, &mut spool).map_err(DiskError::Modules)?;
                }
                Input::Extra(blob) => {
                    tree.begin_layer(ROOT);
                    layer::unpack(tree, blob, &mut spool).map_err(DiskError::Extra)?;
                }
            }
        }
        Ok(spool)
    }

    fn apply(&mut self, layer: &Layer, spool: &mut Spool<'_>) -> io::Result<()> {
        self.tree.begin_layer(ROOT);
        let unpacked = layer::unpack(&mut self.tree, &layer.blob, spool)?;
        if unpacked.digest != layer.digest {
            return Err(invalid(
                "its checksum is wrong; save or copy the image again",
            ));
        }

        if unpacked.changes_system {
            self.system_layers = layer.number;
        }
        Ok(())
    }

    /// Adds the files that a container runtime would provide, and `config` for `fpguest`.
    fn make_bootable(&mut self, config: &Config, spool: &mut Spool<'_>) -> io::Result<()> {
        let tree = &mut self.tree;
        for folder in ["/dev", "/proc", "/sys", "/run/forkypig", config.folder()] {
            tree.folder(folder.as_ref())
                .map_err(|error| about(folder.as_ref(), &error))?;
        }
        for volume in config.volumes.keys().map(Path::new) {
            match tree.folder(volume) {
                // The image has a file there, which is of more use than an error.
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => {}
                created => drop(created.map_err(|error| about(volume, &error))?),
            }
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
            let content = spool.store(&mut text.as_bytes())?;
            put(tree, path, Node::new(NodeKind::File(content), 0o644))?;
        }

        for (path, target) in [
            ("/etc/mtab", "/proc/mounts"),
            ("/usr/local/bin/fpguest", PROGRAM),
        ] {
            put(tree, path, Node::new(NodeKind::Link(target.into()), 0o777))?;
        }
        Ok(())
    }
}

/// Adds a node to the tree. Errors name the path.
fn put(tree: &mut Tree, path: &str, node: Node) -> io::Result<()> {
    tree.put(path.as_ref(), node)
        .map_err(|error| about(path.as_ref(), &error))
}

#[cfg(test)]
mod tests;

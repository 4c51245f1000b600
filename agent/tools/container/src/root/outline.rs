//! The outline of a disk layer: the nodes that it changed and their places on the disk, without the files' content.
//!
//! An outline is one zstd frame of LEB128 numbers and counted byte strings: the version, the [`OutlineHeader`],
//! and then a record for each node. Nodes are named by their rank. Any client of the owner may have written an outline,
//! so it is not trusted.

use std::{
    ffi::OsStr,
    io::{self, Read as _, Write as _},
    os::unix::ffi::OsStrExt as _,
};

use super::{
    ext4::{Allocation, FileSystem},
    layer::Touched,
    spool::Content,
    tree::{Child, Children, Id, MAX_NAMES, Node, NodeKind, Tree, check_name},
};
use crate::archive::invalid;

/// Part of every key. Raise it with any change to the bytes of disk layers or outlines.
pub const FORMAT: u64 = 1;
/// Limit for an outline, also after decompression.
pub const MAX_OUTLINE_BYTES: usize = 1 << 30;
/// More attributes do not fit into their block.
const MAX_ATTRIBUTES: usize = 256;

const FOLDER: u64 = 0;
const FILE: u64 = 1;
const LINK: u64 = 2;
const PIPE: u64 = 3;
const DEVICE: u64 = 4;

/// What an outline says about the layers of its file.
#[derive(Debug)]
pub struct OutlineHeader {
    /// The number of the last layer, in this file or below, that changes the system. 0 if none does.
    pub system_layers: usize,
    /// The entries of an extra layer. Empty for other layers.
    pub extra_paths: Vec<Touched>,
}

impl OutlineHeader {
    pub fn read(outline: &[u8]) -> io::Result<Self> {
        Decoder(&decompress(outline)?).header()
    }
}

pub(super) fn encode(
    tree: &Tree,
    disk: &FileSystem,
    changed: &[Id],
    header: &OutlineHeader,
) -> io::Result<Vec<u8>> {
    let mut out = Encoder(Vec::new());
    out.numbers(&[
        FORMAT,
        header.system_layers as u64,
        header.extra_paths.len() as u64,
    ]);
    for touched in &header.extra_paths {
        out.bytes(touched.path.as_os_str().as_bytes());
        out.numbers(&[touched.is_folder.into()]);
    }

    for id in changed.iter().copied() {
        let inode = disk.inodes[id];
        out.numbers(&[disk.rank(id), inode.links]);
        if inode.links > 0 {
            out.node(&tree.nodes[id], disk);
            out.numbers(&[inode.allocation.start, inode.allocation.content_blocks]);
        }
    }

    let mut compressed = zstd::Encoder::new(Vec::new(), 3)?;
    compressed.include_checksum(true)?;
    compressed.write_all(&out.0)?;
    compressed.finish()
}

/// Repeats the changes of a disk layer. Only outlines may have changed `tree` so far, so that ids equal ranks.
pub(super) fn replay(
    outline: &[u8],
    tree: &mut Tree,
    disk: &mut FileSystem,
) -> io::Result<OutlineHeader> {
    let bytes = decompress(outline)?;
    let mut input = Decoder(&bytes);
    let header = input.header()?;

    let mut previous = None;
    while !input.0.is_empty() {
        let id = input.at_most(tree.nodes.len())?;
        if previous.replace(id) >= Some(id) {
            return Err(malformed());
        }

        let links = input.number()?;
        let mut allocation = Allocation::default();
        if links > 0 {
            let node = input.node()?;
            allocation = Allocation::new(&node, input.number()?, input.number()?)?;
            tree.restore(id, node)?;
        }
        let node = tree.nodes.get(id).ok_or_else(malformed)?;
        disk.restore(id, node.kind.is_folder(), links, allocation)?;
    }
    Ok(header)
}

fn decompress(outline: &[u8]) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    zstd::Decoder::with_buffer(outline)?
        .take(MAX_OUTLINE_BYTES as u64)
        .read_to_end(&mut bytes)?;
    if bytes.len() == MAX_OUTLINE_BYTES {
        return Err(malformed());
    }
    Ok(bytes)
}

fn malformed() -> io::Error {
    invalid("the outline is malformed")
}

struct Encoder(Vec<u8>);

impl Encoder {
    fn numbers(&mut self, numbers: &[u64]) {
        for mut rest in numbers.iter().copied() {
            while rest >= 0x80 {
                self.0.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            self.0.push(rest as u8);
        }
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.numbers(&[bytes.len() as u64]);
        self.0.extend_from_slice(bytes);
    }

    fn node(&mut self, node: &Node, disk: &FileSystem) {
        match &node.kind {
            NodeKind::Folder(children) => {
                self.numbers(&[FOLDER, children.len() as u64]);
                for (name, child) in children {
                    self.bytes(name.as_bytes());
                    self.numbers(&[disk.rank(child.id)]);
                }
            }
            NodeKind::File(content) => self.numbers(&[FILE, content.size]),
            NodeKind::Link(target) => {
                self.numbers(&[LINK]);
                self.bytes(target.as_os_str().as_bytes());
            }
            NodeKind::Pipe => self.numbers(&[PIPE]),
            &NodeKind::Device {
                is_block,
                major,
                minor,
            } => self.numbers(&[DEVICE, is_block.into(), major.into(), minor.into()]),
        }

        self.numbers(&[node.mode, node.uid, node.gid].map(u64::from));
        self.numbers(&[node.modified, node.attributes.len() as u64]);
        for (name, value) in &node.attributes {
            self.bytes(name);
            self.bytes(value);
        }
    }
}

struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    fn number(&mut self) -> io::Result<u64> {
        let mut number = 0;
        let mut shift = 0;
        while let [byte, rest @ ..] = self.0
            && shift < u64::BITS
        {
            self.0 = rest;
            number |= u64::from(*byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Ok(number);
            }
            shift += 7;
        }
        Err(malformed())
    }

    fn at_most(&mut self, limit: usize) -> io::Result<usize> {
        match self.number()? {
            number if number <= limit as u64 => Ok(number as usize),
            _ => Err(malformed()),
        }
    }

    fn number32(&mut self) -> io::Result<u32> {
        u32::try_from(self.number()?).map_err(|_| malformed())
    }

    fn bytes(&mut self) -> io::Result<&'a [u8]> {
        let length = self.at_most(MAX_OUTLINE_BYTES)?;
        self.0.split_off(..length).ok_or_else(malformed)
    }

    fn header(&mut self) -> io::Result<OutlineHeader> {
        if self.number()? != FORMAT {
            return Err(invalid("the outline has another format"));
        }

        let system_layers = self.number32()? as usize;
        let mut paths = Vec::new();
        for _ in 0..self.at_most(MAX_NAMES)? {
            paths.push(Touched {
                path: OsStr::from_bytes(self.bytes()?).into(),
                is_folder: self.number()? != 0,
            });
        }
        Ok(OutlineHeader {
            system_layers,
            extra_paths: paths,
        })
    }

    fn node(&mut self) -> io::Result<Node> {
        let kind = match self.number()? {
            FOLDER => NodeKind::Folder(self.children()?),
            FILE => NodeKind::File(Content {
                size: self.number()?,
                runs: Vec::new(),
            }),
            LINK => NodeKind::Link(OsStr::from_bytes(self.bytes()?).into()),
            PIPE => NodeKind::Pipe,
            DEVICE => NodeKind::Device {
                is_block: self.number()? != 0,
                major: self.number32()?,
                minor: self.number32()?,
            },
            _ => return Err(malformed()),
        };

        let mut node = Node::new(kind, self.at_most(0o7777)? as u32);
        node.uid = self.number32()?;
        node.gid = self.number32()?;
        node.modified = self.number()?;
        for _ in 0..self.at_most(MAX_ATTRIBUTES)? {
            node.attributes
                .insert(self.bytes()?.to_vec(), self.bytes()?.to_vec());
        }
        Ok(node)
    }

    fn children(&mut self) -> io::Result<Children> {
        let mut children = Vec::new();
        for _ in 0..self.at_most(MAX_NAMES)? {
            let name = OsStr::from_bytes(self.bytes()?);
            check_name(name)?;
            children.push((
                name.to_owned(),
                Child::of_lower_layer(self.number32()? as Id),
            ));
        }
        // Faster than inserting, because the names are in order.
        Ok(Children::from_iter(children))
    }
}

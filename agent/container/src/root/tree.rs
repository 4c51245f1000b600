//! A tree of files in memory. Resolves paths as the guest will: no link leads out of the root.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    io,
    path::{Path, PathBuf},
};

use crate::archive::invalid;

/// Limit for the files and names that all layers create. Each takes about 300 bytes of memory.
const MAX_NAMES: usize = 5_000_000;
/// Limit for folders in folders. Functions that walk the tree are recursive.
const DEEPEST: usize = 256;
/// Linux's limit for the symbolic links on one path.
const MAX_LINKS: usize = 40;
/// Linux's limit for a name, in bytes.
const MAX_NAME: usize = 255;

/// Number of a node. Hard links share it.
pub(super) type Id = usize;
pub(super) const ROOT: Id = 0;

#[derive(Debug)]
pub(super) struct Node {
    pub kind: NodeKind,
    /// Permissions, without the type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds since 1970.
    pub modified: u64,
    /// Extended attributes: names, and the files with their values.
    pub attributes: Vec<(Vec<u8>, PathBuf)>,
}

impl Node {
    /// A node that belongs to root.
    pub fn new(kind: NodeKind, mode: u32) -> Self {
        Self {
            kind,
            mode,
            uid: 0,
            gid: 0,
            modified: 0,
            attributes: Vec::new(),
        }
    }
}

#[derive(Debug)]
pub(super) enum NodeKind {
    Folder(BTreeMap<OsString, Child>),
    File {
        content: PathBuf,
        size: u64,
    },
    Link(PathBuf),
    Pipe,
    Device {
        is_block: bool,
        major: u32,
        minor: u32,
    },
}

impl NodeKind {
    pub fn folder() -> Self {
        Self::Folder(BTreeMap::new())
    }

    pub fn is_folder(&self) -> bool {
        matches!(self, Self::Folder(_))
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Child {
    pub id: Id,
    /// The last layer that has this name, or something below it.
    layer: usize,
}

#[derive(Debug)]
pub(super) struct Tree {
    pub nodes: Vec<Node>,
    layer: usize,
    names: usize,
}

impl Tree {
    pub fn new() -> Self {
        let nodes = vec![Node::new(NodeKind::folder(), 0o755)];
        Self {
            nodes,
            layer: 0,
            names: 0,
        }
    }

    pub fn begin_layer(&mut self) {
        self.layer += 1;
    }

    /// Returns the folder at `path`. Follows links, and creates missing folders.
    pub fn folder(&mut self, path: &Path) -> io::Result<Id> {
        let mut rest: Vec<_> = path.iter().rev().map(OsStr::to_owned).collect();
        let mut trail = Vec::new();
        let mut links = 0;
        while let Some(name) = rest.pop() {
            match name.as_encoded_bytes() {
                b"." => {}
                b".." => trail.truncate(trail.len().saturating_sub(1)),
                b"/" => trail.clear(),
                _ => {
                    let id = self.enter(trail.last().copied().unwrap_or(ROOT), &name)?;
                    if let NodeKind::Link(target) = &self.nodes[id].kind {
                        rest.extend(target.iter().rev().map(OsStr::to_owned));
                        links += 1;
                    } else {
                        trail.push(id);
                    }
                }
            }
            if links > MAX_LINKS || trail.len() > DEEPEST {
                return Err(invalid("the path has too many links or folders"));
            }
        }
        let id = trail.last().copied().unwrap_or(ROOT);
        self.children(id).map(|_| id)
    }

    /// Returns the node at `path`, which may be a link. Creates the folders above it.
    pub fn find(&mut self, path: &Path) -> io::Result<Option<Id>> {
        let (folder, name) = self.place(path)?;
        Ok(self.children(folder)?.get(name).map(|child| child.id))
    }

    /// Replaces what is at `path`. A folder that replaces a folder keeps its children.
    pub fn put(&mut self, path: &Path, mut node: Node) -> io::Result<()> {
        let (folder, name) = self.place(path)?;
        if let Some(old) = self.children(folder)?.get(name).copied()
            && let (NodeKind::Folder(old), NodeKind::Folder(new)) =
                (&mut self.nodes[old.id].kind, &mut node.kind)
        {
            new.append(old);
        }
        self.nodes.push(node);
        self.name(folder, name, self.nodes.len() - 1)
    }

    /// Makes `path` another name of `target`.
    pub fn hard_link(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let id = self
            .find(target)?
            .filter(|id| !self.nodes[*id].kind.is_folder());
        let id = id.ok_or_else(|| invalid("the target of the hard link is no file"))?;
        let (folder, name) = self.place(path)?;
        self.name(folder, name, id)
    }

    /// Removes from a folder what lower layers have under the name `only`, or under any name.
    pub fn hide(&mut self, folder: Id, only: Option<&OsStr>) -> io::Result<()> {
        let names = match only {
            Some(name) => vec![name.to_owned()],
            None => self.children(folder)?.keys().cloned().collect(),
        };
        for name in names {
            match self.children(folder)?.get(&name).copied() {
                Some(child) if child.layer < self.layer => {
                    self.children(folder)?.remove(&name);
                }
                Some(child) if self.nodes[child.id].kind.is_folder() => {
                    self.hide(child.id, None)?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn place<'a>(&mut self, path: &'a Path) -> io::Result<(Id, &'a OsStr)> {
        match (path.parent(), path.file_name()) {
            (Some(parent), Some(name)) => Ok((self.folder(parent)?, name)),
            _ => Err(invalid("the path has no name")),
        }
    }

    /// Returns the child `name`, which becomes a folder if it is missing.
    fn enter(&mut self, folder: Id, name: &OsStr) -> io::Result<Id> {
        let layer = self.layer;
        if let Some(child) = self.children(folder)?.get_mut(name) {
            child.layer = layer;
            return Ok(child.id);
        }
        let id = self.nodes.len();
        self.nodes.push(Node::new(NodeKind::folder(), 0o755));
        self.name(folder, name, id).map(|()| id)
    }

    fn name(&mut self, folder: Id, name: &OsStr, id: Id) -> io::Result<()> {
        self.names += 1;
        if self.names > MAX_NAMES {
            return Err(invalid("the layers have more than five million files"));
        }
        if name.len() > MAX_NAME {
            return Err(invalid("a name is longer than 255 bytes"));
        }
        let layer = self.layer;
        self.children(folder)?
            .insert(name.to_owned(), Child { id, layer });
        Ok(())
    }

    fn children(&mut self, folder: Id) -> io::Result<&mut BTreeMap<OsString, Child>> {
        match &mut self.nodes[folder].kind {
            NodeKind::Folder(children) => Ok(children),
            _ => Err(io::ErrorKind::NotADirectory.into()),
        }
    }
}

//! A tree of files in memory. Resolves paths as the guest will: no link leads out of the root.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    io, mem,
    path::{Path, PathBuf},
};

use rustix::fs::FileType;

use super::spool::Content;
use crate::archive::{about, invalid};

/// Limit for the files and names that all layers create. Each takes about 300 bytes of memory.
pub(super) const MAX_NAMES: usize = 5_000_000;
/// Limit for folders in folders. Functions that walk the tree are recursive.
const DEEPEST: usize = 256;
/// Linux's limit for the symbolic links on one path.
const MAX_LINKS: usize = 40;
/// Linux's limit for a name, in bytes.
const MAX_NAME: usize = 255;
/// ext4's limit for the names of a file.
pub(super) const MAX_HARD_LINKS: u64 = 65_000;

/// Number of a node. Hard links share it.
pub(super) type Id = usize;
pub(super) const ROOT: Id = 0;
/// A second root, which the layers of an image cannot reach. Its files wait for [`Tree::merge_stash`].
pub(super) const STASH: Id = 1;

pub(super) type Children = BTreeMap<OsString, Child>;
/// Extended attributes, by name.
pub(super) type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug)]
pub(super) struct Node {
    pub kind: NodeKind,
    /// Permissions, without the type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Seconds since 1970.
    pub modified: u64,
    pub attributes: Attributes,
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
            attributes: Attributes::new(),
        }
    }

    fn has_inode_of(&self, other: &Self) -> bool {
        self.mode == other.mode
            && self.uid == other.uid
            && self.gid == other.gid
            && self.modified == other.modified
    }
}

#[derive(Debug)]
pub(super) enum NodeKind {
    Folder(Children),
    File(Content),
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

    fn entries(&self) -> usize {
        match self {
            Self::Folder(children) => children.len(),
            _ => 0,
        }
    }

    pub fn file_type(&self) -> FileType {
        match self {
            Self::Folder(_) => FileType::Directory,
            Self::File(_) => FileType::RegularFile,
            Self::Link(_) => FileType::Symlink,
            Self::Pipe => FileType::Fifo,
            Self::Device { is_block: true, .. } => FileType::BlockDevice,
            Self::Device { .. } => FileType::CharacterDevice,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Child {
    pub id: Id,
    /// The last layer that has this name, or something below it.
    layer: usize,
}

impl Child {
    pub fn of_lower_layer(id: Id) -> Self {
        Self { id, layer: 0 }
    }
}

/// The nodes that can be reached from the roots.
pub(super) struct Census {
    /// The entries of a folder follow each other.
    pub order: Vec<Id>,
    /// For each node, the number of its names, including `.` and `..`.
    pub links: Vec<u64>,
    /// For each folder, the one above it.
    pub parents: Vec<Id>,
}

impl Census {
    fn visit(&mut self, nodes: &[Node], folder: Id, depth: usize) -> io::Result<()> {
        let NodeKind::Folder(children) = &nodes[folder].kind else {
            return Ok(());
        };
        // Only a damaged outline fails here. The stash may add to the depth of the layers.
        if self.links[folder] > 0 || depth > 2 * DEEPEST {
            return Err(invalid("the directories form no tree"));
        }
        self.links[folder] = 2;

        let mut subfolders = Vec::new();
        for &Child { id, .. } in children.values() {
            self.order.push(id);
            match nodes.get(id) {
                None => return Err(invalid("a name has no file")),
                Some(node) if node.kind.is_folder() => subfolders.push(id),
                Some(_) if self.links[id] == MAX_HARD_LINKS => {
                    return Err(invalid("a file has more than 65,000 hard links"));
                }
                Some(_) => self.links[id] += 1,
            }
        }

        for id in subfolders {
            self.links[folder] += 1;
            self.parents[id] = folder;
            self.visit(nodes, id, depth + 1)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct Tree {
    pub nodes: Vec<Node>,
    /// Folders whose entries or extended attributes differ from the disk. Other nodes are replaced instead.
    pub changed_folders: BTreeSet<Id>,
    /// Nodes whose mode, owner or time differs from the disk.
    pub changed_inodes: BTreeSet<Id>,
    /// The folder at which paths begin.
    root: Id,
    layer: usize,
    names: usize,
}

impl Tree {
    pub fn new() -> Self {
        Self {
            nodes: [0o755, 0o700]
                .map(|mode| Node::new(NodeKind::folder(), mode))
                .into(),
            changed_folders: BTreeSet::new(),
            changed_inodes: BTreeSet::new(),
            root: ROOT,
            layer: 0,
            names: 0,
        }
    }

    /// Starts a layer whose paths begin at `root`.
    pub fn begin_layer(&mut self, root: Id) {
        self.root = root;
        self.layer += 1;
    }

    /// Sets a node as an outline describes it. `id` is at most the next one.
    pub fn restore(&mut self, id: Id, node: Node) -> io::Result<()> {
        self.names += node.kind.entries();
        match self.nodes.get_mut(id) {
            Some(old) if old.kind.file_type() != node.kind.file_type() => {
                return Err(invalid("a file has changed its type"));
            }
            Some(old) => self.names -= mem::replace(old, node).kind.entries(),
            None => self.nodes.push(node),
        }
        if self.names.max(id) > MAX_NAMES {
            return Err(invalid("the layers have more than five million files"));
        }
        Ok(())
    }

    pub fn census(&self) -> io::Result<Census> {
        let mut census = Census {
            order: Vec::new(),
            links: vec![0; self.nodes.len()],
            parents: vec![ROOT; self.nodes.len()],
        };
        census.visit(&self.nodes, ROOT, 0)?;
        if census.links[STASH] == 0 {
            census.visit(&self.nodes, STASH, 0)?;
        }
        Ok(census)
    }

    /// Moves the files of the stash to the root, like a last layer. The empty stash becomes `/lost+found`.
    pub fn merge_stash(&mut self) -> io::Result<()> {
        self.begin_layer(ROOT);
        self.move_entries(STASH, "/".as_ref())?;
        self.changed_folders.insert(STASH);
        self.name(ROOT, "lost+found".as_ref(), STASH)
    }

    fn move_entries(&mut self, source: Id, path: &Path) -> io::Result<()> {
        let target = self.folder(path).map_err(|error| about(path, &error))?;
        for (name, child) in mem::take(self.children(source)?) {
            let is_folder = self.nodes[child.id].kind.is_folder();
            if is_folder && self.children(target)?.contains_key(&name) {
                self.move_entries(child.id, &path.join(name))?;
            } else {
                self.name(target, &name, child.id)?;
                // Its entry `..` changes.
                self.changed_folders.extend(is_folder.then_some(child.id));
            }
        }
        Ok(())
    }

    /// Returns the folder at `path`. Follows links, and creates missing folders.
    pub fn folder(&mut self, path: &Path) -> io::Result<Id> {
        self.resolve(path, Self::enter)
    }

    /// Like [`Self::folder`], but creates nothing.
    pub fn existing_folder(&mut self, path: &Path) -> io::Result<Option<Id>> {
        match self.resolve(path, Self::child) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    fn child(&mut self, folder: Id, name: &OsStr) -> io::Result<Id> {
        Ok(self
            .children(folder)?
            .get(name)
            .ok_or(io::ErrorKind::NotFound)?
            .id)
    }

    /// Follows a path to a folder. `step` finds a name in a folder.
    fn resolve(
        &mut self,
        path: &Path,
        step: fn(&mut Self, Id, &OsStr) -> io::Result<Id>,
    ) -> io::Result<Id> {
        let mut rest: Vec<_> = path.iter().rev().map(OsStr::to_owned).collect();
        let mut trail = Vec::new();
        let mut links = 0;
        while let Some(name) = rest.pop() {
            match name.as_encoded_bytes() {
                b"." => {}
                b".." => trail.truncate(trail.len().saturating_sub(1)),
                b"/" => trail.clear(),
                _ => {
                    let id = step(self, trail.last().copied().unwrap_or(self.root), &name)?;
                    if let NodeKind::Link(target) = &self.nodes[id].kind {
                        rest.extend(target.iter().rev().map(OsStr::to_owned));
                        links += 1;
                    } else {
                        trail.push(id);
                    }
                }
            }
            if links > MAX_LINKS || trail.len() > DEEPEST {
                return Err(invalid("the path has too many links or directories"));
            }
        }
        let id = trail.last().copied().unwrap_or(self.root);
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
            && self.nodes[old.id].kind.is_folder()
            && node.kind.is_folder()
        {
            if node.attributes != self.nodes[old.id].attributes {
                self.changed_folders.insert(old.id);
            } else if !node.has_inode_of(&self.nodes[old.id]) {
                self.changed_inodes.insert(old.id);
            }
            node.kind = NodeKind::Folder(mem::take(self.children(old.id)?));
            self.nodes[old.id] = node;
            return self.enter(folder, name).map(drop);
        }
        self.nodes.push(node);
        self.name(folder, name, self.nodes.len() - 1)
    }

    /// Lets every user change a folder and all below it. Creates it if it is missing.
    pub fn open_to_all(&mut self, path: &Path) -> io::Result<()> {
        let mut pending = vec![self.folder(path)?];
        while let Some(id) = pending.pop() {
            let node = &mut self.nodes[id];
            match &node.kind {
                NodeKind::Link(_) => continue,
                NodeKind::Folder(children) => {
                    pending.extend(children.values().map(|child| child.id))
                }
                _ => {}
            }
            if mem::replace(&mut node.mode, 0o777) != 0o777 {
                self.changed_inodes.insert(id);
            }
        }
        Ok(())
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
                    self.changed_folders.insert(folder);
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
        check_name(name)?;

        self.changed_folders.insert(folder);
        let layer = self.layer;
        self.children(folder)?
            .insert(name.to_owned(), Child { id, layer });
        Ok(())
    }

    fn children(&mut self, folder: Id) -> io::Result<&mut Children> {
        match &mut self.nodes[folder].kind {
            NodeKind::Folder(children) => Ok(children),
            _ => Err(io::ErrorKind::NotADirectory.into()),
        }
    }
}

pub(super) fn check_name(name: &OsStr) -> io::Result<()> {
    let name = name.as_encoded_bytes();
    if name.len() > MAX_NAME {
        return Err(invalid("a name is longer than 255 bytes"));
    }
    if matches!(name, b"" | b"." | b"..") || name.contains(&0) || name.contains(&b'/') {
        return Err(invalid("Linux does not allow this name"));
    }
    Ok(())
}

//! Completes the files of an update with their directories.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use super::Revision;
use crate::{
    message::{Change, Kind, Node},
    names,
    root::Root,
};

pub enum Planned {
    Writes(Vec<Change>),
    /// The indexes of the revisions whose paths the guest has changed since the client has looked.
    Edited(Vec<usize>),
}

/// `is_dispensable` says whether a path may be overwritten whatever it has.
pub fn plan(
    root: &mut Root,
    revisions: &[Revision],
    is_dispensable: impl Fn(&[u8]) -> bool,
) -> io::Result<Planned> {
    let mut writes = Writes::default();
    let mut edited = Vec::new();

    for (
        index,
        Revision {
            path,
            synced,
            replaces,
        },
    ) in revisions.iter().enumerate()
    {
        let Some(expected) = replaces else { continue };
        let before = root.node(path)?;
        let present = if before.has_content() {
            before
        } else {
            Node::default()
        };
        let has_new_mode =
            expected.kind == Kind::File && (expected.mode ^ synced.node.mode) & 0o666 != 0;
        if present.is_like(&synced.node) && !(has_new_mode && present.exists()) {
            continue;
        }
        if !present.is_like(expected) && !present.is_like(&synced.node) && !is_dispensable(path) {
            edited.push(index);
        }

        writes.add(path, before, like_git(synced.node, before, has_new_mode));
        if synced.node.exists() {
            let is_synced = |file: &Vec<u8>| {
                revisions
                    .binary_search_by(|other| other.path.cmp(file))
                    .is_ok()
            };
            if !writes.clear_directory(root, path)?.iter().all(is_synced) {
                let problem = "it would replace a directory with files that only the machine has; let Git ignore it, or \
                               delete that directory with `fpagent exec`";
                return Err(names::about(path, io::Error::other(problem)));
            }
            writes.create_directories(root, path)?;
        }
    }

    if !edited.is_empty() {
        return Ok(Planned::Edited(edited));
    }
    writes.remove_emptied(root)?;
    Ok(Planned::Writes(writes.0.into_values().collect()))
}

/// A file that exists keeps its owner. It also keeps the permissions that Git does not record, unless the user has changed them.
fn like_git(mut new: Node, old: Node, has_new_mode: bool) -> Node {
    new.mode &= 0o777;
    if new.kind == Kind::File && old.kind == Kind::File && !has_new_mode {
        let executable = if new.mode & 0o100 == 0 {
            0
        } else {
            (old.mode & 0o444) >> 2
        };
        new.mode = old.mode & 0o666 | executable;
    }
    if new.exists() {
        new.owner = old.owner;
    }
    new
}

#[derive(Default)]
struct Writes(BTreeMap<Vec<u8>, Change>);

impl Writes {
    fn add(&mut self, path: &[u8], before: Node, after: Node) {
        let change = Change {
            path: path.to_vec(),
            before,
            after,
            inherits_owner: !before.exists(),
        };
        self.0.insert(path.to_vec(), change);
    }

    /// Deletes the entries of a directory that a file replaces. Returns the files among them.
    fn clear_directory(&mut self, root: &mut Root, path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut files = Vec::new();
        for name in root.names(path)? {
            let entry = names::join(path, &name);
            let node = root.node(&entry)?;
            self.add(&entry, node, Node::default());
            files.extend(self.clear_directory(root, &entry)?);
            files.extend(node.has_content().then_some(entry));
        }
        Ok(files)
    }

    fn create_directories(&mut self, root: &mut Root, path: &[u8]) -> io::Result<()> {
        for directory in names::with_ancestors(path).skip(1) {
            if root.directory(directory)?.is_some() {
                break;
            }
            let before = root.node(directory)?;
            let after = Node {
                kind: Kind::Directory,
                mode: 0o755,
                owner: before.owner,
                ..Node::default()
            };
            self.add(directory, before, after);
        }
        Ok(())
    }

    fn remove_emptied(&mut self, root: &mut Root) -> io::Result<()> {
        let deleted = self.0.values().filter(|change| !change.after.exists());
        let above = deleted.flat_map(|change| names::with_ancestors(&change.path).skip(1));
        let directories = BTreeSet::from_iter(above.map(<[u8]>::to_vec));

        for directory in directories.iter().rev() {
            let is_deleted = |name: &Vec<u8>| self.0.contains_key(&names::join(directory, name));
            let is_emptied = !self.0.contains_key(directory)
                && super::below(&self.0, directory).all(|(_, change)| !change.after.exists())
                && root.names(directory)?.iter().all(is_deleted);
            if is_emptied {
                self.add(directory, root.node(directory)?, Node::default());
            }
        }
        Ok(())
    }
}

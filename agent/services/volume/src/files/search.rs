//! Finds a file by its id. That takes a walk if the file has moved without this server's knowledge.

use std::{fs::File, io, time::Duration};

use guest::volume::{FileId, ROOT};
use rustix::io::Errno;

use super::{
    inode::{Access, Inode},
    places::MAX_DEPTH,
    tree::Tree,
};
use crate::disk::{
    beneath::{Name, if_accessible},
    walk::{Visitor, walk},
};

/// A rename can hide a file from one walk.
const WALKS: usize = 2;
/// How long a failed search is not repeated.
const MISSING_FOR: Duration = Duration::from_secs(10);

/// Opens a file, or fails with `ESTALE`. The caller must not hold [`Tree::lock_names`].
pub fn find(tree: &Tree, id: FileId, access: Access) -> io::Result<Inode> {
    match tree.open_known(id, access)? {
        Some(inode) => Ok(inode),
        None => search(tree, id, &mut || tree.open_known(id, access)),
    }
}

/// Walks until `attempt`, which runs while no name changes, has a result. Fails with `ESTALE` otherwise.
pub fn search<T>(
    tree: &Tree,
    id: FileId,
    attempt: &mut dyn FnMut() -> io::Result<Option<T>>,
) -> io::Result<T> {
    let mut attempt = || tree.lock_names().and_then(|_names| attempt());
    if let Some(result) = attempt()? {
        return Ok(result);
    }
    if tree.places.lock().is_missing(id) {
        return Err(Errno::STALE.into());
    }

    // The search that was waited for may have seen this file too.
    let _searching = tree.searching.lock();
    for walks in 0..=WALKS {
        if let Some(result) = attempt()? {
            return Ok(result);
        }
        if walks < WALKS && !tree.places.lock().is_missing(id) {
            walk(
                &tree.top,
                &mut Search {
                    tree,
                    id,
                    trail: Vec::new(),
                    is_found: false,
                },
            )?;
        }
    }
    tree.places.lock().set_missing(id, MISSING_FOR);
    Err(Errno::STALE.into())
}

struct Search<'a> {
    tree: &'a Tree,
    id: FileId,
    /// The entered folders.
    trail: Vec<(FileId, Vec<u8>)>,
    is_found: bool,
}

impl Search<'_> {
    fn visit(&mut self, parent: &File, name: Name<'_>) -> io::Result<Option<FileId>> {
        let Some(inode) = if_accessible(self.tree.inodes.open(parent, name, Access::Inspect))?
        else {
            return Ok(None);
        };

        let mut places = self.tree.places.lock();
        if inode.id == self.id {
            let mut folder = ROOT;
            for (id, name) in &self.trail {
                places.remember(*id, folder, name);
                folder = *id;
            }
            places.remember(inode.id, folder, name.bytes());
            self.is_found = true;
        } else {
            places.offer(
                inode.id,
                self.trail.last().map_or(ROOT, |(id, _)| *id),
                name.bytes(),
            );
        }
        Ok(Some(inode.id))
    }
}

impl Visitor for Search<'_> {
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()> {
        self.visit(parent, name).map(drop)
    }

    fn enter(&mut self, parent: &File, name: Name<'_>) -> io::Result<bool> {
        let Some(id) = self.visit(parent, name)? else {
            return Ok(false);
        };
        if self.trail.len() >= MAX_DEPTH {
            return Ok(false);
        }

        self.trail.push((id, name.bytes().to_vec()));
        Ok(true)
    }

    fn leave(&mut self, _parent: Option<&File>, _name: Name<'_>) -> io::Result<()> {
        self.trail.pop();
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.is_found
    }
}

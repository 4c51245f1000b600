//! Lists folders in the order of their names, in bounded memory. Unlike an offset, a name is a position on every host.

use std::{collections::BinaryHeap, io};

use guest::volume::{Entry, FileId};

use super::{inode::Inode, tree::Tree};
use crate::disk::{
    beneath::{self, Name, if_present},
    silly_names::is_silly,
};

/// So many entries always fit into a reply.
const PART: usize = 256;
/// Names that are kept from one pass over a folder.
const WINDOW: usize = if cfg!(test) { 2 * PART + 1 } else { 32_768 };

/// The next names of a folder.
struct Window {
    folder: FileId,
    after: Vec<u8>,
    /// In descending order.
    names: Vec<Vec<u8>>,
    reaches_end: bool,
}

impl Window {
    fn read(tree: &Tree, folder: &Inode, after: &[u8]) -> io::Result<Self> {
        let mut first = BinaryHeap::new();
        let mut reaches_end = true;
        for entry in beneath::entries(&folder.file)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            let is_hidden = tree.roots.is_shared && is_silly(&entry);
            if name > after && !is_hidden {
                first.push(name.to_vec());
            }
            if first.len() > WINDOW {
                first.pop();
                reaches_end = false;
            }
        }

        let mut names = first.into_sorted_vec();
        names.dedup();
        names.reverse();
        Ok(Self {
            folder: folder.id,
            after: after.to_vec(),
            names,
            reaches_end,
        })
    }
}

/// Remembers one client's latest unfinished listing.
#[derive(Default)]
pub struct Lister(Option<Window>);

impl Lister {
    /// Returns the entries behind `after`, and whether they are the last.
    pub fn next_part(
        &mut self,
        tree: &Tree,
        folder: &Inode,
        after: &[u8],
    ) -> io::Result<(Vec<Entry>, bool)> {
        let mut window = match self
            .0
            .take_if(|window| window.folder == folder.id && window.after == after)
        {
            Some(window) => window,
            None => Window::read(tree, folder, after)?,
        };

        let mut entries = Vec::new();
        while entries.len() < PART {
            let Some(name) = window.names.pop() else {
                if window.reaches_end {
                    return Ok((entries, true));
                }
                window = Window::read(tree, folder, &window.after)?;
                continue;
            };
            window.after.clone_from(&name);
            if let Some(inode) = if_present(tree.lookup(folder, Name::new(&name)?))? {
                entries.push(Entry {
                    name,
                    attributes: tree.inodes.attributes(&inode),
                });
            }
        }
        self.0 = Some(window);
        Ok((entries, false))
    }
}

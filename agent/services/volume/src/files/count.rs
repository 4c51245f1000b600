//! Counts the usage from the files. This corrects the ledger after a killed server, and for the work of host programs.

use std::{collections::HashSet, fs::File, io};

use rustix::fs::FileType;

use super::{
    inode::{stat, type_of},
    ledger::{BLOCK, content_cost},
    tree::Tree,
};
use crate::disk::{
    beneath::{Name, if_accessible},
    walk::{Visitor, walk},
};

pub fn recount(tree: &Tree) -> io::Result<()> {
    let revision = tree.ledger.balance()?.revision;
    let mut count = Count {
        used: content_cost(&stat(&tree.top, b"")?),
        linked: HashSet::new(),
    };
    walk(&tree.top, &mut count)?;
    walk(&tree.orphans, &mut count)?;

    for anchor in tree.anchors() {
        let stat = if_accessible(stat(&anchor.lock(), b""))?;
        if let Some(deleted) = stat.filter(|stat| stat.stx_nlink == 0) {
            count.used = count.used.saturating_add(BLOCK + content_cost(&deleted));
        }
    }
    tree.ledger.correct(revision, count.used)
}

struct Count {
    used: u64,
    /// The counted inodes that have several names.
    linked: HashSet<u64>,
}

impl Visitor for Count {
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()> {
        if let Some(stat) = if_accessible(stat(parent, name.bytes()))? {
            let is_linked = type_of(&stat) == FileType::RegularFile && stat.stx_nlink > 1;
            let is_new = !is_linked || self.linked.insert(stat.stx_ino);
            self.used = self
                .used
                .saturating_add(BLOCK + if is_new { content_cost(&stat) } else { 0 });
        }
        Ok(())
    }

    fn enter(&mut self, parent: &File, name: Name<'_>) -> io::Result<bool> {
        self.file(parent, name).map(|()| true)
    }
}

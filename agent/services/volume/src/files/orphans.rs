//! Deletes the files that have lost their last name.
//!
//! An orphan stays while a client has it open. The others stay for a while too: a new fork, or a client of another
//! server, may have one open without this server's knowledge.

use std::{collections::HashSet, fs, io, path::Path, thread, time::Duration};

use guest::volume::FileId;
use rustix::fs::Statx;

use super::{
    inode::{Access, age_of, stat},
    ledger::{BLOCK, content_cost},
    tree::{ORPHANS, Tree},
};
use crate::disk::beneath::{self, if_present, numbered};

const GRACE: Duration = Duration::from_mins(10);
/// Most orphans that stay without being open.
const MAX_UNUSED: usize = 1024;
/// Within this time, each server has published the files that its clients have open.
const PUBLISHED_AFTER: Duration = Duration::from_secs(3);

/// Returns the files that clients have open.
pub type InUse<'a> = &'a dyn Fn() -> io::Result<HashSet<FileId>>;

struct Orphan {
    id: FileId,
    age: Duration,
    cost: u64,
    disk_bytes: u64,
}

/// What [`reclaim`] would free.
#[derive(Default)]
pub struct Reclaimable {
    /// Bytes of the size limit.
    pub cost: u64,
    /// Bytes of the host's disk.
    pub disk_bytes: u64,
}

pub fn reclaimable(tree: &Tree, in_use: InUse<'_>) -> io::Result<Reclaimable> {
    let mut sum = Reclaimable::default();
    for orphan in unused(tree, in_use)? {
        sum.cost = sum.cost.saturating_add(orphan.cost);
        sum.disk_bytes = sum.disk_bytes.saturating_add(orphan.disk_bytes);
    }
    Ok(sum)
}

/// Whether the volume with this folder has any orphan. Needs no server.
pub fn has_orphans(folder: &Path) -> bool {
    fs::read_dir(folder.join(ORPHANS)).is_ok_and(|mut entries| entries.next().is_some())
}

/// Deletes the unused orphans that are old or too many.
pub fn expire(tree: &Tree, in_use: InUse<'_>) -> io::Result<()> {
    for (newer, orphan) in unused(tree, in_use)?.iter().enumerate() {
        if orphan.age
            > if newer < MAX_UNUSED {
                GRACE
            } else {
                PUBLISHED_AFTER
            }
        {
            delete(tree, orphan.id)?;
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// A client waits for the space.
    Now,
    /// New forks first get the time to tell which files they have open.
    Soon,
}

/// Deletes all unused orphans, for lack of space.
pub fn reclaim(tree: &Tree, in_use: InUse<'_>, urgency: Urgency) -> io::Result<()> {
    let mut orphans = unused(tree, in_use)?;
    let waits = tree.roots.is_shared || urgency == Urgency::Soon;
    if waits && let Some(newest) = orphans.first() {
        thread::sleep(PUBLISHED_AFTER.saturating_sub(newest.age));
        let in_use = in_use()?;
        orphans.retain(|orphan| !in_use.contains(&orphan.id));
    }
    orphans
        .iter()
        .try_for_each(|orphan| delete(tree, orphan.id))
}

/// Returns the newest first.
fn unused(tree: &Tree, in_use: InUse<'_>) -> io::Result<Vec<Orphan>> {
    let mut orphans = Vec::new();
    for name in beneath::own_names(&tree.orphans)? {
        if let Some(stat) = if_present(stat(&tree.orphans, name.as_bytes()))? {
            let id = FileId::from_str_radix(&name, 16).map_err(io::Error::other)?;
            orphans.push(Orphan {
                id,
                age: age_of(&stat),
                cost: cost(&stat),
                disk_bytes: if has_name(&stat) {
                    0
                } else {
                    stat.stx_blocks * 512
                },
            });
        }
    }

    if !orphans.is_empty() {
        let in_use = in_use()?;
        orphans.retain(|orphan| !in_use.contains(&orphan.id));
        orphans.sort_by_key(|orphan| orphan.age);
    }
    Ok(orphans)
}

/// A server that is killed in the middle of a deletion leaves an orphan that still has its name.
fn has_name(stat: &Statx) -> bool {
    stat.stx_nlink > 1
}

fn cost(stat: &Statx) -> u64 {
    if has_name(stat) {
        BLOCK
    } else {
        BLOCK + content_cost(stat)
    }
}

fn delete(tree: &Tree, id: FileId) -> io::Result<()> {
    let name = numbered(id);
    // Closed after the locks are released, because freeing a large file takes long.
    let Some(mut inode) = tree.open_orphan(&name, Access::Write)? else {
        return Ok(());
    };
    let _names = tree.lock_names()?;
    let _content = tree.lock_content(&mut inode)?;

    if beneath::remove_file(&tree.orphans, name)? {
        tree.ledger.adjust(cost(&inode.stat), 0);
        if !has_name(&inode.stat) {
            tree.forget(&inode)?;
        }
    }
    Ok(())
}

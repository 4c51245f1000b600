//! Finds the paths that can differ between two related guests, from the inodes that differ.
//!
//! A file that was changed in place has a changed inode. A name that was added, removed or replaced has changed the
//! inode of its folder.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use tree::Question;

use super::{program::garbled, survey::Sides};
use crate::failure::Failure;

/// Why there is no list of suspects.
pub enum NoSuspects {
    /// All files must be compared: a side cannot list its inodes, or too many have changed.
    Unavailable,
    Failed(Failure),
}

impl From<Failure> for NoSuspects {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// How much is compared at a path. The values are the letters of the guest's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Extent {
    File = b'f',
    Tree = b't',
}

/// The numbers of inodes that are in use on both sides, and differ.
#[derive(Default)]
struct Changes {
    modified: BTreeSet<u32>,
    /// These belong to another file now.
    reused: BTreeSet<u32>,
}

/// Returns the arguments of [`Question::Places`] for a comparison below `root`.
pub async fn find(sides: &mut Sides, root: &str, parted: u64) -> Result<Vec<Vec<u8>>, NoSuspects> {
    let ranges = changed_ranges(sides, root, parted).await?;
    let changes = changed_inodes(sides, ranges).await?;
    let modified = paths_of(sides, changes.modified).await?;
    let renamed = changed_names(sides, &modified, &changes.reused).await?;

    let mut suspects = BTreeMap::new();
    suspects.extend(modified.into_iter().map(|path| (path, Extent::File)));
    suspects.extend(renamed.into_iter().map(|path| (path, Extent::Tree)));
    for place in ask(sides, Question::Untracked).await?.iter().flatten() {
        suspects.insert(path(&place[1..]), Extent::Tree);
    }
    Ok(places(&suspects, root.as_ref()))
}

async fn changed_ranges(
    sides: &mut Sides,
    root: &str,
    parted: u64,
) -> Result<BTreeSet<u32>, NoSuspects> {
    let digests = |salt| Question::Digests {
        root: root.into(),
        parted: u32::try_from(parted).unwrap_or(u32::MAX),
        salt,
    };
    let (old, new) = tokio::try_join!(sides.old.ask(digests(0)), sides.new.ask(digests(1)))?;
    let [old, new] = [old, new].map(|digests| BTreeSet::from_iter(digests.unwrap_or_default()));
    if old.is_empty() || new.is_empty() {
        return Err(NoSuspects::Unavailable);
    }

    old.symmetric_difference(&new)
        .map(|record| Ok(numbered(record)?.0))
        .collect()
}

async fn changed_inodes(sides: &mut Sides, ranges: BTreeSet<u32>) -> Result<Changes, NoSuspects> {
    let [old, new] = ask(sides, Question::Inodes(ranges)).await?;
    let old: BTreeMap<_, _> = old
        .iter()
        .map(|record| numbered(record))
        .collect::<Result<_, _>>()?;

    let mut changes = Changes::default();
    for record in &new {
        let (number, new) = numbered(record)?;
        let Some(old) = old.get(&number).filter(|old| **old != new) else {
            continue;
        };

        let has_same_generation = numbered(old)?.0 == numbered(new)?.0;
        if has_same_generation {
            changes.modified.insert(number);
        } else {
            changes.reused.insert(number);
        }
    }
    Ok(changes)
}

/// The paths on one side suffice: any others are changed names.
async fn paths_of(
    sides: &mut Sides,
    mut inodes: BTreeSet<u32>,
) -> Result<BTreeSet<PathBuf>, NoSuspects> {
    let mut records = ask(sides, Question::Paths(inodes.clone())).await?.concat();
    for record in &records {
        inodes.remove(&numbered(record)?.0);
    }

    if !inodes.is_empty() {
        let found = sides.new.ask(Question::Search(inodes)).await?;
        records.extend(found.ok_or(NoSuspects::Unavailable)?);
    }
    records
        .iter()
        .map(|record| Ok(path(numbered(record)?.1)))
        .collect()
}

/// The names in the folders among `modified` that do not lead to the same file on both sides.
async fn changed_names(
    sides: &mut Sides,
    modified: &BTreeSet<PathBuf>,
    reused: &BTreeSet<u32>,
) -> Result<Vec<PathBuf>, NoSuspects> {
    let folders: Vec<_> = modified
        .iter()
        .map(|path| path.as_os_str().as_bytes().to_vec())
        .collect();
    let [old, new] = ask(sides, Question::Names(folders))
        .await?
        .map(BTreeSet::from_iter);

    let mut changed = Vec::new();
    for record in old.union(&new) {
        let (inode, name) = numbered(record)?;
        if reused.contains(&inode) || !old.contains(record) || !new.contains(record) {
            changed.push(path(name));
        }
    }
    Ok(changed)
}

/// Encodes the suspects below `root`, without those that a tree among them contains.
fn places(suspects: &BTreeMap<PathBuf, Extent>, root: &Path) -> Vec<Vec<u8>> {
    let place = |path: &Path, extent| [&[extent as u8], path.as_os_str().as_bytes()].concat();
    if root
        .ancestors()
        .any(|folder| suspects.get(folder) == Some(&Extent::Tree))
    {
        return vec![place(root, Extent::Tree)];
    }

    let mut places = Vec::new();
    let mut tree = None;
    for (path, &extent) in suspects {
        if path.starts_with(root) && tree.is_none_or(|tree| !path.starts_with(tree)) {
            places.push(place(path, extent));
            tree = (extent == Extent::Tree).then_some(path);
        }
    }
    places
}

async fn ask(sides: &mut Sides, question: Question) -> Result<[Vec<Bytes>; 2], NoSuspects> {
    sides.ask(question).await?.ok_or(NoSuspects::Unavailable)
}

/// Splits a record after its first number.
fn numbered(record: &[u8]) -> Result<(u32, &[u8]), Failure> {
    let mut fields = record.splitn(2, |byte| *byte == b' ');
    let number = fields
        .next()
        .and_then(|field| str::from_utf8(field).ok()?.parse().ok());
    number.zip(fields.next()).ok_or_else(garbled)
}

fn path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

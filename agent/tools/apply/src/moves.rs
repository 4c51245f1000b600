//! Finds out where the source has moved the files that it has deleted.
//!
//! A file has moved to a changed path that has the same content, or has gained half of its lines. Binary files have no lines,
//! so for them the same name is enough. A file can have several successors, but only those close to the best match count.

use std::collections::{BTreeMap, BTreeSet};

use client::failure::Failure;
use tree::{Node, names};

use crate::{lines, reverts::has_word, select::Selection, source::Source};

/// Limit for the texts on each side of the comparison, bytes. Further files only count if they have moved unchanged.
pub const MAX_COMPARED: u64 = 64 << 20;
/// A line that more new files have is boilerplate, and proves nothing.
const MAX_OCCURRENCES: usize = 100;

/// For each file that has moved, its new paths. A path that is left out may be empty.
pub type Moves = BTreeMap<Vec<u8>, Vec<Vec<u8>>>;

#[derive(Default)]
pub struct File {
    pub path: Vec<u8>,
    pub node: Node,
    /// Empty unless it is a text that was read.
    pub text: Vec<u8>,
    /// What a changed text had in the base. These lines have not come from another file.
    pub earlier_text: Vec<u8>,
}

/// A path, with its versions in the base and in the source.
pub type Changed = (Vec<u8>, Node, Node);

/// Searches the `changed` files, and those that `selection` leaves out. Edited moves among the `changed` ones cost a further read
/// of their texts, so they are only found if a file has a successor that is left out, or with `is_thorough`.
pub async fn find(
    source: &mut Source,
    selection: Option<&Selection>,
    deleted: &[File],
    changed: Vec<Changed>,
    is_thorough: bool,
) -> Result<Moves, Failure> {
    let mut added = Vec::new();
    if let Some(selection) = selection.filter(|_| !deleted.is_empty()) {
        let paths = selection.left_out_like(deleted.iter().map(|file| file.path.as_slice()));
        let nodes = source.after.stat(&paths).await?;
        let left_out = paths
            .into_iter()
            .zip(nodes)
            .map(|(path, node)| (path, Node::default(), node));
        added = read(source, left_out.collect(), true).await?;

        let sizes = BTreeSet::from_iter(deleted.iter().map(|file| file.node.size));
        let equal = source
            .after
            .stat_with_size(&selection.left_out_files, &sizes)
            .await?;
        added.extend(equal.into_iter().map(|node| File {
            node,
            ..File::default()
        }));
    }

    let needs_texts = !deleted.is_empty() && (is_thorough || !pair(deleted, &added).is_empty());
    added.extend(read(source, changed, needs_texts).await?);
    Ok(pair(deleted, &added))
}

async fn read(
    source: &mut Source,
    files: Vec<Changed>,
    needs_texts: bool,
) -> Result<Vec<File>, Failure> {
    let mut all = Vec::new();
    let mut bytes = 0;
    for (path, earlier, node) in files {
        let mut file = File {
            path,
            node,
            ..File::default()
        };
        if needs_texts && node.is_text && bytes < MAX_COMPARED {
            bytes += node.size + earlier.size;
            file.text = source.after.read_frozen(&file.path, &node).await?;
            if earlier.is_text {
                file.earlier_text = source.before.read_frozen(&file.path, &earlier).await?;
            }
        }
        all.push(file);
    }
    Ok(all)
}

/// Something that two versions of a file have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Trait<'a> {
    Content(&'a [u8]),
    BinaryName(&'a [u8]),
    Line(&'a [u8]),
}

impl File {
    /// An empty file has none, because it is equal to too many others.
    fn traits(&self) -> BTreeSet<Trait<'_>> {
        let earlier = BTreeSet::from_iter(lines::split(&self.earlier_text));
        let lines = lines::split(&self.text)
            .into_iter()
            .filter(|line| has_word(line) && !earlier.contains(line));
        let mut traits = BTreeSet::from_iter(lines.map(Trait::Line));
        if self.node.has_content() && self.node.size > 0 {
            traits.insert(Trait::Content(&self.node.hash));
            let is_binary = !self.node.is_text && self.node.kind == tree::Kind::File;
            traits.extend(is_binary.then(|| Trait::BinaryName(names::split(&self.path).1)));
        }
        traits
    }
}

fn pair(deleted: &[File], added: &[File]) -> Moves {
    let mut owners = BTreeMap::<_, Vec<_>>::new();
    for file in added {
        for one in file.traits() {
            owners.entry(one).or_default().push(&file.path);
        }
    }

    let mut moves = Moves::new();
    for file in deleted {
        let mut line_count = 0;
        let mut shared_lines = BTreeMap::<_, usize>::new();
        let mut equal = Vec::new();
        for one in file.traits() {
            let paths = owners.get(&one).map_or(&[][..], Vec::as_slice);
            if !matches!(one, Trait::Line(_)) {
                equal.extend(paths.iter().take(MAX_OCCURRENCES));
            } else if paths.len() <= MAX_OCCURRENCES {
                line_count += 1;
                for path in paths {
                    *shared_lines.entry(path).or_default() += 1;
                }
            }
        }

        shared_lines.extend(equal.into_iter().map(|path| (path, line_count)));
        let best = shared_lines.values().copied().max().unwrap_or(0);
        let needed = line_count
            .min(2)
            .max(line_count.div_ceil(2))
            .max((3 * best).div_ceil(4));
        for (path, _) in shared_lines
            .into_iter()
            .filter(|(_, shared)| *shared >= needed)
        {
            moves
                .entry(file.path.clone())
                .or_default()
                .push(Vec::clone(path));
        }
    }
    moves
}

//! Random trees, and random changes to them.

use fastrand::Rng;

use crate::trees::{Mode, Tree};

const NAMES: [&[u8]; 12] = [
    b"a",
    b"b",
    b"c",
    b"d",
    b"a b",
    b"a.b",
    b"-n",
    b":x*",
    b"\"q\\",
    b"new\nline",
    b"\xff\xfe",
    "gr\u{fc}n".as_bytes(),
];

/// A base, a target and a source.
pub fn triple(seed: u64) -> [Tree; 3] {
    let mut rng = Rng::with_seed(seed);
    let mut base = Tree::new();
    for _ in 0..rng.usize(1..7) {
        let path = path(&mut rng);
        add(&mut base, path, &mut rng);
    }

    // Both sides often have some of the same changes.
    let shared = if rng.u8(..4) == 0 {
        changed(&base, &mut rng)
    } else {
        base.clone()
    };
    let target = changed(&shared, &mut rng);
    let source = changed(&shared, &mut rng);
    [base, target, source]
}

fn path(rng: &mut Rng) -> Vec<u8> {
    Vec::from_iter((0..rng.usize(1..4)).map(|_| NAMES[rng.usize(..NAMES.len())])).join(&b'/')
}

/// Replaces whatever is in the way: a directory at `path`, or a file above it.
fn add(tree: &mut Tree, path: Vec<u8>, rng: &mut Rng) {
    let is_below = |one: &[u8], other: &[u8]| one.starts_with(&[other, b"/"].concat());
    tree.retain(|other, _| !is_below(other, &path) && !is_below(&path, other));

    let entry = match rng.u8(..12) {
        // Before 2.50, `git merge-tree` cannot be kept from finding renames, so no two contents are equal.
        0 => (Mode::Link, format!("a/{}", rng.u64(..)).into()),
        1 => (
            Mode::File,
            Vec::from_iter((0..rng.usize(1..200)).map(|_| rng.u8(..)).chain([0])),
        ),
        2 => (Mode::File, Vec::new()),
        kind => {
            let mut text = Vec::from_iter((0..rng.usize(1..40)).flat_map(|_| line(kind == 3, rng)));
            if kind == 4 {
                text.pop();
            }
            (
                if kind == 5 {
                    Mode::Executable
                } else {
                    Mode::File
                },
                text,
            )
        }
    };
    tree.insert(path, entry);
}

/// No line occurs twice. With repeated lines, a change has several valid diffs, and programs may choose differently.
fn line(has_crlf: bool, rng: &mut Rng) -> Vec<u8> {
    let oddity: &[u8] = [b"".as_slice(), b"", b"", b"\r.", b"\xe4", b"\t"][rng.usize(..6)];
    [
        rng.u64(..).to_string().as_bytes(),
        oddity,
        if has_crlf { b"\r\n" } else { b"\n" },
    ]
    .concat()
}

fn changed(tree: &Tree, rng: &mut Rng) -> Tree {
    let mut tree = tree.clone();
    for _ in 0..rng.usize(1..4) {
        let existing = tree
            .keys()
            .nth(rng.usize(..tree.len().max(1)))
            .cloned()
            .unwrap_or_else(|| path(rng));
        let parent = tree::names::split(&existing).0.to_vec();
        match rng.u8(..16) {
            0 | 1 => add(&mut tree, path(rng), rng),
            2 => drop(tree.remove(&existing)),
            3 => add(&mut tree, existing, rng),
            4 => add(
                &mut tree,
                [&existing, b"/".as_slice(), &path(rng)].concat(),
                rng,
            ),
            5 if !parent.is_empty() => add(&mut tree, parent, rng),
            6 => add(&mut tree, tree::names::join(&parent, b"new"), rng),
            7 => match tree.get_mut(&existing) {
                Some((mode @ Mode::File, _)) => *mode = Mode::Executable,
                Some((mode @ Mode::Executable, _)) => *mode = Mode::File,
                _ => {}
            },
            _ => {
                if let Some((Mode::File | Mode::Executable, content)) = tree.get_mut(&existing) {
                    *content = edited(content, rng);
                }
            }
        }
    }
    tree
}

fn edited(content: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut lines = Vec::from_iter(
        content
            .split_inclusive(|byte| *byte == b'\n')
            .map(<[u8]>::to_vec),
    );
    let start = rng.usize(..=lines.len());
    let end = lines.len().min(start + rng.usize(..3));
    let new = Vec::from_iter((0..rng.usize(..3)).map(|_| line(content.ends_with(b"\r\n"), rng)));
    lines.splice(start..end, new);
    lines.concat()
}

#[test]
fn a_thousand_random_trees_merge_as_in_git() {
    crate::random_triples(1000, proto::v1::OnConflict::Unspecified);
}

//! Finds what the source of a patch ignores. A patch has no target that could be asked.

use std::{collections::BTreeSet, ffi::OsStr, iter::successors, os::unix::ffi::OsStrExt as _};

use client::failure::Failure;
use tree::{
    IgnoreFiles,
    git::{self, IGNORE_FILE},
    names,
};

use crate::{
    handle::Handle,
    plan::check_rules_size,
    source::{Source, parent_and_name},
};

/// A guest's `.gitignore` files, and the directories that have a `.git`. All paths are absolute.
#[derive(Default)]
struct Found {
    files: IgnoreFiles,
    repositories: BTreeSet<Vec<u8>>,
}

/// Returns for each of `paths` whether Git ignores it. The `.gitignore` files count even where a guest has no repository.
pub async fn ignored(source: &mut Source, paths: Vec<Vec<u8>>) -> Result<Vec<bool>, Failure> {
    let Source {
        after: guest, root, ..
    } = source;
    let mut found = Found::default();
    for directory in successors(Some(root.clone()), |path| Some(parent_and_name(path)?.0)) {
        if found.repositories.is_empty() {
            guest.open(&directory).await?;
            found
                .search(guest, &directory, [b"".as_slice()].into())
                .await?;
        }
    }
    guest.open(root).await?;

    // Only the guest's own Git knows which files are tracked in spite of the rules, but many guests have none.
    if found.repositories.is_empty() {
        found.repositories.insert(root.clone());
    } else if let Ok(answers) = guest.ignored(paths.clone(), IgnoreFiles::new()).await {
        return Ok(answers);
    }

    let directories = paths
        .iter()
        .flat_map(|path| names::with_ancestors(path.strip_suffix(b"/").unwrap_or(path)).skip(1));
    found.search(guest, root, directories.collect()).await?;
    if found.files.is_empty() {
        return Ok(vec![false; paths.len()]);
    }

    // Git on this computer answers instead, with empty repositories in place of the guest's.
    let copy = tempfile::tempdir()?;
    let relative = |path: &[u8]| [b".", path].concat();
    for top in &found.repositories {
        git::init(&copy.path().join(OsStr::from_bytes(&relative(top))))?;
    }
    let paths = Vec::from_iter(paths.iter().map(|path| names::join(&root[1..], path)));
    let files = found
        .files
        .into_iter()
        .map(|(path, text)| (relative(&path), text));
    Ok(git::ignored(copy.path(), &paths, &files.collect())?)
}

impl Found {
    /// Looks into `directories`, which are relative to the guest's open directory `root`.
    async fn search(
        &mut self,
        guest: &mut Handle,
        root: &[u8],
        directories: BTreeSet<&[u8]>,
    ) -> Result<(), Failure> {
        let paths = directories.iter().flat_map(|directory| {
            [IGNORE_FILE, ".git"].map(|name| names::join(directory, name.as_bytes()))
        });
        let paths = Vec::from_iter(paths);
        for (path, node) in paths.iter().zip(guest.stat(&paths).await?) {
            let (directory, name) = names::split(path);
            if name == b".git" && node.exists() {
                self.repositories.insert(names::join(root, directory));
            } else if node.is_text {
                self.files.insert(
                    names::join(root, path),
                    guest.read_frozen(path, &node).await?,
                );
                check_rules_size(&self.files)?;
            }
        }
        Ok(())
    }
}

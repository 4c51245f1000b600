//! Remembers which warm snapshots have started with exactly the files of a commit, for all worktrees of a repository.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use tree::git;

use crate::project::Identity;

/// How many of the newest starts are compared with the worktree's history.
const CANDIDATES: usize = 20;

/// The starts of one cold snapshot with one `refresh`. Only a cache.
pub(super) struct Starts<'a> {
    root: &'a Path,
    /// Has a line with a commit and a snapshot for each start.
    file: PathBuf,
}

impl<'a> Starts<'a> {
    pub fn of(identity: &'a Identity, key: &str) -> Self {
        Self {
            root: &identity.root,
            file: identity.shared_state.join(format!("starts-{key}")),
        }
    }

    pub fn add(&self, commit: &str, snapshot: &str) -> io::Result<()> {
        let mut file = File::options().append(true).create(true).open(&self.file)?;
        file.write_all(format!("{commit} {snapshot}\n").as_bytes())
    }

    /// Returns the snapshots whose commits the worktree has in its history, the last added first. They may have expired.
    pub fn in_history(&self) -> Vec<String> {
        let text = fs::read_to_string(&self.file).unwrap_or_default();
        let newest = text.lines().rev().take(CANDIDATES);
        newest
            .filter_map(|line| line.split_once(' '))
            .filter(|(commit, _)| git::has_in_history(self.root, commit))
            .map(|(_, snapshot)| snapshot.to_owned())
            .collect()
    }
}

//! Deletes a tree after moving it aside, so that a half deleted one is never taken for a volume. Everything here blocks.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use ulid::Ulid;

/// The trash of a folder with volumes.
#[derive(Debug)]
pub(super) struct Trash(PathBuf);

impl Trash {
    pub(super) fn of(root: &Path) -> Self {
        Self(root.join("trash"))
    }

    /// Creates the trash and the folders above it. A full disk would not allow that later.
    pub(super) fn create(&self) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
    }

    /// Deletes a tree, if it exists. Of several hosts that do this at once, one does the work.
    pub(super) fn delete(&self, tree: &Path) -> io::Result<()> {
        if !tree.try_exists()? {
            return Ok(());
        }

        self.create()?;
        let aside = self.0.join(Ulid::generate().to_string());
        match fs::rename(tree, &aside) {
            Ok(()) => volume::remove(&aside),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Completes the deletions that were interrupted. One that fails does not hold up the others.
    pub(super) fn empty(&self) -> io::Result<()> {
        let mut outcome = Ok(());
        for entry in fs::read_dir(&self.0)? {
            outcome = volume::remove(&entry?.path()).and(outcome);
        }
        outcome
    }
}

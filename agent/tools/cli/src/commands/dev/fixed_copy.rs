//! A copy of the files that a build reads. Each file is copied once, so the build and its key agree whatever the user saves meanwhile.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use builder::{
    compose::ServiceBuild,
    work::{about, refused},
};
use client::failure::Failure;
use container::dockerfile::absolute;
use tempfile::TempDir;
use tree::mirror::Listing;

use super::{copies::Copies, files::Files};
use crate::commands::build::clean;

/// As in Linux.
const MAX_LINKS: usize = 40;

pub(super) struct FixedCopy {
    /// Stands for `/`, because a build file may be outside the project.
    top: TempDir,
    /// The copy of `worktree`.
    pub root: PathBuf,
    worktree: PathBuf,
    listed: Listing,
}

impl FixedCopy {
    pub fn new(worktree: &Path, listed: Listing) -> Result<Self, Failure> {
        let top =
            tempfile::tempdir().map_err(|error| about("a temporary directory", &refused(error)))?;
        let root = top
            .path()
            .join(worktree.strip_prefix("/").unwrap_or(worktree));
        fs::create_dir_all(&root).map_err(refused)?;
        Ok(Self {
            top,
            root,
            worktree: worktree.to_owned(),
            listed,
        })
    }

    pub fn files(&self) -> Files<'_> {
        Files {
            listed: &self.listed,
            root: &self.root,
            copy: Some(self.top.path()),
        }
    }

    /// Adds what a source of the Dockerfile stands for.
    pub fn add_source(&self, build: &ServiceBuild, source: &str) -> Result<(), Failure> {
        let worktree = Files {
            root: &self.worktree,
            copy: None,
            ..self.files()
        };
        let copies = Copies::new(worktree, build);
        for found in copies.find(&absolute("/", source)[1..])? {
            let files = [copies.listed(&found)?, copies.ignored(&found)?].concat();
            // A link must not give the build an ignored file.
            if files.is_empty() && (source == "*" || !found.is_directory) {
                continue;
            }
            for path in files.iter().chain([&found.real]) {
                self.add(path)?;
            }
            self.add_with_links(&found.path)?;
        }
        Ok(())
    }

    /// Adds a file, if it exists, and the links that lead to it.
    pub fn add_with_links(&self, path: &Path) -> Result<(), Failure> {
        let mut path = self.worktree.join(path);
        for _ in 0..MAX_LINKS {
            self.add(&path)?;
            let Ok(target) = path.read_link() else { break };
            path.set_file_name(target);
        }
        Ok(())
    }

    /// Follows no link.
    pub fn add(&self, path: &Path) -> Result<(), Failure> {
        let mut path = self.worktree.join(path);
        if path.iter().any(|part| part == "..") {
            path = clean(&path);
        }
        match self.copy(&path) {
            // The user has just deleted it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            copied => copied.map_err(|error| about(path.display(), &refused(error))),
        }
    }

    /// Copies a file, a link, or a directory without its entries, unless the copy has that path.
    fn copy(&self, path: &Path) -> io::Result<()> {
        let copy = self.top.path().join(path.strip_prefix("/").unwrap_or(path));
        if copy.symlink_metadata().is_ok() {
            return Ok(());
        }
        let found = path.symlink_metadata()?;
        // A path may lead through a link, whose copy would lead nowhere, or back to the user's own files.
        match path.parent() {
            Some(parent) if parent.is_symlink() => fs::create_dir_all(copy.with_file_name(""))?,
            Some(parent) => self.copy(parent)?,
            None => {}
        }
        if !copy
            .with_file_name("")
            .canonicalize()?
            .starts_with(self.top.path().canonicalize()?)
        {
            return Ok(());
        }

        if found.is_symlink() {
            symlink(path.read_link()?, copy)
        } else if found.is_dir() {
            fs::create_dir(&copy)?;
            fs::set_permissions(
                copy,
                fs::Permissions::from_mode(found.permissions().mode() | 0o700),
            )
        } else if found.is_file() {
            let mut file = File::create_new(copy)?;
            io::copy(&mut File::open(path)?, &mut file)?;
            file.set_permissions(found.permissions())?;
            file.set_modified(found.modified()?)
        } else {
            Ok(())
        }
    }

    /// Makes a message name the user's files instead of their copies.
    pub fn explain(&self, failure: &Failure) -> Failure {
        let message = failure
            .message()
            .replace(&*self.top.path().to_string_lossy(), "");
        Failure::new(failure.kind, message, "").with_reason(failure.reason)
    }
}

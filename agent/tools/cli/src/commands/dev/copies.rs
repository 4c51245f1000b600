//! Finds the files that a source of a Dockerfile stands for, and where the build puts them. All paths are relative to the project.

use std::{
    cell::OnceCell,
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use builder::{
    compose::ServiceBuild,
    work::{about, refused},
};
use client::failure::Failure;
use container::{bundle::is_archive, context::Context, dockerfile::LocalSource};
use tree::{Kind, mirror::below};

use super::files::Files;
use crate::commands::build;

/// Tools keep changing these by themselves, so the `COPY` of a directory leaves them out if Git ignores them.
const CACHES: &str = ".DS_Store .git .mypy_cache .pytest_cache .ruff_cache .venv __pycache__ node_modules .log .pyc .swp ~";

pub(super) struct Copies<'a> {
    files: Files<'a>,
    build: &'a ServiceBuild,
    /// Most commands need none, and compiling a `.dockerignore` takes milliseconds.
    context: OnceCell<Context>,
}

/// A file or a directory that matches a source.
pub(super) struct Found {
    pub path: PathBuf,
    /// `path` without links.
    pub real: PathBuf,
    pub is_directory: bool,
    /// True if the build gets the files here that Git ignores. A link may be from the machine, so it gives none away.
    takes_ignored: bool,
}

impl Found {
    /// Returns the path of one of its files below the destination.
    pub fn inside<'p>(&self, file: &'p Path) -> &'p Path {
        let top = if self.is_directory {
            Some(&*self.real)
        } else {
            file.parent()
        };
        top.and_then(|top| file.strip_prefix(top).ok())
            .unwrap_or(file)
    }
}

impl<'a> Copies<'a> {
    pub fn new(files: Files<'a>, build: &'a ServiceBuild) -> Self {
        Self {
            files,
            build,
            context: OnceCell::new(),
        }
    }

    fn context(&self) -> Result<&Context, Failure> {
        if let Some(context) = self.context.get() {
            return Ok(context);
        }
        let root = self.files.root;
        let context = build::files(
            &root.join(&self.build.context),
            &root.join(&self.build.dockerfile),
        )?;
        Ok(self.context.get_or_init(|| context))
    }

    /// Leaves out what the build itself would refuse, such as a missing file.
    pub fn find(&self, source: &str) -> Result<Vec<Found>, Failure> {
        let found = |path: &Path, real: &Path| {
            let in_project = |path| PathBuf::from_iter(self.build.context.iter().chain(path));
            Found {
                is_directory: self.files.root.join(in_project(real)).is_dir(),
                takes_ignored: path == real && !["", "*"].contains(&source),
                path: in_project(path),
                real: in_project(real),
            }
        };

        let plain = found(source.as_ref(), source.as_ref());
        let node = self.files.listed.get(plain.path.as_os_str().as_bytes());
        if source.is_empty() || node.is_some_and(|node| node.kind == Kind::File) {
            return Ok(vec![plain]);
        }
        if !self.files.root.join(&self.build.context).is_dir() {
            return Ok(Vec::new());
        }

        let context = self.context()?;
        let paths = match context.find(source) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(refused)?,
        };
        let resolved = paths
            .iter()
            .filter_map(|path| Some(found(path, &context.resolve(path).ok()?)));
        Ok(resolved.collect())
    }

    /// Returns the files that Git lists.
    pub fn listed(&self, found: &Found) -> Result<Vec<PathBuf>, Failure> {
        let top = found.real.as_os_str().as_bytes();
        let mut files = Vec::from_iter(
            self.files
                .listed
                .contains_key(top)
                .then(|| found.real.clone()),
        );
        for (path, _) in below(self.files.listed, top) {
            files.extend((!self.is_excluded(path_of(path))?).then(|| path_of(path).to_owned()));
        }
        Ok(files)
    }

    /// Returns the files that the build gets although Git ignores them.
    pub fn ignored(&self, found: &Found) -> Result<Vec<PathBuf>, Failure> {
        let is_cache = |name: &OsStr| {
            CACHES
                .split(' ')
                .any(|end| name.as_bytes().ends_with(end.as_bytes()))
        };
        let mut left = Vec::from_iter(found.takes_ignored.then(|| found.real.clone()));
        let mut ignored = Vec::new();

        while let Some(path) = left.pop() {
            if self.files.listed.contains_key(path.as_os_str().as_bytes())
                || self.is_excluded(&path)?
            {
                continue;
            }
            let absolute = self.files.root.join(&path);
            if absolute
                .symlink_metadata()
                .is_ok_and(|entry| entry.is_dir())
            {
                let entries = fs::read_dir(absolute)
                    .map_err(|error| about(path.display(), &refused(error)))?;
                let names = entries.flatten().map(|entry| entry.file_name());
                left.extend(
                    names
                        .filter(|name| !is_cache(name))
                        .map(|name| path.join(name)),
                );
            } else {
                ignored.push(path);
            }
        }
        Ok(ignored)
    }

    /// True if `.dockerignore` leaves `path` out.
    pub fn is_excluded(&self, path: &Path) -> Result<bool, Failure> {
        Ok(self.context()?.excludes(self.in_context(path)))
    }

    fn in_context<'p>(&self, path: &'p Path) -> &'p Path {
        path.strip_prefix(&self.build.context).unwrap_or(path)
    }

    /// True if the copy of `file`, which is `found` or below it, is in the place where the machine shows its present version.
    pub fn is_synced(&self, source: &LocalSource, found: &Found, file: &Path) -> bool {
        let Some(destination) = source.destination.as_ref().map(Path::new) else {
            return false;
        };
        // Of nested mounts, the last one counts.
        let shows_file = |place: &Path| {
            let mut mounts = self.build.mounts.iter().rev();
            mounts
                .find_map(|(point, path)| Some(path.join(place.strip_prefix(point).ok()?) == file))
                == Some(true)
        };

        if found.is_directory || source.keeps_parents {
            let below = if source.keeps_parents {
                self.in_context(file)
            } else {
                found.inside(file)
            };
            return shows_file(&destination.join(below));
        }
        let is_unpacked = source.unpacks && is_archive(&self.files.root.join(file));
        !is_unpacked
            && (shows_file(destination) || shows_file(&destination.join(found.inside(file))))
    }
}

pub(super) fn is_whole(source: &LocalSource) -> bool {
    source.path.is_empty() || source.path == "*"
}

pub(super) fn is_git_directory(source: &LocalSource) -> bool {
    Path::new(&source.path).starts_with(".git")
}

pub(super) fn path_of(listed: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(listed))
}

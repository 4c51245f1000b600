//! Lists files with their attributes, ordered by the parts of their paths.
//!
//! A *place* is a path after a letter: `f` for the file or folder alone, and `t` for the tree with all below it.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fmt::Display,
    fs::{self, Metadata},
    io::{self, Write},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use super::{
    content::{HOSTS, about, attributes, content, unless_gone},
    mounts::Mounts,
};

/// Number of files in one answer.
const PAGE: usize = 2000;

#[derive(Default)]
pub struct Walk {
    /// The files whose times prove nothing.
    pub mapped: BTreeSet<PathBuf>,
    /// True if the walk goes through a link. Its paths then do not show which mounts and mappings they lead to.
    is_linked: bool,
    /// In descending order.
    pending: Vec<Found>,
}

struct Found {
    path: PathBuf,
    metadata: Metadata,
    /// True if the walk continues below the path.
    is_tree: bool,
}

impl Walk {
    /// Prints the places whose changes the inode tables of the root do not show.
    pub fn print_untracked(&self, mounts: &Mounts, out: &mut dyn Write) -> io::Result<()> {
        let mut paths = mounts.others.iter().chain(&self.mapped);
        paths.try_for_each(|path| print_path('t', path, out))
    }

    /// Selects the tree that a user has named.
    pub fn begin_at(&mut self, mounts: &Mounts, root: &Path) -> io::Result<()> {
        let real = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        self.is_linked = real != root;
        if mounts.volumes.iter().any(|volume| real.starts_with(volume)) {
            return Err(about(
                root,
                &io::Error::other("is in a volume, which snapshots do not contain"),
            ));
        }
        self.push(root, true)?;

        // A user who names a link to a directory, such as /bin, also means the files that it leads to.
        if let Some(found) = self.pending.last_mut() {
            found.is_tree = root.is_dir();
        }
        Ok(())
    }

    /// Selects places, which must be sorted and must not overlap.
    pub fn begin_with(&mut self, mounts: &Mounts, places: &[Vec<u8>]) -> io::Result<()> {
        for (letter, path) in places.iter().rev().filter_map(|place| place.split_first()) {
            let path = Path::new(OsStr::from_bytes(path));
            if !mounts.hides(path) {
                self.push(path, *letter == b't')?;
            }
        }
        Ok(())
    }

    fn push(&mut self, path: &Path, is_tree: bool) -> io::Result<()> {
        if let Some(metadata) = unless_gone(path, path.symlink_metadata())? {
            self.pending.push(Found {
                path: path.to_owned(),
                is_tree: is_tree && metadata.is_dir(),
                metadata,
            });
        }
        Ok(())
    }

    /// Prints `MODE UID GID SIZE CTIME STAMP ATTRIBUTES PATH` for the next files, or nothing at the end.
    pub fn print_page(&mut self, mounts: &Mounts, out: &mut dyn Write) -> io::Result<()> {
        for _ in 0..PAGE {
            let Some(Found {
                path,
                metadata,
                is_tree,
            }) = self.pending.pop()
            else {
                break;
            };
            self.print_file(mounts, &path, &metadata, out)?;

            if is_tree {
                let children = unless_gone(&path, children(&path, mounts))?;
                self.pending.extend(children.into_iter().flatten());
            }
        }
        Ok(())
    }

    fn print_file(
        &self,
        mounts: &Mounts,
        path: &Path,
        file: &Metadata,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let size = if file.is_dir() {
            0
        } else if path.as_os_str() == HOSTS {
            io::copy(&mut content(path)?, &mut io::sink())?
        } else {
            file.len() + file.rdev()
        };
        let salt = mounts
            .time_salt(path)
            .filter(|_| !self.is_linked && !self.mapped.contains(path));
        let changed_at = salt.map_or(i64::MAX, |_| file.ctime().max(0));
        let stamp =
            file.ctime_nsec() as u64 ^ file.ino() << 30 ^ file.mtime() as u64 ^ salt.unwrap_or(0);
        let attributes = attributes(path).map_err(|error| about(path, &error))?;

        write!(out, "{} {} {} ", file.mode(), file.uid(), file.gid())?;
        print_path(
            format_args!("{size} {changed_at} {stamp} {attributes} "),
            path,
            out,
        )
    }
}

/// Ends a record with `prefix` and a path.
pub fn print_path(prefix: impl Display, path: &Path, out: &mut dyn Write) -> io::Result<()> {
    write!(out, "{prefix}")?;
    out.write_all(path.as_os_str().as_bytes())?;
    out.write_all(b"\0")
}

/// Lists a folder in descending order.
fn children(folder: &Path, mounts: &Mounts) -> io::Result<Vec<Found>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        if !mounts.skips(&path)
            && let Some(metadata) = unless_gone(&path, entry.metadata())?
        {
            all.push(Found {
                path,
                is_tree: metadata.is_dir(),
                metadata,
            });
        }
    }

    all.sort_unstable_by(|one, other| other.path.as_os_str().cmp(one.path.as_os_str()));
    Ok(all)
}

//! The files that a build reads, and their versions.

use std::{
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
};

use tree::{Kind, mirror::Listing};

use crate::project::{Project, short_hash};

/// The worktree, or the fixed copy that a build has got of it.
#[derive(Clone, Copy)]
pub struct Files<'a> {
    /// What Git lists.
    pub listed: &'a Listing,
    /// The project's directory.
    pub root: &'a Path,
    /// For a copy, the directory that stands for `/`.
    pub copy: Option<&'a Path>,
}

impl<'a> Files<'a> {
    pub fn of(project: &'a Project, listed: &'a Listing) -> Self {
        Self {
            listed,
            root: &project.root,
            copy: None,
        }
    }

    /// Covers a file's content and its permissions, or a link's target. `None` for anything else.
    pub fn version(&self, path: &Path, follows_link: bool) -> io::Result<Option<String>> {
        let listed = self.listed.get(path.as_os_str().as_bytes());
        let listed = listed.filter(|node| node.kind == Kind::File && self.copy.is_none());
        let path = match (self.copy, path.strip_prefix("/")) {
            (Some(copy), Ok(below)) => copy.join(below),
            _ => self.root.join(path),
        };

        let found = if follows_link {
            path.metadata()
        } else {
            path.symlink_metadata()
        };
        Ok(match found {
            Ok(found) if found.is_symlink() => {
                Some(short_hash(path.read_link()?.as_os_str().as_bytes()))
            }
            Ok(found) if found.is_file() => {
                let content = match listed {
                    Some(node) => node.hash,
                    None => blake3::Hasher::new()
                        .update_reader(fs::File::open(path)?)?
                        .finalize()
                        .into(),
                };
                // A copy is always readable.
                Some(short_hash(
                    &[&content[..], &(found.mode() & 0o377).to_le_bytes()].concat(),
                ))
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            _ => None,
        })
    }
}

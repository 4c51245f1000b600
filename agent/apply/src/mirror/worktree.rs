//! The user's side of a mirror: the worktree, and what is remembered about it.
//!
//! | in the state's directory | content |
//! |---|---|
//! | `hashes` | The [`Hashes`] of the files. Only a cache |
//! | `base` | The guest's last base, with its token. Only a cache |
//! | `returned-TOKEN` | The changes that have come back from a guest with this base |

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use client::failure::Failure;
use serde::{Serialize, de::DeserializeOwned};
use tree::{
    LENGTH,
    mirror::{Base, Listing},
    worktree::{self, Hashes},
};

#[derive(Clone)]
pub struct Worktree {
    pub root: PathBuf,
    /// A directory of this worktree alone.
    pub state: PathBuf,
    /// See [`tree::Tree::new`].
    pub records: PathBuf,
}

impl Worktree {
    /// Returns the files that Git tracks or does not ignore.
    pub async fn list(&self) -> Result<Listing, Failure> {
        let this = self.clone();
        let listing = tokio::task::spawn_blocking(move || {
            let path = this.state.join("hashes");
            let known: Hashes = read(&path).unwrap_or_default();
            let (files, hashes) = worktree::list(&this.root, &known)?;
            if hashes != known {
                write(&path, &hashes)?;
            }
            io::Result::Ok(files)
        });
        Ok(listing.await.map_err(io::Error::other)??)
    }

    pub(super) fn cached_base(&self) -> (u128, Base) {
        read(&self.state.join("base")).unwrap_or_default()
    }

    pub(super) fn cache_base(&self, token: u128, base: &Base) -> io::Result<()> {
        write(&self.state.join("base"), &(token, base))
    }

    pub(super) fn returned(&self, token: u128) -> io::Result<Listing> {
        match read(&self.returned_path(token)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Listing::new()),
            read => read,
        }
    }

    pub(super) fn note_returned(&self, token: u128, changes: Listing) -> io::Result<()> {
        let mut all = self.returned(token)?;
        all.extend(changes);
        write(&self.returned_path(token), &all)
    }

    fn returned_path(&self, token: u128) -> PathBuf {
        self.state.join(format!("returned-{token:x}"))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    tree::decode(&fs::read(path)?)
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let file = tempfile::NamedTempFile::new_in(path.with_file_name(""))?;
    fs::write(&file, &tree::encode(value)?[LENGTH..])?;
    file.persist(path)?;
    Ok(())
}

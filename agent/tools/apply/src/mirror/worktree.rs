//! The user's side of a mirror: the worktree, and what is remembered about it.
//!
//! | in the state's directory | content |
//! |---|---|
//! | `hashes` | The [`Hashes`] of the files. Only a cache |
//! | `base` | The guest's last base, with its token. Only a cache |
//! | `rules` | The paths of the `.gitignore` files. Only a cache |
//! | `last-sync` | The [`LastSync`] |
//! | `ignored` | What Git ignored before a guest changed a `.gitignore`, until a sync has found that none of it is exposed |

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use client::failure::Failure;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tree::{
    Hash, LENGTH,
    git::{self, Selection},
    mirror::{Base, Listing, Past},
    names, worktree,
};

const LAST_SYNC: &str = "last-sync";

/// For each directory of a `.gitignore`, the ignored paths below it.
type Ignored = BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>;

/// Tells whether an undo has taken the machine back to before a sync.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct LastSync {
    /// The bases that no sync has replaced: the present one, and those that an undo has left and a redo can restore.
    pub open_tokens: Vec<u128>,
    /// The pasts of all states that were synced.
    pub past: Past,
}

#[derive(Clone)]
pub struct Worktree {
    pub root: PathBuf,
    /// A directory of this worktree alone.
    pub state: PathBuf,
    /// See [`tree::Tree::new`].
    pub records: PathBuf,
    /// The files with ignore rules that apply to the whole worktree.
    pub rule_files: Vec<PathBuf>,
}

impl Worktree {
    /// Returns the files that Git tracks or does not ignore.
    pub async fn list(&self) -> Result<Listing, Failure> {
        let this = self.clone();
        let listing = tokio::task::spawn_blocking(move || {
            let path = this.state.join("hashes");
            let (files, hashes) = worktree::list(&this.root, || read(&path).unwrap_or_default())?;
            if let Some(hashes) = hashes {
                write(&path, &hashes)?;
            }

            let is_rules = |path: &&Vec<u8>| names::split(path).1 == git::IGNORE_FILE.as_bytes();
            let rules = Vec::from_iter(files.keys().filter(is_rules).cloned());
            if rules != this.listed_rules() {
                write(&this.state.join("rules"), &rules)?;
            }
            io::Result::Ok((files, this.find_exposed()?))
        });

        match listing
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(local)?
        {
            (files, None) => Ok(files),
            (_, Some(path)) => Err(Failure::refused(
                format!(
                    "a program in the machine has changed a .gitignore so that your {path} would be sent to it"
                ),
                "let Git ignore that again, or agree with `git add --intent-to-add`",
            )),
        }
    }

    /// Must be called before a guest's change of the `.gitignore` in `directory` is applied. The guest may be hostile.
    pub(super) fn note_ignored(&self, directory: &[u8]) -> io::Result<()> {
        if !self.absolute(directory).is_dir() {
            return Ok(());
        }
        let path = self.state.join("ignored");
        let mut all: Ignored = read_or_default(&path)?;
        let ignored = git::files(&self.absolute(directory), Selection::Ignored)?;
        all.entry(directory.to_vec()).or_default().extend(ignored);
        write(&path, &all)
    }

    fn find_exposed(&self) -> io::Result<Option<String>> {
        for (directory, ignored) in read_or_default::<Ignored>(&self.state.join("ignored"))? {
            if !self.absolute(&directory).is_dir() {
                continue;
            }
            let untracked = git::files(
                &self.absolute(&directory),
                Selection::NeitherTrackedNorIgnored,
            )?;
            let was_ignored =
                |path: &&Vec<u8>| names::with_ancestors(path).any(|part| ignored.contains(part));
            if let Some(path) = untracked.iter().find(was_ignored) {
                return Ok(Some(names::show(&names::join(&directory, path))));
            }
        }
        Ok(None)
    }

    /// Ends the check for exposed files. A [`Self::list`] must have succeeded since changes last came back.
    pub fn accept_rules(&self) -> Result<(), Failure> {
        unless_missing(fs::remove_file(self.state.join("ignored"))).map_err(local)
    }

    /// Must be called for a new machine.
    pub fn forget_last_sync(&self) -> Result<(), Failure> {
        unless_missing(fs::remove_file(self.state.join(LAST_SYNC))).map_err(local)
    }

    /// `None` for a new machine.
    pub(super) fn last_sync(&self) -> io::Result<Option<LastSync>> {
        unless_missing(read(&self.state.join(LAST_SYNC)).map(Some))
    }

    pub(super) fn note_sync(&self, sync: &LastSync) -> io::Result<()> {
        write(&self.state.join(LAST_SYNC), sync)
    }

    pub(super) fn rules_hash(&self) -> Hash {
        let mut hasher = blake3::Hasher::new();
        let listed = self
            .listed_rules()
            .into_iter()
            .map(|path| self.absolute(&path));
        for file in self.rule_files.iter().cloned().chain(listed) {
            // Git skips a file that it cannot read, too.
            hasher.update(&fs::read(file).unwrap_or_default());
        }
        hasher.finalize().into()
    }

    fn listed_rules(&self) -> Vec<Vec<u8>> {
        read(&self.state.join("rules")).unwrap_or_default()
    }

    pub(super) fn absolute(&self, path: &[u8]) -> PathBuf {
        self.root.join(OsStr::from_bytes(path))
    }

    pub(super) fn cached_base(&self) -> (u128, Base) {
        read(&self.state.join("base")).unwrap_or_default()
    }

    pub(super) fn cache_base(&self, token: u128, base: &Base) -> io::Result<()> {
        write(&self.state.join("base"), &(token, base))
    }
}

/// For an error on this computer.
pub(super) fn local(error: io::Error) -> Failure {
    Failure::refused(error, "")
}

fn unless_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

fn read_or_default<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    unless_missing(read(path))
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

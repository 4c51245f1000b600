//! The user of a call. As with E2B, files are accessed as root: the user decides only who owns new files, and where
//! relative paths begin.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use fp_guest::{container::Config, sandbox::Failure};

use super::errors::{at, invalid};
use crate::agent::users::User;

/// The default user of E2B's templates, unless the image names one.
const DEFAULT: &str = "user";

/// A user with the folder in which commands start.
pub struct Account {
    /// `USER[:GROUP]`; empty for root.
    pub name: String,
    pub user: User,
    folder: PathBuf,
}

impl Account {
    pub fn find(name: &str) -> Result<Self, Failure> {
        let image = Config::load()?.unwrap_or_default();
        let name = match name {
            "" if !image.user.is_empty() => &image.user,
            "" if User::find(DEFAULT).is_ok() => DEFAULT,
            name => name,
        };
        let user = User::find(name).map_err(|error| Failure::User(error.to_string()))?;
        let folder = if image.working_dir.is_empty() {
            &user.home
        } else {
            &image.working_dir
        }
        .into();
        Ok(Self {
            name: name.to_owned(),
            user,
            folder,
        })
    }

    /// Makes the path of a file absolute. It begins at the user's home, whatever the image's `WORKDIR` is.
    pub fn path(&self, text: &str) -> PathBuf {
        let relative = Path::new(text).strip_prefix("~").unwrap_or(Path::new(text));
        Path::new(&self.user.home)
            .join(relative)
            .components()
            .collect()
    }

    /// Makes a command's working directory absolute.
    pub fn working_directory(&self, text: &str) -> PathBuf {
        if Path::new(text).starts_with("~") {
            self.path(text)
        } else {
            self.folder.join(text).components().collect()
        }
    }

    /// Creates a folder and its missing parents, for this user.
    pub fn make_folders(&self, folder: &Path) -> io::Result<()> {
        if folder.is_dir() {
            return Ok(());
        }
        if folder.exists() {
            return Err(at(folder)(invalid("is not a directory")));
        }
        self.make_parents(folder)?;
        fs::create_dir_all(folder).map_err(at(folder))?;
        self.user.own(&File::open(folder)?)
    }

    /// Creates the missing folders above a path.
    pub fn make_parents(&self, path: &Path) -> io::Result<()> {
        path.parent()
            .map_or(Ok(()), |parent| self.make_folders(parent))
    }
}

//! Prepares a data directory: writes either the whole node or nothing.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{
    CERTS, DataDir, DataLock, IDENTITY, Identity, LocalNode, PREPARING, StoredIdentity, write_json,
};
use crate::{
    TrustError,
    authority::{Credentials, save_certificate},
    files,
};

/// The result of preparing a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Prepared {
    /// The directory now holds a new node.
    New,
    /// The directory already held this node. Nothing was changed.
    Already(Identity),
}

/// A locked directory that is being prepared. On drop, new folders are removed, unless the directory holds a node by
/// then.
#[derive(Debug)]
pub struct Reserved {
    pub(super) dir: DataDir,
    /// The folders that were created, the outermost first.
    made: Vec<PathBuf>,
    _lock: Option<DataLock>,
}

impl Reserved {
    /// Writes a node into the directory, and with `admin` also an administrator's certificate. On failure nothing
    /// remains.
    ///
    /// # Errors
    /// See [`DataDir::check`].
    pub fn prepare(
        mut self,
        node: &LocalNode,
        admin: Option<&Credentials>,
    ) -> Result<Prepared, TrustError> {
        let cluster = node.identity.cluster;
        let name = &node.identity.name;
        let prepared = match self.dir.check(Some(cluster), name)? {
            None => self.dir.write(node, admin).map(|()| Prepared::New)?,
            Some(identity) => Prepared::Already(identity),
        };
        self.made.clear();
        Ok(prepared)
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        for folder in self.made.iter().rev() {
            // Succeeds only for empty folders: files that others created meanwhile stay.
            let _ = fs::remove_dir(folder);
        }
    }
}

impl DataDir {
    /// Locks the directory for a new node. Creates the directory if it is missing.
    ///
    /// # Errors
    /// `Locked` if another process uses the directory. `File` if it cannot be created.
    pub fn reserve(&self) -> Result<Reserved, TrustError> {
        let missing = self.root.ancestors().take_while(|path| {
            // The last ancestor of a relative path is empty: it stands for the current folder.
            !path.as_os_str().is_empty() && !path.exists()
        });
        let mut made: Vec<PathBuf> = missing.map(Path::to_owned).collect();
        made.reverse();
        let mut reserved = Reserved {
            dir: self.clone(),
            made,
            _lock: None,
        };
        files::private_folder(&self.root)?;
        reserved._lock = Some(self.lock()?);
        Ok(reserved)
    }

    /// Writes a node into the directory: see [`Reserved::prepare`].
    pub fn prepare(
        &self,
        node: &LocalNode,
        admin: Option<&Credentials>,
    ) -> Result<Prepared, TrustError> {
        self.reserve()?.prepare(node, admin)
    }

    fn write(&self, node: &LocalNode, admin: Option<&Credentials>) -> Result<(), TrustError> {
        let preparing = self.root.join(PREPARING);
        let certs = self.root.join(CERTS);
        self.clear()?;
        let written = stage(&preparing, node, admin)
            .and_then(|()| files::rename(&preparing.join(CERTS), &certs))
            .and_then(|()| files::rename(&preparing.join(IDENTITY), &self.identity_file()));
        match written {
            // Only an empty folder remains. If this fails, the next preparation removes the folder.
            Ok(()) => fs::remove_dir(&preparing).map_err(TrustError::file("remove", &preparing)),
            Err(error) => {
                self.clear()?;
                Err(error)
            }
        }
    }

    /// Removes the files of an interrupted preparation.
    fn clear(&self) -> Result<(), TrustError> {
        let preparing = self.root.join(PREPARING);
        if preparing.exists() {
            remove_all(&self.root.join(CERTS))?;
            remove_all(&preparing)?;
        }
        Ok(())
    }
}

pub(super) fn remove_all(path: &Path) -> Result<(), TrustError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(TrustError::file("remove", path)),
    }
}

fn stage(folder: &Path, node: &LocalNode, admin: Option<&Credentials>) -> Result<(), TrustError> {
    let certs = folder.join(CERTS);
    files::private_folder(&certs)?;
    node.authority
        .save(&certs.join("ca.pem"), &certs.join("ca.key.pem"))?;
    node.credentials
        .save(&certs.join("node.pem"), &certs.join("node.key.pem"))?;
    if let Some(known) = &node.replacement {
        known.save(&certs)?;
    }
    if let Some(admin) = admin {
        let folder = certs.join("admin");
        files::private_folder(&folder)?;
        save_certificate(node.authority.certificate(), &folder.join("ca.pem"))?;
        admin.save(&folder.join("cert.pem"), &folder.join("key.pem"))?;
    }
    write_json(
        &folder.join(IDENTITY),
        &StoredIdentity::from(&node.identity),
    )
}

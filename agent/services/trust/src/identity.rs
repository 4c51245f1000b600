//! A node's data directory: its layout, and the node's identity.
//!
//! `fpagent init` and `fpagent join` prepare the directory, `fpagent run` loads it. `identity.json` is written last: a
//! directory without this file holds no node.

mod keeping;
mod prepare;
mod succession;

pub use prepare::{Prepared, Reserved};

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    thread::sleep,
    time::{Duration, Instant, SystemTime},
};

use prost_types::Timestamp;
use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use super::{
    ContentError, TrustError,
    authority::{Authority, Credentials, save_certificate},
    files::{self, Readers},
    names,
    replacement::Known,
};

const IDENTITY: &str = "identity.json";
const REMOVED: &str = "removed.json";
/// Marks a node that has joined by itself with an ephemeral token. deploy/package/fpagent.service looks for it.
const EPHEMERAL: &str = "ephemeral";
/// The beginning of the name of a directory with the files of a removed node.
const KEPT: &str = "removed-";
const PREPARING: &str = ".preparing";
const CERTS: &str = "certs";
/// Time to wait for the lock of a directory that another process uses.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two attempts to lock the directory.
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// A member at the time when this node was prepared. The node's first contact with the cluster uses these addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's number.
    pub id: u64,
    pub name: String,
    /// HOST:PORT.
    pub address: String,
}

/// A node's identity. Only the addresses can change, and the incarnation, which `fpagent recover` and `fpagent restore`
/// change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: Ulid,
    /// The cluster's incarnation. This is the cluster's id at first, and a new id after each recovery or restore. Nodes
    /// in different incarnations do not accept each other's Raft messages.
    pub incarnation: Ulid,
    /// The node's number in the cluster.
    pub node: u64,
    /// The node's name.
    pub name: String,
    /// HOST:PORT on which the node listens.
    pub listen: String,
    /// HOST:PORT at which other nodes reach this node.
    pub advertise: String,
    /// The members when the node joined. For the founder, only the node itself.
    pub members: Vec<Member>,
}

impl Identity {
    /// Returns true for the first node, which founds the cluster at its first start.
    pub fn is_founder(&self) -> bool {
        self.node == 1
    }

    /// Changes the node's addresses. `None` keeps an address. Exception: if both addresses were equal, the advertised
    /// address follows the new listen address.
    ///
    /// # Errors
    /// An address is malformed, or other nodes cannot connect to it.
    pub fn relocate(
        &mut self,
        listen: Option<&str>,
        advertise: Option<&str>,
    ) -> Result<(), TrustError> {
        let was_same = self.advertise == self.listen;
        let new_listen = listen.unwrap_or(&self.listen);
        let new_advertise = match (advertise, was_same) {
            (Some(advertise), _) => advertise,
            (None, true) => new_listen,
            (None, false) => &self.advertise,
        };
        if (new_listen, new_advertise) == (&*self.listen, &*self.advertise) {
            return Ok(());
        }
        names::check_address(new_listen)?;
        names::check_advertised(new_advertise)?;

        self.advertise = new_advertise.to_owned();
        self.listen = new_listen.to_owned();
        Ok(())
    }
}

/// The content of `removed.json`, which marks a node that was removed from its cluster.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredRemoval {
    version: u32,
    /// The time at which the node learned that it was removed.
    removed_at: String,
    /// True if the node is known to have held nothing that the cluster lacks.
    #[serde(default)]
    is_dispensable: bool,
}

/// The content of `identity.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredIdentity {
    version: u32,
    cluster_id: String,
    /// Missing if it equals the cluster's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incarnation: Option<String>,
    node_id: u64,
    name: String,
    listen: String,
    advertise: String,
    members: Vec<Member>,
}

/// A prepared node, as loaded from its data directory.
#[derive(Debug)]
pub struct LocalNode {
    pub identity: Identity,
    /// The cluster's authority.
    pub authority: Authority,
    /// The node's own certificate and key.
    pub credentials: Credentials,
    /// The replacement of the authority, if the node knows of one.
    pub replacement: Option<Known>,
}

/// Locks a data directory for this process until dropped.
#[derive(Debug)]
pub struct DataLock {
    _folder: File,
}

/// The layout of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataDir {
    root: PathBuf,
}

impl DataDir {
    /// Returns the layout for a path, which need not exist.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns the path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the folder of the Raft log and the state's snapshots. Each incarnation has its own folder, so that a
    /// change of the incarnation is a single step: [`DataDir::save_identity`].
    pub fn raft(&self, identity: &Identity) -> PathBuf {
        self.of_incarnation("raft", identity)
    }

    /// Returns the path of a file that exists if this incarnation ever had a Raft log.
    pub fn started(&self, identity: &Identity) -> PathBuf {
        self.of_incarnation("started", identity)
    }

    /// True if this incarnation has never had a Raft log. An empty disk may be mounted in its place.
    pub fn is_new(&self, identity: &Identity) -> bool {
        !self.started(identity).exists() && is_unused(&self.raft(identity))
    }

    fn of_incarnation(&self, name: &str, identity: &Identity) -> PathBuf {
        if identity.incarnation == identity.cluster {
            self.root.join(name)
        } else {
            self.root.join(format!("{name}-{}", identity.incarnation))
        }
    }

    /// Returns the folder of image files, which are named by their SHA-256.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the folder of disk layers.
    pub fn layers(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// Returns the folder of snapshot streams.
    pub fn streams(&self) -> PathBuf {
        self.root.join("streams")
    }

    /// Returns the folder that contains one folder for each VM, named by its id.
    pub fn vms(&self) -> PathBuf {
        self.root.join("vms")
    }

    /// Returns the folder of the administrator's certificate from `fpagent init`: `ca.pem`, `cert.pem`, `key.pem`.
    pub fn admin_certs(&self) -> PathBuf {
        self.root.join(CERTS).join("admin")
    }

    fn identity_file(&self) -> PathBuf {
        self.root.join(IDENTITY)
    }

    /// Locks the directory, which must exist. Waits a moment for a process that is just ending: if an agent is killed
    /// while it starts a program, the child process keeps the lock until it executes that program.
    ///
    /// # Errors
    /// `Locked` if another process has the lock.
    pub fn lock(&self) -> Result<DataLock, TrustError> {
        let folder = File::open(&self.root).map_err(TrustError::file("open", &self.root))?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            match flock(&folder, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => return Ok(DataLock { _folder: folder }),
                Err(Errno::WOULDBLOCK) if Instant::now() < deadline => sleep(LOCK_PAUSE),
                Err(Errno::WOULDBLOCK) => {
                    return Err(TrustError::Locked {
                        path: self.root.clone(),
                    });
                }
                Err(error) => {
                    return Err(TrustError::File {
                        action: "lock",
                        path: self.root.clone(),
                        source: error.into(),
                    });
                }
            }
        }
    }

    /// Reads the identity of the directory's node. `None` if the directory holds no node.
    pub fn identity(&self) -> Result<Option<Identity>, TrustError> {
        let path = self.identity_file();
        let content = match files::read(&path) {
            Err(TrustError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            read => read?,
        };

        let stored: StoredIdentity = serde_json::from_slice(&content)
            .map_err(|error| TrustError::damaged(&path, error.to_string()))?;
        stored
            .check()
            .map(Some)
            .map_err(|error| TrustError::damaged(&path, error.to_string()))
    }

    /// Loads the directory's node.
    ///
    /// # Errors
    /// `NoNode` if there is none, `Removed` if the node was removed from its cluster, `Damaged` if a file's content is
    /// invalid.
    pub fn load(&self) -> Result<LocalNode, TrustError> {
        let identity = self.identity()?.ok_or_else(|| TrustError::NoNode {
            path: self.root.clone(),
        })?;
        self.check_removed(&identity)?;
        self.complete_authority()?;
        let certs = self.root.join(CERTS);
        let authority = Authority::load(
            identity.cluster,
            &certs.join("ca.pem"),
            &certs.join("ca.key.pem"),
        )?;
        let credentials = Credentials::load(&certs.join("node.pem"), &certs.join("node.key.pem"))?;
        Ok(LocalNode {
            identity,
            authority,
            credentials,
            replacement: self.replacement()?,
        })
    }

    /// Records that the node was removed from its cluster. It cannot be loaded any more. If it `is_dispensable`, a
    /// successor may delete its files.
    pub fn mark_removed(&self, is_dispensable: bool) -> Result<(), TrustError> {
        let stored = StoredRemoval {
            version: 1,
            removed_at: Timestamp::from(SystemTime::now()).to_string(),
            is_dispensable,
        };
        write_json(&self.root.join(REMOVED), &stored)
    }

    /// True if the directory has the files of a removed node, or the rest of them.
    pub fn is_removed(&self) -> bool {
        self.root.join(REMOVED).exists()
    }

    fn removal(&self) -> Result<Option<StoredRemoval>, TrustError> {
        let path = self.root.join(REMOVED);
        let content = match files::read(&path) {
            Err(TrustError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                return Ok(None);
            }
            read => read?,
        };
        serde_json::from_slice(&content)
            .map_err(|error| TrustError::damaged(&path, error.to_string()))
    }

    fn check_removed(&self, identity: &Identity) -> Result<(), TrustError> {
        let Some(removal) = self.removal()? else {
            return Ok(());
        };
        Err(TrustError::Removed {
            path: self.root.clone(),
            name: identity.name.clone(),
            at: removal.removed_at,
        })
    }

    /// Replaces the node's certificate with another one for the same key.
    pub fn replace_certificate(&self, certificate: &CertificateDer<'_>) -> Result<(), TrustError> {
        save_certificate(certificate, &self.root.join(CERTS).join("node.pem"))
    }

    /// Saves a changed identity: another incarnation or other addresses. The change is atomic, and durable on return.
    pub fn save_identity(&self, identity: &Identity) -> Result<(), TrustError> {
        write_json(&self.identity_file(), &StoredIdentity::from(identity))
    }

    /// Checks whether the directory can hold a node with this name. Changes nothing. Returns the identity if the
    /// directory already holds this node.
    ///
    /// # Errors
    /// `OtherCluster`, `OtherNode`, `Removed` or `NotEmpty` if the directory cannot be used.
    pub fn check(&self, cluster: Option<Ulid>, name: &str) -> Result<Option<Identity>, TrustError> {
        if let Some(identity) = self.identity()? {
            self.check_removed(&identity)?;
            return match cluster {
                Some(cluster) if identity.cluster != cluster => {
                    let cluster = identity.cluster.to_string();
                    Err(TrustError::OtherCluster {
                        path: self.root.clone(),
                        cluster,
                    })
                }
                _ if identity.name != name => Err(TrustError::OtherNode {
                    path: self.root.clone(),
                    name: identity.name,
                }),
                _ => Ok(Some(identity)),
            };
        }
        match self.foreign_entry()? {
            Some(found) => Err(TrustError::NotEmpty {
                path: self.root.clone(),
                found,
            }),
            None => Ok(None),
        }
    }

    /// Returns the name of an entry that belongs neither to an empty file system nor to an interrupted preparation.
    fn foreign_entry(&self) -> Result<Option<String>, TrustError> {
        let entries = match fs::read_dir(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries.map_err(TrustError::file("read", &self.root))?,
        };
        let interrupted = self.root.join(PREPARING).exists();
        for entry in entries {
            let name = entry
                .map_err(TrustError::file("read", &self.root))?
                .file_name()
                .to_string_lossy()
                .into_owned();
            let ours = outlives_node(&name)
                || name == PREPARING
                || name == EPHEMERAL
                || (interrupted && name == CERTS);
            let is_disk_for_log = name == "raft" && is_unused(&self.root.join(&name));
            if !ours && !is_disk_for_log {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }
}

/// True for an entry of the data directory that belongs to no node, or to an earlier one. A successor continues the audit log.
fn outlives_node(name: &str) -> bool {
    name == "lost+found" || name.starts_with(crate::AUDIT_LOG) || name.starts_with(KEPT)
}

/// True if a directory is missing, or as empty as a new file system.
fn is_unused(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => {
            entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
        }
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn write_json(path: &Path, stored: &impl Serialize) -> Result<(), TrustError> {
    let text = serde_json::to_vec_pretty(stored).map_err(|error| TrustError::File {
        action: "write",
        path: path.to_owned(),
        source: error.into(),
    })?;
    files::write(path, &text, Readers::Owner)
}

impl From<&Identity> for StoredIdentity {
    fn from(identity: &Identity) -> Self {
        Self {
            version: 1,
            cluster_id: identity.cluster.to_string(),
            incarnation: (identity.incarnation != identity.cluster)
                .then(|| identity.incarnation.to_string()),
            node_id: identity.node,
            name: identity.name.clone(),
            listen: identity.listen.clone(),
            advertise: identity.advertise.clone(),
            members: identity.members.clone(),
        }
    }
}

impl StoredIdentity {
    fn check(self) -> Result<Identity, ContentError> {
        if self.version != 1 {
            return Err(ContentError::Version(self.version));
        }
        let cluster = Ulid::from_string(&self.cluster_id)
            .map_err(|error| ContentError::NotUlid("clusterId", error))?;
        let incarnation = match &self.incarnation {
            None => cluster,
            Some(text) => Ulid::from_string(text)
                .map_err(|error| ContentError::NotUlid("incarnation", error))?,
        };
        names::check_name(&self.name)?;
        names::check_address(&self.listen)?;
        names::check_address(&self.advertise)?;
        let Self {
            node_id: node,
            name,
            listen,
            advertise,
            members,
            ..
        } = self;
        Ok(Identity {
            cluster,
            incarnation,
            node,
            name,
            listen,
            advertise,
            members,
        })
    }
}

#[cfg(test)]
mod tests;

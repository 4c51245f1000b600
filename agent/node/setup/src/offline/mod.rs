//! Offline changes to a node's data directory, for a cluster that cannot recover by itself. A node can continue alone
//! after a lost quorum, follow such a node, or restore a backup. The client calls this module while the agent is
//! stopped; no other node is asked.
//!
//! Each change starts a new incarnation of the cluster, or enters one. The old log stays where it is, and nodes in
//! another incarnation are ignored (see [`Identity::incarnation`]). The node's files of VMs, snapshots and images do
//! not change.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use client::failure::{Failure, chain};
use common::{
    backup::{Backup, recorded_vms},
    cluster::clock,
};
use domain::{Certificate, ClusterId, Millis, NodeId, Rejection, State, Users};
use qemu::{layout::Layout, record::RecordError};
use raft::node::{BeginError, Position, StartError, StoredMember};
use trust::{
    TrustError,
    audit::{Audit, Entry},
    authority::{self, Authority, Credentials, fingerprint},
    files,
    identity::{DataDir, DataLock, Identity, LocalNode, Member, Prepared},
    replacement::Known,
    tls::{accept::Peer, server::PeerRole},
};
use ulid::Ulid;

/// The reason why a recovery failed. Nothing was changed, unless the variant says so.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The node was prepared, but its agent never ran.
    #[error("{} contains no state of its cluster: its agent never ran", .0.display())]
    NeverRan(PathBuf),
    /// The node has no state yet.
    #[error("node {0} has not received its cluster's state yet")]
    Unfounded(String),
    /// The node's log cannot be used.
    #[error("node {name} has no usable state")]
    Log {
        /// The node's name.
        name: String,
        /// What is wrong with the log.
        #[source]
        source: StartError,
    },
    #[error("node {0} was removed from its cluster")]
    Removed(String),
    /// The node is the only voter: it can already run alone.
    #[error("node {0} is the only voter of its cluster: no quorum is lost")]
    AlreadyAlone(String),
    /// The node is already in the requested incarnation.
    #[error("node {name} is already in the incarnation {incarnation}")]
    AlreadyThere {
        /// The node's name.
        name: String,
        incarnation: Ulid,
    },
    /// The backup belongs to another cluster.
    #[error("the backup is of the cluster {backup}, but the data directory belongs to {directory}")]
    OtherCluster {
        backup: ClusterId,
        directory: ClusterId,
    },
    /// The authority is not the one that signs for the cluster.
    #[error(
        "this authority does not sign for the cluster: use the backup's authority, or its successor if it was replaced"
    )]
    OtherAuthority,
    #[error("the backup's state does not accept the node")]
    Refused(#[source] Rejection),
    #[error("cannot compare the backup with the VMs of this host")]
    Record(#[from] RecordError),
    /// The new log cannot be written.
    #[error("the state cannot be written")]
    Begin(#[from] BeginError),
    /// The recovery succeeded, but could not be recorded in the audit log.
    #[error("the command succeeded, but cannot be recorded in the audit log")]
    Audit(#[source] io::Error),
}

/// A node whose agent is stopped. The agent cannot start while this value exists.
#[derive(Debug)]
pub struct StoppedNode {
    data: DataDir,
    pub identity: Identity,
    _lock: DataLock,
}

impl StoppedNode {
    /// Opens the node of a data directory, and locks the directory.
    ///
    /// # Errors
    /// The directory holds no node, or its agent is running.
    pub fn open(data: DataDir) -> Result<Self, RecoveryError> {
        // Report a missing node rather than a failed lock. The identity may still change until the lock is held.
        identity_in(&data)?;
        let lock = data.lock()?;
        let identity = identity_in(&data)?;
        Ok(Self {
            data,
            identity,
            _lock: lock,
        })
    }

    /// Reads the node's log and state.
    ///
    /// # Errors
    /// The agent never ran, or its log or state is missing, damaged or from another node.
    pub fn inspect(&self) -> Result<StoredMember, RecoveryError> {
        let identity = &self.identity;
        let log = self.data.raft(identity);
        if self.data.is_new(identity) {
            return Err(RecoveryError::NeverRan(self.data.root().to_owned()));
        }
        let incarnation = ClusterId(identity.incarnation.0);
        raft::node::inspect(&log, identity.node, incarnation).map_err(|source| RecoveryError::Log {
            name: identity.name.clone(),
            source,
        })
    }

    /// Checks whether the node can continue alone with its state.
    ///
    /// # Errors
    /// The node has no state, was removed from the cluster, or is already the only voter.
    pub fn may_continue_alone(&self, stored: &StoredMember) -> Result<(), RecoveryError> {
        let me = self.identity.node;
        let name = self.identity.name.clone();
        if stored.app.cluster.is_none() {
            return Err(RecoveryError::Unfounded(name));
        }
        if !stored.app.nodes.contains_key(&me) {
            return Err(RecoveryError::Removed(name));
        }
        if stored.voters.iter().eq([&me]) {
            return Err(RecoveryError::AlreadyAlone(name));
        }
        Ok(())
    }

    /// Makes the node the only voter of a new incarnation, with its whole log. Entries that may not have been committed
    /// are included. Returns the new incarnation.
    pub fn continue_alone(&mut self, stored: &StoredMember) -> Result<Ulid, RecoveryError> {
        self.may_continue_alone(stored)?;
        let mut state = State::clone(&stored.app);
        state.recover(clock::of_host(), Users::Keep);
        state.inherit_bucket(Ulid::generate().random());
        let after = Position {
            term: stored.term.max(stored.last.term),
            index: stored.last.index,
        };
        let incarnation = self.begin(&state, after)?;
        self.note("recover", "ok")?;
        Ok(incarnation)
    }

    /// Moves the node to an incarnation that another node started. The node starts without a state, and receives it
    /// from the others.
    pub fn follow(&mut self, incarnation: Ulid) -> Result<(), RecoveryError> {
        if self.identity.incarnation == incarnation {
            return Err(RecoveryError::AlreadyThere {
                name: self.identity.name.clone(),
                incarnation,
            });
        }
        self.enter(incarnation)?;
        self.note("recover --follow", "ok")
    }

    /// Makes the node the only voter of a new incarnation that starts with the state of a backup. Returns the new
    /// incarnation.
    pub fn restore(&mut self, backup: &Backup, users: Users) -> Result<Ulid, RecoveryError> {
        let state = self.restored_state(backup, users)?;
        let incarnation = self.begin(&state, backup.about.position())?;
        self.note("restore", "ok")?;
        Ok(incarnation)
    }

    /// Lists where [`Self::restore`] with the same arguments disagrees with the backup or this host. Changes nothing.
    pub fn conflicts(&self, backup: &Backup, users: Users) -> Result<Vec<String>, RecoveryError> {
        let restored = self.restored_state(backup, users)?;
        let found = recorded_vms(&Layout::at(self.data.root()), &restored)?;

        let mut conflicts = restored.conflicts_with_host(self.identity.node, &found);
        conflicts.extend(backup.state.conflicts_with_restored(&restored));
        conflicts.extend(self.newer_volumes(&backup.state));

        let log = self.inspect().ok();
        let newer = log.filter(|stored| stored.last.index >= backup.about.index);
        let newer = newer.as_ref().map(|stored| &*stored.app);
        conflicts.extend(backup.state.secret_conflicts(&restored, newer));
        if newer.is_none() {
            conflicts.push(
                "this node has no readable log that is as new as the backup, so nodes that it does not know cannot follow, \
                 and their VMs stay unknown: if another node has a newer log, restore there"
                    .to_owned(),
            );
        }
        Ok(conflicts)
    }

    /// The conflicts with the volumes that this host has, although `backup` places them elsewhere.
    fn newer_volumes(&self, backup: &State) -> Vec<String> {
        let folders = self.data.root().join(common::backup::VOLUMES_FOLDER);
        let elsewhere = backup
            .volumes
            .values()
            .filter(|volume| volume.node().is_some_and(|node| node != self.identity.node));
        elsewhere
            .filter(|volume| folders.join(volume.id.to_string()).exists())
            .map(|volume| format!(
                "volume {} has come to this host after the backup: it is usable once its former node has followed or is removed",
                volume.name
            ))
            .collect()
    }

    fn restored_state(&self, backup: &Backup, users: Users) -> Result<State, RecoveryError> {
        let own = ClusterId(self.identity.cluster.0);
        if backup.cluster() != own {
            return Err(RecoveryError::OtherCluster {
                backup: backup.cluster(),
                directory: own,
            });
        }
        let local = self.data.load()?;
        let known = Known::newest(local.replacement, Known::of(&backup.state));
        check_authority(&local.authority, backup, known.as_ref())?;

        let mut state = backup.state.clone();
        let now = clock::of_host();
        state.restore_backup(now, users);
        state.inherit_bucket(Ulid::generate().random());
        state.put_replacement(now, known.map(|known| known.replacement));
        let me = self.identity.node;
        if !state.nodes.contains_key(&me) {
            let name = &state.free_node_name(&self.identity.name, me);
            state
                .admit(now, Some(me), name, &self.identity.advertise)
                .map_err(RecoveryError::Refused)?;
        }
        // A lost log is a usual reason for a restore. `conflicts` reports it.
        match self.inspect() {
            Ok(stored) if stored.last.index >= backup.about.index => {
                state.compare_with_log(&stored.app)
            }
            Ok(stored) => {
                state.admit_newer_nodes(&stored.app);
                // A shorter log can still know a newer authority, if it began with the restore of an older backup.
                state.merge_vault_keys(&stored.app);
                state.do_without_log();
            }
            Err(_) => state.do_without_log(),
        }
        Ok(state)
    }

    /// Starts an incarnation with this node as the only voter. The log is written first; the incarnation takes effect
    /// when the identity is saved. After a failure in between, the new log is an unused folder.
    fn begin(&mut self, state: &State, after: Position) -> Result<Ulid, RecoveryError> {
        let incarnation = Ulid::generate();
        let next = Identity {
            incarnation,
            ..self.identity.clone()
        };
        let log = self.data.raft(&next);
        let begun = raft::node::begin(&log, next.node, ClusterId(incarnation.0), after, state)
            .map_err(RecoveryError::from)
            .and_then(|()| Ok(files::sync_parent(&log)?))
            .and_then(|()| self.enter(incarnation));
        if begun.is_err() {
            // Report the first error. A leftover folder is harmless.
            let _left_over = fs::remove_dir_all(&log);
        }
        begun.map(|()| incarnation)
    }

    fn enter(&mut self, incarnation: Ulid) -> Result<(), RecoveryError> {
        let next = Identity {
            incarnation,
            ..self.identity.clone()
        };
        self.data.save_identity(&next)?;
        self.identity = next;
        Ok(())
    }

    fn note(&self, what: &str, outcome: &str) -> Result<(), RecoveryError> {
        let audit = Audit::open(self.data.root()).map_err(RecoveryError::Audit)?;
        let about = format!("incarnation {}", self.identity.incarnation);
        audit.note(&Entry {
            call: &format!("fpagent {what}"),
            peer: Some(&Peer {
                role: PeerRole::Local,
                shown: None,
                address: None,
            }),
            about: &about,
            outcome,
        });
        Ok(())
    }
}

fn identity_in(data: &DataDir) -> Result<Identity, TrustError> {
    data.identity()?.ok_or_else(|| TrustError::NoNode {
        path: data.root().to_owned(),
    })
}

impl From<RecoveryError> for Failure {
    fn from(error: RecoveryError) -> Self {
        let hint = match error {
            RecoveryError::Trust(error) => return error.into(),
            RecoveryError::NeverRan(_) | RecoveryError::Unfounded(_) => {
                "choose a node that has been part of the cluster"
            }
            RecoveryError::Log { .. } => "choose another node, or restore a backup",
            RecoveryError::Removed(_) => {
                "a removed node must not come back: choose another node, or restore a backup"
            }
            RecoveryError::AlreadyAlone(_) => "start it with `fpagent run`",
            RecoveryError::AlreadyThere { .. } => "there is nothing to do",
            RecoveryError::OtherCluster { .. } => "choose the cluster's backup, or its directory",
            RecoveryError::OtherAuthority => {
                "use the authority from the time of the backup or, if it was replaced once since then, the \
                 directory certs of a remaining node"
            }
            RecoveryError::Refused(_) => "choose another --name",
            RecoveryError::Record(_) => "repair or remove the record in the directory vms",
            RecoveryError::Begin(_) => "nothing was changed: repair the disk, and try again",
            RecoveryError::Audit(_) => "repair the disk before you start the agent",
        };
        Self::refused(chain(&error), hint)
    }
}

/// The new node for a restored backup.
#[derive(Debug, Clone)]
pub struct NewNode {
    pub name: String,
    /// HOST:PORT on which the node listens.
    pub listen: String,
    /// HOST:PORT at which other nodes reach the node.
    pub advertise: String,
    /// True if the backup's nodes are removed.
    pub replaces_others: bool,
}

impl NewNode {
    /// Adds the node to a restored state, and returns its number.
    pub fn add_to(&self, state: &mut State, now: Millis) -> Result<NodeId, RecoveryError> {
        let number = if self.replaces_others {
            state.replace_nodes(now, &self.name, &self.advertise)
        } else {
            state.admit(now, None, &self.name, &self.advertise)
        };
        number.map_err(RecoveryError::Refused)
    }
}

/// Creates a new node in an empty data directory. The node is the only voter of a new incarnation that starts with the
/// backup's state. Also creates an administrator's certificate. Returns the node's identity.
///
/// # Errors
/// The directory or the name is already used, the authority is the wrong one, or a file cannot be written. If the
/// directory already holds the new node after an error, the restore can be repeated there with
/// [`StoppedNode::restore`].
pub fn restore_new(
    data: &DataDir,
    new: NewNode,
    backup: &Backup,
    authority: Authority,
    known: Option<Known>,
    users: Users,
) -> Result<Identity, RecoveryError> {
    let known = Known::newest(known, Known::of(&backup.state));
    check_authority(&authority, backup, known.as_ref())?;

    let now = clock::of_host();
    let mut state = backup.state.clone();
    state.restore_backup(now, users);
    if !new.replaces_others {
        state.do_without_log();
    }
    let replacement = known.as_ref().map(|known| Arc::clone(&known.replacement));
    state.put_replacement(now, replacement);
    let node = new.add_to(&mut state, now)?;
    let admin = admit_admin(&mut state, now, node, &authority)?;

    let member = Member {
        id: node,
        name: new.name.clone(),
        address: new.advertise.clone(),
    };
    let local = LocalNode {
        identity: Identity {
            cluster: authority.cluster(),
            // A placeholder that no node uses. `begin` below starts the real incarnation.
            incarnation: Ulid::generate(),
            node,
            name: new.name.clone(),
            listen: new.listen,
            advertise: new.advertise,
            members: vec![member],
        },
        credentials: authority.issue_node(node, &new.name)?,
        authority,
        replacement: known,
    };
    if let Prepared::Already(identity) = data.prepare(&local, Some(&admin))? {
        return Err(TrustError::OtherNode {
            path: data.root().to_owned(),
            name: identity.name,
        }
        .into());
    }

    let mut stopped = StoppedNode::open(data.clone())?;
    stopped.begin(&state, backup.about.position())?;
    stopped.note("restore", "ok")?;
    Ok(stopped.identity)
}

/// Creates an administrator's certificate, and records it in the state.
fn admit_admin(
    state: &mut State,
    now: Millis,
    node: NodeId,
    authority: &Authority,
) -> Result<Credentials, RecoveryError> {
    let is_taken = state.certificates.values().any(|certificate| {
        certificate.name == "admin"
            && certificate.revoked_at.is_none()
            && certificate.expires_at > now
    });
    let name = if is_taken {
        format!("admin-{node}")
    } else {
        "admin".to_owned()
    };

    let admin = authority.issue_admin(&name)?;
    let user = authority::user_of(&admin.certificate)?;
    state.certificates.insert(
        user.certificate,
        Certificate {
            name: user.name,
            owner: user.owner,
            role: user.role,
            created_at: now,
            expires_at: user.expires_at,
            revoked_at: None,
            authority: authority.fingerprint(),
            key_hash: None,
            last_unsealed_id: 0,
            session: None,
        },
    );
    Ok(admin)
}

/// Checks that `authority` signs for the cluster: it must be the backup's, or its successor if it was replaced since.
fn check_authority(
    authority: &Authority,
    backup: &Backup,
    known: Option<&Known>,
) -> Result<(), RecoveryError> {
    let of_backup = fingerprint(&backup.about.authority.as_slice().into());
    let signs = match known {
        Some(known) if known.names(&of_backup) => known.replacement.signing().fingerprint,
        _ => of_backup,
    };
    if authority.fingerprint() == signs {
        Ok(())
    } else {
        Err(RecoveryError::OtherAuthority)
    }
}

/// Returns the authority in a backup, if the backup contains its key.
pub fn authority_of(backup: &Backup) -> Result<Option<Authority>, TrustError> {
    let cluster = Ulid(backup.about.cluster);
    let key = backup.authority_key.as_deref();
    key.map(|key| Authority::from_der(cluster, &backup.about.authority, key))
        .transpose()
}

/// Loads the authority from another node's folder of certificates.
pub fn authority_in(backup: &Backup, certs: &Path) -> Result<Authority, TrustError> {
    let cluster = Ulid(backup.about.cluster);
    Authority::load(cluster, &certs.join("ca.pem"), &certs.join("ca.key.pem"))
}

#[cfg(test)]
mod tests;

//! Reads the folder of a stopped member, and creates new folders with a given state. Used for recovery when a majority
//! of the voters, or everything, is lost permanently.
//!
//! The log of a member is never rewritten. A recovered member gets a new folder and a new name for the cluster, so that
//! members from before and after the recovery do not communicate. The caller switches to the new folder in one atomic
//! step.

use std::{collections::BTreeSet, path::Path};

use openraft::{EmptyNode, EntryPayload, Membership};

use super::{
    app::App,
    errors::{BeginError, StartError},
    node::{LOG, SNAPSHOTS, check_gap},
    snapshots::Snapshots,
};
use crate::{
    log::{Contents, Identity, LogBackend, LogError, begin_after, read_after, sled::SledBackend},
    types::{Entry, LogId, SnapshotMeta, StoredMembership, log_id},
};

/// A position in a log. Of two nodes in the same cluster, the one with the greater position has all committed entries
/// of the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

impl From<LogId> for Position {
    fn from(id: LogId) -> Self {
        Self {
            term: id.leader_id.term,
            index: id.index,
        }
    }
}

/// Content of a member's folder.
#[derive(Debug)]
pub struct StoredMember<A> {
    /// The state with all entries of the log applied, including entries that may not be committed.
    pub app: A,
    /// Position of the last entry.
    pub last: Position,
    /// Last index known to be committed.
    pub committed: u64,
    /// Term of the node's last vote.
    pub term: u64,
    /// Voters according to the last membership entry. During a change of voters, contains the old and the new ones.
    pub voters: BTreeSet<u64>,
    /// Members without a vote.
    pub learners: BTreeSet<u64>,
}

/// Reads the folder of a stopped member.
///
/// # Errors
///
/// Fails for the same reasons as a start: the log is missing, damaged or in use.
pub fn inspect<A: App>(dir: &Path, identity: &Identity) -> Result<StoredMember<A>, StartError> {
    let log = SledBackend::open(&dir.join(LOG), false)?;
    let contents = Contents::read(&log, identity)?;
    let (_, newest) = Snapshots::open(&dir.join(SNAPSHOTS))?;
    let (mut app, included, mut members) = match newest {
        None => (A::default(), None, Membership::default()),
        Some((meta, state)) => (
            A::restore(&state).map_err(StartError::Restore)?,
            meta.last_log_id,
            meta.last_membership.membership().clone(),
        ),
    };

    check_gap(contents.purged, included)?;
    let last = read_after(&log, included, |entry| {
        apply(&mut app, &mut members, entry).map_err(StartError::Restore)
    })?;
    let last = last.max(included).max(contents.last);

    Ok(StoredMember {
        app,
        last: last.map(Position::from).unwrap_or_default(),
        committed: contents
            .committed
            .max(included)
            .map_or(0, |committed| committed.index),
        term: contents.vote.map_or(0, |vote| vote.leader_id.term),
        voters: members.voter_ids().collect(),
        learners: members.non_write_voter_ids().collect(),
    })
}

fn apply<A: App>(
    app: &mut A,
    members: &mut Membership<u64, EmptyNode>,
    entry: Entry,
) -> Result<(), super::app::AppError> {
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Membership(changed) => *members = changed,
        EntryPayload::Normal(batch) => {
            for proposal in &batch.0 {
                app.apply(proposal)?;
            }
        }
    }
    Ok(())
}

/// Creates the folder of a new member that starts with `state` and is the only voter. Its log continues after `after`,
/// in a new term. The folder is durable when this returns.
///
/// # Errors
///
/// If the folder cannot be written or already exists.
pub fn begin(
    dir: &Path,
    identity: &Identity,
    after: Position,
    state: &[u8],
) -> Result<(), BeginError> {
    begin_on(dir, identity, after, state, |path| {
        SledBackend::open(path, true)
    })
}

/// Creates the folder with a custom storage engine, which `engine` creates in the given folder. See [`begin`].
pub fn begin_on<B: LogBackend>(
    dir: &Path,
    identity: &Identity,
    after: Position,
    state: &[u8],
    engine: impl FnOnce(&Path) -> Result<B, LogError>,
) -> Result<(), BeginError> {
    let me = identity.node_id;
    let last = log_id(after.term + 1, me, after.index + 1);
    let only_me = Membership::new_with_defaults(vec![BTreeSet::from([me])], []);
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), only_me),
    };

    let log = engine(&dir.join(LOG))?;
    let (snapshots, _) = Snapshots::open(&dir.join(SNAPSHOTS))?;
    snapshots.save(&meta, state)?;
    Ok(begin_after(&log, identity, last)?)
}

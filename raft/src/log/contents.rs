//! What a log contains: reads and checks a complete log, and creates a log that continues after a snapshot.

use std::panic::{AssertUnwindSafe, catch_unwind};

use domain::codec;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Key, LogBackend, LogError, Mark, described, frame};
use crate::{
    records,
    types::{Entry, LogId, Vote},
};

/// Number of bytes read at once while the log is checked.
const CHECK_STEP: usize = 16 << 20;

/// Names the cluster and the node to which a log belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster_id: String,
    pub node_id: u64,
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} of cluster {}", self.node_id, self.cluster_id)
    }
}

/// The content of a log.
#[derive(Debug)]
pub struct Contents {
    /// The last vote.
    pub vote: Option<Vote>,
    /// The last entry known to be committed.
    pub committed: Option<LogId>,
    /// The last purged entry. The state up to this entry must come from a snapshot.
    pub purged: Option<LogId>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogId>,
    /// True if nothing was ever written to the log.
    pub(super) is_new: bool,
}

impl Contents {
    /// Reads and checks a complete log without changing it.
    pub fn read(backend: &impl LogBackend, identity: &Identity) -> Result<Self, LogError> {
        // A damaged database can make the storage engine panic instead of returning an error.
        catch_unwind(AssertUnwindSafe(|| Self::read_checked(backend, identity))).unwrap_or_else(
            |panic| {
                let message = described(&*panic);
                Err(LogError::Damaged(format!("it cannot be read ({message})")))
            },
        )
    }

    fn read_checked(backend: &impl LogBackend, identity: &Identity) -> Result<Self, LogError> {
        let vote: Option<records::Vote> = get(backend, Key::Vote)?;
        let committed: Option<records::LogId> = get(backend, Key::Committed)?;
        let purged: Option<records::LogId> = get(backend, Key::Purged)?;
        let mut found = Self {
            vote: vote.map(Into::into),
            committed: committed.map(Into::into),
            purged: purged.map(Into::into),
            last: purged.map(Into::into),
            is_new: false,
        };

        let mark = Mark::read(backend)?;
        let mut at_mark = None;
        let last = read_after(backend, found.purged, |entry| {
            if mark.last.map(|id| id.index) == Some(entry.log_id.index) {
                at_mark = Some(entry.log_id);
            }
            Ok::<_, LogError>(())
        })?;
        found.last = last.or(found.last);

        let owner: Option<Identity> = get(backend, Key::Identity)?;
        found.is_new = owner.is_none();
        found.check_owner(owner, identity)?;
        found.check_consistent()?;
        mark.check(&found.mark(), found.purged, at_mark)?;
        Ok(found)
    }

    /// Checks that the log belongs to `identity`. Only an empty log may lack an `owner`.
    fn check_owner(&self, owner: Option<Identity>, identity: &Identity) -> Result<(), LogError> {
        match owner {
            Some(owner) if owner != *identity => Err(LogError::Foreign {
                found: owner.to_string(),
                expected: identity.to_string(),
            }),
            None if self.vote.is_some() || self.last.is_some() => Err(LogError::Damaged(
                "it contains no node and cluster id".into(),
            )),
            _ => Ok(()),
        }
    }

    /// Checks the vote and the committed index against the entries.
    fn check_consistent(&self) -> Result<(), LogError> {
        // Only the entry that creates a cluster is written before the first vote.
        if self.vote.is_none() && self.last.is_some_and(|id| id.index > 0) {
            return Err(LogError::Damaged("its vote is missing".into()));
        }

        // The committed index is written after its entries are on disk, so it cannot exceed the last entry.
        if self.committed.map(|id| id.index) > self.last.map(|id| id.index) {
            return Err(LogError::Damaged(format!(
                "entries up to {} were committed, those after {} are missing",
                self.committed.map_or(0, |id| id.index),
                self.last
                    .map_or_else(|| "the start".into(), |id| id.index.to_string()),
            )));
        }
        Ok(())
    }

    /// Returns the point that the log has reached.
    pub(super) fn mark(&self) -> Mark {
        Mark {
            last: self.last,
            vote: self.vote,
        }
    }
}

/// Passes each entry after `before`, or every entry, to `each`, in order. Returns the position of the last entry, if
/// there is any.
pub fn read_after<E: From<LogError>>(
    backend: &impl LogBackend,
    before: Option<LogId>,
    mut each: impl FnMut(Entry) -> Result<(), E>,
) -> Result<Option<LogId>, E> {
    let mut next = before.map_or(0, |id| id.index + 1);
    let mut last = None;
    loop {
        let found = backend.read(next..u64::MAX, CHECK_STEP)?;
        if found.is_empty() {
            return Ok(last);
        }
        for (index, record) in found {
            if index != next {
                let missing = format!("records {next} to {} are missing", index - 1);
                return Err(LogError::Damaged(missing).into());
            }
            let entry = entry(index, &record)?;
            last = Some(entry.log_id);
            each(entry)?;
            next += 1;
        }
    }
}

/// Creates a log in an empty storage engine. The log continues after a snapshot that ends at `last`, and contains a
/// vote of this node for itself.
pub fn begin_after(
    backend: &impl LogBackend,
    identity: &Identity,
    last: LogId,
) -> Result<(), LogError> {
    let vote = Vote::new(last.leader_id.term, identity.node_id);
    backend.put(Key::Identity, &framed(identity))?;
    backend.put(Key::Vote, &framed(&records::Vote::from(vote)))?;
    backend.put(Key::Purged, &framed(&records::LogId::from(last)))?;
    backend.sync()?;
    let mark = Mark {
        last: Some(last),
        vote: Some(vote),
    };
    mark.write(backend)
}

/// Reads and checks a single value.
fn get<T: DeserializeOwned>(backend: &impl LogBackend, key: Key) -> Result<Option<T>, LogError> {
    let Some(record) = backend.get(key)? else {
        return Ok(None);
    };
    let body = frame::unframe(0, &record)?;
    codec::decode(body, codec::NETWORK_LIMIT)
        .map(Some)
        .map_err(|e| LogError::Damaged(format!("{key:?}: {e}")))
}

/// Encodes a value as a record.
pub(super) fn framed<T: Serialize>(value: &T) -> Vec<u8> {
    frame::frame(0, &codec::encode(value))
}

/// Decodes and checks the record of the entry at `index`.
pub(super) fn entry(index: u64, record: &[u8]) -> Result<Entry, LogError> {
    let body = frame::unframe(index, record)?;
    let entry: records::Entry = codec::decode(body, codec::NETWORK_LIMIT)
        .map_err(|e| LogError::Damaged(format!("record {index}: {e}")))?;
    let entry = Entry::from(entry);
    if entry.log_id.index == index {
        Ok(entry)
    } else {
        Err(LogError::Damaged(format!(
            "record {index} holds entry {}",
            entry.log_id.index
        )))
    }
}

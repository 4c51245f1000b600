//! Storage and wire formats of openraft's types. These are separate types, so that a new release of openraft changes
//! neither. Used by the log, the snapshot files and the transport.
//!
//! bincode does not support missing fields, so any change here requires a new version in [`domain::codec`].

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::{EmptyNode, EntryPayload, Membership};
use serde::{Deserialize, Serialize};

use crate::types::{self, Batch};

/// A position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    term: u64,
    node: u64,
    index: u64,
}

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<LogId> for types::LogId {
    fn from(id: LogId) -> Self {
        types::log_id(id.term, id.node, id.index)
    }
}

/// The vote of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    term: u64,
    node: u64,
    committed: bool,
}

impl Vote {
    /// Returns the id of the node that received the vote.
    pub fn node(&self) -> u64 {
        self.node
    }
}

impl From<types::Vote> for Vote {
    fn from(vote: types::Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<Vote> for types::Vote {
    fn from(vote: Vote) -> Self {
        if vote.committed {
            types::Vote::new_committed(vote.term, vote.node)
        } else {
            types::Vote::new(vote.term, vote.node)
        }
    }
}

/// The log's mark: the point that the log has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The last entry.
    pub last: Option<LogId>,
    /// The last vote.
    pub vote: Option<Vote>,
}

/// The members of the Raft cluster: one set of voters, or two during a change, and all nodes including learners.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeSet<u64>,
}

impl From<Membership<u64, EmptyNode>> for Members {
    fn from(membership: Membership<u64, EmptyNode>) -> Self {
        Self {
            voters: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, _)| *id).collect(),
        }
    }
}

impl From<Members> for Membership<u64, EmptyNode> {
    fn from(members: Members) -> Self {
        Membership::new_with_defaults(members.voters, members.nodes)
    }
}

/// Content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Payload {
    Blank,
    Proposals(Vec<Bytes>),
    Members(Members),
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    id: LogId,
    payload: Payload,
}

impl From<types::Entry> for Entry {
    fn from(entry: types::Entry) -> Self {
        let payload = match entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(Batch(proposals)) => Payload::Proposals(proposals),
            EntryPayload::Membership(membership) => Payload::Members(membership.into()),
        };
        Self {
            id: entry.log_id.into(),
            payload,
        }
    }
}

impl From<Entry> for types::Entry {
    fn from(entry: Entry) -> Self {
        let payload = match entry.payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Proposals(proposals) => EntryPayload::Normal(Batch(proposals)),
            Payload::Members(members) => EntryPayload::Membership(members.into()),
        };
        Self {
            log_id: entry.id.into(),
            payload,
        }
    }
}

/// Metadata of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    last: Option<LogId>,
    members_since: Option<LogId>,
    members: Members,
    /// Names the snapshot by its last entry. Released agents expect the field.
    id: String,
}

impl From<types::SnapshotMeta> for SnapshotMeta {
    fn from(meta: types::SnapshotMeta) -> Self {
        let last = meta.last_log_id.map(LogId::from);
        let id = match last {
            Some(LogId { term, node, index }) => format!("T{term}-N{node}-{index}"),
            None => "empty".into(),
        };
        Self {
            last,
            members_since: meta.last_membership.log_id().map(Into::into),
            members: meta.last_membership.membership().clone().into(),
            id,
        }
    }
}

impl From<SnapshotMeta> for types::SnapshotMeta {
    fn from(meta: SnapshotMeta) -> Self {
        Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: types::StoredMembership::new(
                meta.members_since.map(Into::into),
                meta.members.into(),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log;
    use domain::codec;

    /// These bytes are already in use on disks and networks. Any change to them requires a new version in [`codec`].
    #[test]
    fn the_stored_forms_are_what_they_were() {
        let id = types::log_id(3, 2, 300);
        let members = Membership::new_with_defaults(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 3])],
            BTreeSet::from([4]),
        );
        let entry = |payload| {
            Entry::from(types::Entry {
                log_id: id,
                payload,
            })
        };
        let batch = Batch(vec![Bytes::from_static(b"ab"), Bytes::new()]);
        let meta = SnapshotMeta::from(types::SnapshotMeta {
            last_log_id: Some(id),
            last_membership: types::StoredMembership::new(None, members.clone()),
        });
        assert_eq!(meta.id, "T3-N2-300");
        let meta = SnapshotMeta {
            id: "s".into(),
            ..meta
        };
        let cases = [
            (
                codec::encode(&Vote::from(types::Vote::new_committed(9, 1))),
                "01090101",
            ),
            (codec::encode(&entry(EntryPayload::Blank)), "010302fb2c0100"),
            (
                codec::encode(&Mark::from(log::Mark {
                    last: Some(id),
                    vote: Some(types::Vote::new_committed(9, 1)),
                })),
                "01010302fb2c0101090101",
            ),
            (
                codec::encode(&entry(EntryPayload::Normal(batch))),
                "010302fb2c01010202616200",
            ),
            (
                codec::encode(&entry(EntryPayload::Membership(members))),
                "010302fb2c0102020201020201030401020304",
            ),
            (
                codec::encode(&meta),
                "01010302fb2c01000202010202010304010203040173",
            ),
        ];
        for (record, expected) in cases {
            let hex: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex, expected);
        }
    }

    #[test]
    fn what_is_stored_comes_back() {
        let id = types::log_id(3, 2, 300);
        let members =
            Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], BTreeSet::from([4]));
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Batch(vec![Bytes::from_static(b"ab")])),
            EntryPayload::Membership(members.clone()),
        ] {
            let entry = types::Entry {
                log_id: id,
                payload,
            };
            let stored = codec::encode(&Entry::from(entry.clone()));
            let back: Entry = codec::decode(&stored, codec::NETWORK_LIMIT).unwrap();
            assert_eq!(types::Entry::from(back), entry);
        }
        for vote in [types::Vote::new(4, 1), types::Vote::new_committed(4, 1)] {
            assert_eq!(types::Vote::from(Vote::from(vote)), vote);
        }
        let meta = types::SnapshotMeta {
            last_log_id: Some(id),
            last_membership: types::StoredMembership::new(Some(id), members),
        };
        let stored = SnapshotMeta::from(meta.clone());
        assert_eq!(types::SnapshotMeta::from(stored), meta);
    }
}

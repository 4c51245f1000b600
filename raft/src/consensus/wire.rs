//! Messages between members, encoded by [`domain::codec`]. Used by both ends of the transport.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use crate::{
    records::{Entry, LogId, SnapshotMeta, Vote},
    types::{self, TypeConfig},
};

/// Largest message in bytes.
pub const MESSAGE_LIMIT: usize = 32 << 20;

/// Largest part of a snapshot in one message, in bytes.
pub const CHUNK: usize = 1 << 20;

/// Entries from a leader. Without entries, this is a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub struct Append {
    vote: Vote,
    prev: Option<LogId>,
    entries: Vec<Entry>,
    commit: Option<LogId>,
}

impl Append {
    /// Returns the id of the leader.
    pub fn leader(&self) -> u64 {
        self.vote.node()
    }
}

impl From<AppendEntriesRequest<TypeConfig>> for Append {
    fn from(request: AppendEntriesRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            prev: request.prev_log_id.map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
            commit: request.leader_commit.map(Into::into),
        }
    }
}

impl From<Append> for AppendEntriesRequest<TypeConfig> {
    fn from(append: Append) -> Self {
        Self {
            vote: append.vote.into(),
            prev_log_id: append.prev.map(Into::into),
            entries: append.entries.into_iter().map(Into::into).collect(),
            leader_commit: append.commit.map(Into::into),
        }
    }
}

/// Response to [`Append`].
#[derive(Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// All entries were accepted.
    Success,
    /// Only entries up to this position were accepted.
    Partial(Option<LogId>),
    /// The entry before the first one is missing or different.
    Conflict,
    /// The receiver has voted for a newer leader.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            // openraft accepts all entries of a message, or none.
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote.into()),
        }
    }
}

impl AppendReply {
    /// Interprets the reply to a message whose entries follow `prev` and end at `last`. Both are equal for a message
    /// without entries. Returns `None` if the reply is impossible for such a message.
    pub fn into_result(
        self,
        prev: Option<types::LogId>,
        last: Option<types::LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        match self {
            Self::Success => Some(Ok(last)),
            Self::Partial(accepted) => {
                let accepted = accepted.map(Into::into);
                (prev..=last).contains(&accepted).then_some(Ok(accepted))
            }
            Self::Conflict => prev.map(|log_id| Err(AppendError::Conflict { log_id, hint: None })),
            Self::HigherVote(vote) => Some(Err(AppendError::HigherVote(vote.into()))),
        }
    }
}

/// A candidate's request for a vote.
#[derive(Debug, Serialize, Deserialize)]
pub struct AskVote {
    vote: Vote,
    last: Option<LogId>,
}

impl AskVote {
    /// Returns the id of the candidate.
    pub fn candidate(&self) -> u64 {
        self.vote.node()
    }
}

impl From<VoteRequest<TypeConfig>> for AskVote {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
        }
    }
}

impl From<AskVote> for VoteRequest<TypeConfig> {
    fn from(ask: AskVote) -> Self {
        Self::new(ask.vote.into(), ask.last.map(Into::into))
    }
}

/// Response to [`AskVote`].
#[derive(Debug, Serialize, Deserialize)]
pub struct VoteReply {
    vote: Vote,
    granted: bool,
    last: Option<LogId>,
}

impl From<VoteResponse<TypeConfig>> for VoteReply {
    fn from(response: VoteResponse<TypeConfig>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteReply> for VoteResponse<TypeConfig> {
    fn from(reply: VoteReply) -> Self {
        Self {
            vote: reply.vote.into(),
            vote_granted: reply.granted,
            last_log_id: reply.last.map(Into::into),
        }
    }
}

/// Header that precedes the bytes of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// Vote of the leader.
    pub vote: Vote,
    /// Metadata of the snapshot.
    pub meta: SnapshotMeta,
    /// Number of bytes that follow.
    pub length: u64,
    /// CRC-32 of these bytes.
    pub crc: u32,
}

/// Response to a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotReply {
    /// Vote of the receiver. If it is higher than the leader's vote, the snapshot was refused.
    pub vote: Vote,
}

/// Response to a forwarded proposal.
#[derive(Debug, Serialize, Deserialize)]
pub enum ProposeReply {
    /// The proposal was applied.
    Applied {
        /// Log index of the proposal.
        index: u64,
        /// Outcome of the proposal.
        outcome: Bytes,
    },
    /// The node is not the leader, or lost the leadership before the proposal was applied.
    NotLeader {
        /// Always true. Released agents expect the field.
        maybe_applied: bool,
    },
    /// The node is the leader but has not heard from a majority for too long.
    NoQuorum {
        /// Always true. Released agents expect the field.
        maybe_applied: bool,
    },
    /// The node is the leader but cannot decode the proposal.
    Unreadable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_must_fit_its_message() {
        let id = |index| Some(types::log_id(1, 1, index));
        let partial = |index| AppendReply::Partial(id(index).map(Into::into));
        assert_eq!(
            AppendReply::Success.into_result(id(3), id(5)),
            Some(Ok(id(5)))
        );
        assert_eq!(partial(4).into_result(id(3), id(5)), Some(Ok(id(4))));
        assert_eq!(partial(2).into_result(id(3), id(5)), None);
        assert_eq!(partial(6).into_result(id(3), id(5)), None);
        assert_eq!(AppendReply::Conflict.into_result(None, id(5)), None);
    }
}

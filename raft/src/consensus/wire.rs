//! Messages between members, encoded by [`domain::codec`]. Used by both ends of the transport.

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use serde::{Deserialize, Serialize};

use crate::{
    records::{Entry, LogId, SnapshotMeta, Vote},
    types::TypeConfig,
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

impl From<AppendEntriesResponse<u64>> for AppendReply {
    fn from(response: AppendEntriesResponse<u64>) -> Self {
        match response {
            AppendEntriesResponse::Success => Self::Success,
            AppendEntriesResponse::PartialSuccess(id) => Self::Partial(id.map(Into::into)),
            AppendEntriesResponse::Conflict => Self::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Self::HigherVote(vote.into()),
        }
    }
}

impl From<AppendReply> for AppendEntriesResponse<u64> {
    fn from(reply: AppendReply) -> Self {
        match reply {
            AppendReply::Success => Self::Success,
            AppendReply::Partial(id) => Self::PartialSuccess(id.map(Into::into)),
            AppendReply::Conflict => Self::Conflict,
            AppendReply::HigherVote(vote) => Self::HigherVote(vote.into()),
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

impl From<VoteRequest<u64>> for AskVote {
    fn from(request: VoteRequest<u64>) -> Self {
        Self {
            vote: request.vote.into(),
            last: request.last_log_id.map(Into::into),
        }
    }
}

impl From<AskVote> for VoteRequest<u64> {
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

impl From<VoteResponse<u64>> for VoteReply {
    fn from(response: VoteResponse<u64>) -> Self {
        Self {
            vote: response.vote.into(),
            granted: response.vote_granted,
            last: response.last_log_id.map(Into::into),
        }
    }
}

impl From<VoteReply> for VoteResponse<u64> {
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

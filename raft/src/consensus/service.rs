//! The gRPC service that other members call.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use domain::codec;
use openraft::raft::SnapshotResponse;
use proto::peer::{
    HearLeaderRequest, HearLeaderResponse, RaftMessage, ReadIndexRequest, ReadIndexResponse,
    SnapshotChunk, raft_service_server::RaftService,
};
use serde::de::DeserializeOwned;
use tonic::{Request, Status, Streaming, metadata::MetadataValue};

use super::{
    core::{Attempt, Core, NO_QUORUM, Unreadable},
    wire::{self, ProposeReply},
};
use crate::types::{Snapshot, SnapshotBytes, Vote};

/// Id of the calling member. The server derives it from the caller's certificate and stores it in the request's
/// extensions. A member may speak only for itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller(pub u64);

/// Returns an error if a member sends a message in the name of another.
fn speaks_for(caller: Option<Caller>, node: u64) -> Result<(), Status> {
    match caller {
        Some(Caller(caller)) if caller != node => Err(Status::permission_denied(format!(
            "node {caller} may not speak for node {node}"
        ))),
        _ => Ok(()),
    }
}

/// The service of one member.
#[derive(Clone)]
pub struct Service(pub(super) Arc<Core>);

impl Service {
    fn check(&self, cluster_id: &str, target: u64) -> Result<(), Status> {
        if cluster_id != self.0.peers.cluster_id() {
            return Err(Status::failed_precondition(
                "this node belongs to another cluster, or to the same one before or after a recovery",
            ));
        }
        if target != self.0.id {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not {target}",
                self.0.id
            )));
        }
        Ok(())
    }

    fn open<T: DeserializeOwned>(&self, request: Request<RaftMessage>) -> Result<T, Status> {
        let message = request.into_inner();
        self.check(&message.cluster_id, message.target)?;
        codec::decode(&message.payload, codec::NETWORK_LIMIT)
            .map_err(|e| Status::invalid_argument(e.to_string()))
    }

    fn reply(payload: Vec<u8>) -> RaftMessage {
        RaftMessage {
            cluster_id: String::new(),
            target: 0,
            payload: payload.into(),
        }
    }

    fn ended(error: impl std::fmt::Display) -> Status {
        Status::unavailable(error.to_string())
    }

    async fn vote_now(&self) -> Result<Vote, Status> {
        self.0
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await
            .map_err(Self::ended)
    }
}

impl RaftService for Service {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Result<RaftMessage, Status> {
        let caller = request.extensions().get().copied();
        let append: wire::Append = self.open(request)?;
        speaks_for(caller, append.leader())?;
        let response = self
            .0
            .raft
            .append_entries(append.into())
            .await
            .map_err(Self::ended)?;
        // openraft has waited until the message's entries are on disk, but a heartbeat has none. A member whose disk
        // has stalled must be silent, because it cannot help to commit anything.
        if self.0.durable.stands_still() {
            self.0.durable.all().await.map_err(Self::ended)?;
        }
        Ok(Self::reply(codec::encode(&wire::AppendReply::from(
            response,
        ))))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<RaftMessage, Status> {
        let caller = request.extensions().get().copied();
        let ask: wire::AskVote = self.open(request)?;
        speaks_for(caller, ask.candidate())?;
        let response = self.0.raft.vote(ask.into()).await.map_err(Self::ended)?;
        Ok(Self::reply(codec::encode(&wire::VoteReply::from(response))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<RaftMessage, Status> {
        let caller = request.extensions().get().copied();
        let mut chunks = request.into_inner();
        let first = chunks
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the snapshot has no header"))?;
        self.check(&first.cluster_id, first.target)?;
        let header: wire::SnapshotHeader = codec::decode(&first.header, codec::NETWORK_LIMIT)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        speaks_for(caller, header.vote.node())?;

        let vote = Vote::from(header.vote);
        let own_vote = self.vote_now().await?;
        let response = if vote < own_vote {
            SnapshotResponse::new(own_vote)
        } else {
            let state = receive(&mut chunks, first.data, &header).await?;
            let snapshot = Snapshot {
                meta: header.meta.into(),
                snapshot: SnapshotBytes(state),
            };
            let installed = self.0.raft.install_full_snapshot(vote, snapshot).await;
            installed.map_err(Self::ended)?
        };

        Ok(Self::reply(codec::encode(&wire::SnapshotReply {
            vote: response.vote.into(),
        })))
    }

    async fn propose(&self, request: Request<RaftMessage>) -> Result<RaftMessage, Status> {
        if let Some(Caller(node)) = request.extensions().get() {
            self.0.peers.note_proposal(*node);
        }

        let proposal: Bytes = self.open(request)?;
        let reply = match self.0.propose_here(proposal).await {
            Attempt::Done(Err(Unreadable)) => ProposeReply::Unreadable,
            Attempt::Done(Ok(applied)) => ProposeReply::Applied {
                index: applied.index,
                outcome: applied.outcome,
            },
            Attempt::Again | Attempt::Stopped => ProposeReply::NotLeader {
                maybe_applied: true,
            },
            Attempt::NoQuorum => ProposeReply::NoQuorum {
                maybe_applied: true,
            },
        };
        Ok(Self::reply(codec::encode(&reply)))
    }

    async fn hear_leader(
        &self,
        request: Request<HearLeaderRequest>,
    ) -> Result<HearLeaderResponse, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id, request.target)?;
        let heard = self.0.health.hears_leader();
        Ok(HearLeaderResponse { heard })
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<ReadIndexResponse, Status> {
        let request = request.into_inner();
        self.check(&request.cluster_id, request.target)?;
        match self.0.read_index_here().await {
            Attempt::Done(index) => Ok(ReadIndexResponse { index }),
            Attempt::Again => Err(Status::aborted("the index is not available now: try again")),
            Attempt::NoQuorum => Err(no_quorum()),
            Attempt::Stopped => Err(Status::unavailable("the node is stopping")),
        }
    }
}

/// Creates the status that [`says_no_quorum`] recognizes.
fn no_quorum() -> Status {
    let mut status = Status::unavailable("no majority of the voters answers");
    status
        .metadata_mut()
        .insert(NO_QUORUM, MetadataValue::from_static("1"));
    status
}

/// Receives the bytes of a snapshot and checks their length and checksum.
async fn receive(
    chunks: &mut Streaming<SnapshotChunk>,
    first: Bytes,
    header: &wire::SnapshotHeader,
) -> Result<Bytes, Status> {
    let length = usize::try_from(header.length).map_err(|_| damaged_snapshot())?;
    let mut state = BytesMut::from(&first[..]);
    while let Some(chunk) = chunks.message().await? {
        if chunk.data.len() > length.saturating_sub(state.len()) {
            return Err(damaged_snapshot());
        }
        state.extend_from_slice(&chunk.data);
    }

    if state.len() != length || crc32fast::hash(&state) != header.crc {
        return Err(damaged_snapshot());
    }
    Ok(state.freeze())
}

fn damaged_snapshot() -> Status {
    Status::data_loss("the length or checksum of the snapshot differs from its header")
}

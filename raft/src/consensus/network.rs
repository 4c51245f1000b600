//! Implements openraft's network: sends its requests to other members over gRPC.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use domain::codec;
use futures::stream;
use openraft::{
    EmptyNode, OptionalSend, RaftNetwork, RaftNetworkFactory, Snapshot,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption, RPCTypes},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use proto::peer::SnapshotChunk;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    notices::{self, Notices, Position},
    pace::Pace,
    peers::{CallError, Peers},
    wire,
};
use crate::{
    log::{Durable, LogError},
    types::{TypeConfig, Vote},
};

/// Pause between attempts to reach an unreachable node. Shorter than an election timeout: a node that comes back must
/// hear from its leader before it becomes a candidate.
const BACKOFF: Duration = Duration::from_millis(200);

/// Longest time for which a message waits until its committed index is on this node's disk. Shorter than a heartbeat,
/// so that other members do not treat a node with a slow disk as lost.
const SOON: Duration = Duration::from_millis(30);

/// Time limit for a node that takes no further chunk of a snapshot, and does not answer.
const SNAPSHOT_STALL: Duration = Duration::from_secs(60);
/// Every call needs a limit. No snapshot that makes progress reaches this one.
const SNAPSHOT_CALL_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Creates a [`Network`] for each member.
pub(super) struct Factory {
    me: u64,
    peers: Arc<Peers>,
    durable: Durable,
}

impl Factory {
    pub(super) fn new(me: u64, peers: Arc<Peers>, durable: Durable) -> Self {
        Self { me, peers, durable }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Network {
        Network {
            link: Link {
                me: self.me,
                target,
                peers: Arc::clone(&self.peers),
                durable: self.durable.clone(),
            },
            pace: Pace::default(),
            notices: Notices::default(),
            deferred: None,
        }
    }
}

/// Sends requests to one other member, and decides when.
pub(super) struct Network {
    link: Link,
    pace: Pace,
    notices: Notices,
    /// Sends a [notice](notices) unless another message comes first.
    deferred: Option<DropGuard>,
}

#[derive(Clone)]
struct Link {
    me: u64,
    target: u64,
    peers: Arc<Peers>,
    durable: Durable,
}

type Failure = RPCError<u64, EmptyNode, RaftError<u64>>;

impl Network {
    fn defer(&mut self, notice: AppendEntriesRequest<TypeConfig>, limit: Duration) {
        let replaced = CancellationToken::new();
        self.deferred = Some(replaced.clone().drop_guard());

        let link = self.link.clone();
        self.link.peers.spawn(async move {
            if timeout(notices::DELAY, replaced.cancelled()).await.is_err() {
                // The next heartbeat repeats the index, and reports any problem.
                let _may_fail = timeout(limit, link.append(notice, limit)).await;
            }
        });
    }

    /// Delays the next message if the member is a learner that gets many.
    async fn keep_pace(&mut self) {
        let learners = {
            let learners = self.link.peers.learners.lock();
            learners
                .contains(&self.link.target)
                .then_some(learners.len())
        };
        if let Some(learners) = learners {
            let pause = self.pace.pause_after_message(Instant::now(), learners);
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }
}

impl Link {
    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn append(
        &self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        limit: Duration,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        if self.peers.stands_aside(rpc.vote.leader_id().get_term()) {
            return Err(Unreachable::new(&CallError::Aside).into());
        }
        self.hide_unsynced_commit(&mut rpc)
            .await
            .map_err(|e| Unreachable::new(&e))?;

        let payload = codec::encode(&wire::Append::from(rpc));
        let reply: Result<wire::AppendReply, _> = self
            .peers
            .exchange(
                self.target,
                limit,
                payload,
                |mut client, message| async move { client.append_entries(message).await },
            )
            .await;
        reply
            .map(Into::into)
            .map_err(|e| self.failed(RPCTypes::AppendEntries, &e))
    }

    /// Removes the committed index from a message if it is not on this node's disk yet, because openraft counts an
    /// entry as stored here as soon as it is appended. If the leader's disk has stalled, sends no message at all, so
    /// that another leader is elected.
    async fn hide_unsynced_commit(
        &self,
        rpc: &mut AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), LogError> {
        if self.durable.stands_still() {
            self.durable.all().await?;
        }
        if let Some(committed) = rpc.leader_commit {
            match timeout(SOON, self.durable.until(committed.index)).await {
                Ok(reached) => reached?,
                // A later message will contain the index.
                Err(_) => rpc.leader_commit = None,
            }
        }
        Ok(())
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<u64> {
        Timeout {
            action,
            id: self.me,
            target: self.target,
            timeout,
        }
    }

    fn failed(&self, action: RPCTypes, error: &CallError) -> Failure {
        match error {
            CallError::Timeout { limit, .. } => self.timeout(action, *limit).into(),
            error => Unreachable::new(error).into(),
        }
    }
}

impl RaftNetwork<TypeConfig> for Network {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        // This repeats the member's last answer. It never confirms a read: openraft creates a new `Network` for that.
        let now = Instant::now();
        if self.notices.can_defer(&rpc, now) && !self.link.peers.awaits_commits(self.link.target) {
            self.defer(rpc, option.hard_ttl());
            return Ok(AppendEntriesResponse::Success);
        }

        self.deferred = None;
        self.notices.note_sent(&rpc, now);
        let position = Position::of(&rpc);
        let reply = self.link.append(rpc, option.hard_ttl()).await;
        if let Ok(AppendEntriesResponse::Success) = reply {
            self.notices.note_accepted(position, Instant::now());
        }

        self.keep_pace().await;
        reply
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure> {
        let payload = codec::encode(&wire::AskVote::from(rpc));
        let reply: Result<wire::VoteReply, _> = self
            .link
            .peers
            .exchange(
                self.link.target,
                option.hard_ttl(),
                payload,
                |mut client, message| async move { client.vote(message).await },
            )
            .await;
        reply
            .map(Into::into)
            .map_err(|e| self.link.failed(RPCTypes::Vote, &e))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let progress = Arc::new(Notify::new());
        let taken = Arc::clone(&progress);
        let chunks = chunks(
            self.link.peers.cluster_id(),
            self.link.target,
            vote,
            snapshot,
        )
        .inspect(move |_| taken.notify_one());
        let stalled = async { while timeout(SNAPSHOT_STALL, progress.notified()).await.is_ok() {} };

        let sent = self.link.peers.call(
            self.link.target,
            SNAPSHOT_CALL_LIMIT,
            |mut client| async move { client.install_snapshot(stream::iter(chunks)).await },
        );
        let answer = tokio::select! {
            closed = cancel => return Err(closed.into()),
            answer = sent => answer,
            () = stalled => return Err(self.link.timeout(RPCTypes::InstallSnapshot, SNAPSHOT_STALL).into()),
        };
        let reply = answer.and_then(|answer| {
            codec::decode::<wire::SnapshotReply>(&answer.payload, codec::NETWORK_LIMIT).map_err(
                |source| CallError::Answer {
                    node: self.link.target,
                    source,
                },
            )
        });
        match reply {
            Ok(reply) => Ok(SnapshotResponse::new(reply.vote.into())),
            Err(CallError::Timeout { limit, .. }) => Err(StreamingError::Timeout(
                self.link.timeout(RPCTypes::InstallSnapshot, limit),
            )),
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}

/// Splits a snapshot into messages, without copying its bytes.
fn chunks(
    cluster_id: &str,
    target: u64,
    vote: Vote,
    snapshot: Snapshot<TypeConfig>,
) -> impl Iterator<Item = SnapshotChunk> + Send + 'static {
    let state = snapshot.snapshot.0;
    let header = codec::encode(&wire::SnapshotHeader {
        vote: vote.into(),
        meta: snapshot.meta.into(),
        length: u64::try_from(state.len()).unwrap_or(u64::MAX),
        crc: crc32fast::hash(&state),
    });
    let message = SnapshotChunk {
        cluster_id: cluster_id.into(),
        target,
        header: Bytes::new(),
        data: Bytes::new(),
    };
    let first = SnapshotChunk {
        header: header.into(),
        ..message.clone()
    };
    let parts = (0..state.len())
        .step_by(wire::CHUNK)
        .map(move |start| SnapshotChunk {
            data: state.slice(start..state.len().min(start + wire::CHUNK)),
            ..message.clone()
        });
    std::iter::once(first).chain(parts)
}

//! Implements openraft's network: sends its requests to other members over gRPC.
//!
//! The protocol has no messages for openraft's pre-vote and leadership transfer. The trait's defaults send nothing.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use domain::codec;
use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use openraft::{
    EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption, RPCTypes, stream_append_sequential},
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use proto::peer::SnapshotChunk;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    notices::{self, Notices, Position},
    pace::Pace,
    peers::{CallError, Peers},
    wire,
};
use crate::{
    log::Durable,
    types::{Snapshot, SnapshotBytes, TypeConfig, Vote},
};

/// Pause between attempts to send entries or a snapshot to an unreachable node. Heartbeats continue meanwhile.
const BACKOFF: Duration = Duration::from_millis(200);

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
            traffic: Traffic::Entries,
            pace: Pace::default(),
            paused_until: None,
            deferred: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &EmptyNode) -> Network {
        Network {
            traffic: Traffic::Heartbeats,
            ..self.new_client(target, node).await
        }
    }
}

/// Sends requests to one other member, and decides when.
pub(super) struct Network {
    link: Link,
    traffic: Traffic,
    pace: Pace,
    /// Set if the next message to a learner must wait.
    paused_until: Option<Instant>,
    /// Sends a [notice](notices) unless another message comes first.
    deferred: Option<DropGuard>,
}

/// What a [`Network`] carries. openraft sends both kinds independently of each other.
#[derive(PartialEq, Eq)]
enum Traffic {
    /// Entries and notices.
    Entries,
    /// Heartbeats, which also confirm reads.
    Heartbeats,
}

#[derive(Clone)]
struct Link {
    me: u64,
    target: u64,
    peers: Arc<Peers>,
    durable: Durable,
}

type Failure = RPCError<TypeConfig>;

/// The answer of a member to entries or a heartbeat.
type Reply = Result<AppendResult<TypeConfig>, Failure>;

impl Network {
    fn defer(&mut self, notice: AppendEntriesRequest<TypeConfig>, limit: Duration) {
        let replaced = CancellationToken::new();
        self.deferred = Some(replaced.clone().drop_guard());

        let link = self.link.clone();
        self.link.peers.spawn(async move {
            if timeout(notices::DELAY, replaced.cancelled()).await.is_err() {
                // The next heartbeat repeats the index, and reports any problem.
                let _may_fail = link.append(notice, limit).await;
            }
        });
    }

    async fn finish_pause(&mut self) {
        if let Some(until) = self.paused_until.take() {
            sleep_until(until).await;
        }
    }

    /// Delays the next message if the member is a learner that gets many.
    fn keep_pace(&mut self) {
        let learners = {
            let learners = self.link.peers.learners.lock();
            learners
                .contains(&self.link.target)
                .then_some(learners.len())
        };
        if let Some(learners) = learners {
            let now = Instant::now();
            let pause = self.pace.pause_after_message(now, learners);
            self.paused_until = (!pause.is_zero()).then(|| now + pause);
        }
    }
}

/// A sequence of entries and notices from openraft to one member.
struct AppendStream<'a, S> {
    network: &'a mut Network,
    messages: S,
    /// Starts anew with each stream, so that the first message is never deferred. openraft treats a stream without
    /// any reply as failed.
    notices: Notices,
    /// Time limit for each message.
    limit: Duration,
    has_failed: bool,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> AppendStream<'_, S> {
    /// Sends the next message that cannot be deferred. Returns `None` at the end of the stream.
    async fn send_next(&mut self) -> Option<Reply> {
        if self.has_failed {
            return None;
        }
        // Pause before taking the message, because openraft fills it with all entries that exist by then.
        self.network.finish_pause().await;

        // A deferred notice gets no reply, because openraft confirms reads by the replies.
        let mut message = self.messages.next().await?;
        while self.can_defer(&message) {
            self.network.defer(message, self.limit);
            message = self.messages.next().await?;
        }

        self.network.deferred = None;
        self.notices.note_sent(&message, Instant::now());
        let position = Position::of(&message);
        let reply = self.network.link.append(message, self.limit).await;
        if matches!(reply, Ok(Ok(last)) if last == position.last) {
            self.notices.note_accepted(position, Instant::now());
        } else {
            self.has_failed = true;
        }

        self.network.keep_pace();
        Some(reply)
    }

    fn can_defer(&self, message: &AppendEntriesRequest<TypeConfig>) -> bool {
        let link = &self.network.link;
        self.notices.can_defer(message, Instant::now()) && !link.peers.awaits_commits(link.target)
    }
}

impl Link {
    async fn append(&self, rpc: AppendEntriesRequest<TypeConfig>, limit: Duration) -> Reply {
        if self.peers.stands_aside(rpc.vote.leader_id.term) {
            return Err(Unreachable::new(&CallError::Aside).into());
        }
        if self.durable.stands_still() {
            return Err(Unreachable::new(&CallError::Stalled).into());
        }

        let prev = rpc.prev_log_id;
        let last = Position::of(&rpc).last;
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
        let mismatch = CallError::Mismatch { node: self.target };
        reply
            .and_then(|reply| reply.into_result(prev, last).ok_or(mismatch))
            .map_err(|e| self.failed(RPCTypes::AppendEntries, &e))
    }

    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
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

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotBytes;

    /// Sends a heartbeat.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Reply {
        // Each round of reads sends a heartbeat to every member, although only the voters count. A learner gets at most
        // two in a heartbeat interval, and openraft merges those that it wants to send meanwhile.
        let interval = option.hard_ttl();
        self.finish_pause().await;
        if self.link.peers.learners.lock().contains(&self.link.target) {
            self.paused_until = Some(Instant::now() + interval / 2);
        }
        self.link.append(rpc, interval).await
    }

    /// Sends one message at a time, until one of them is not accepted.
    fn stream_append<'s, S>(
        &'s mut self,
        messages: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Reply>, Failure>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.traffic == Traffic::Heartbeats {
            return stream_append_sequential(self, messages, option);
        }

        let stream = AppendStream {
            network: self,
            messages,
            notices: Notices::default(),
            limit: option.hard_ttl(),
            has_failed: false,
        };
        let replies = stream::unfold(stream, |mut stream| async move {
            let reply = stream.send_next().await?;
            Some((reply, stream))
        });
        ready(Ok(replies.boxed())).boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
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
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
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

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

/// Splits a snapshot into messages, without copying its bytes.
fn chunks(
    cluster_id: &str,
    target: u64,
    vote: Vote,
    snapshot: Snapshot,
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

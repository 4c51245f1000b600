//! Determines, on the leader, the log index that a linearizable read must have applied. This takes one round of
//! messages to a majority. Reads that arrive during a round share the next one.

use std::time::Duration;

use openraft::{
    ReadPolicy,
    async_runtime::WatchReceiver as _,
    errors::{LinearizableReadError, RaftError},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{health::is_leader, machine::Raft};

/// Maximum number of waiting reads.
pub(super) const QUEUE: usize = 1024;

/// Time limit for a round. openraft itself waits for a majority for the longest election timeout.
const ROUND_LIMIT: Duration = Duration::from_secs(1);

/// A round returned no index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Refused {
    /// This node is not the leader.
    NotLeader,
    /// No majority answered in time.
    NoQuorum,
    /// openraft has ended.
    Stopped,
}

/// Receives the result of a waiting read.
pub(super) type Waiting = oneshot::Sender<Result<u64, Refused>>;

/// The task that runs the rounds.
pub(super) struct Rounds {
    pub(super) raft: Raft,
    pub(super) queue: mpsc::Receiver<Waiting>,
    pub(super) stop: CancellationToken,
}

impl Rounds {
    pub(super) async fn run(mut self) {
        let mut waiting = Vec::new();
        loop {
            let count = tokio::select! {
                () = self.stop.cancelled() => return,
                count = self.queue.recv_many(&mut waiting, QUEUE) => count,
            };
            if count == 0 {
                return;
            }
            let result = tokio::select! {
                () = self.stop.cancelled() => Err(Refused::Stopped),
                result = round(&self.raft) => result,
            };
            for read in waiting.drain(..) {
                // An error means that the caller no longer waits.
                let _ = read.send(result);
            }
        }
    }
}

async fn round(raft: &Raft) -> Result<u64, Refused> {
    if !is_leader(&raft.metrics().borrow_watched()) {
        return Err(Refused::NotLeader);
    }
    // `ReadIndex` counts only answers to messages that are sent from now on, so it does not depend on clocks.
    match timeout(ROUND_LIMIT, raft.get_read_log_id(ReadPolicy::ReadIndex)).await {
        Ok(Ok((id, _applied))) => Ok(id.index()),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
            Err(Refused::NotLeader)
        }
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
            Err(Refused::NoQuorum)
        }
        Ok(Err(RaftError::Fatal(_))) => Err(Refused::Stopped),
    }
}

//! Combines proposals into log entries on the leader, because each entry costs every member a record in its log.

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use openraft::{
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, ForwardReason},
    impls::ProgressResponder,
    raft::ClientWriteResult,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::{health::is_leader, machine::Raft};
use crate::types::{Batch, TypeConfig};

/// Maximum number of waiting proposals.
pub(super) const QUEUE: usize = 1024;

/// Maximum number of proposals in an entry.
const MOST: usize = 256;

/// Maximum size of an entry in bytes. A single larger proposal still gets an entry.
const MAX_BYTES: usize = 1 << 20;

/// Maximum number of entries in progress. Proposals that arrive meanwhile form the next entry.
const ENTRIES: usize = 2;

/// A waiting proposal, and the channel for its outcome.
pub(super) struct Pending {
    pub(super) proposal: Bytes,
    pub(super) done: oneshot::Sender<Result<Applied, Refused>>,
}

/// Result of an applied proposal.
pub(super) struct Applied {
    pub(super) index: u64,
    pub(super) outcome: Bytes,
}

/// The outcome of a proposal is not known, although it was given to openraft.
#[derive(Clone, Copy, Debug)]
pub(super) enum Refused {
    /// This node is not the leader, or lost the leadership.
    NotLeader,
    /// openraft has ended.
    Stopped,
}

/// The task that writes the entries.
pub(super) struct Batcher {
    pub(super) raft: Raft,
    pub(super) queue: mpsc::Receiver<Pending>,
    pub(super) stop: CancellationToken,
}

impl Batcher {
    pub(super) async fn run(mut self) {
        let mut waiting = Vec::new();
        let mut entries = FuturesUnordered::new();
        loop {
            while !waiting.is_empty() && entries.len() < ENTRIES {
                let batch = take(&mut waiting);
                if !batch.is_empty() {
                    entries.push(write(self.raft.clone(), batch));
                }
            }
            let idle = waiting.is_empty() && entries.len() < ENTRIES;
            tokio::select! {
                () = self.stop.cancelled() => return,
                Some(()) = entries.next() => {}
                count = self.queue.recv_many(&mut waiting, MOST), if idle => {
                    if count == 0 {
                        return;
                    }
                }
            }
        }
    }
}

/// Removes the proposals for the next entry from the queue, and drops those whose callers no longer wait.
fn take(waiting: &mut Vec<Pending>) -> Vec<Pending> {
    waiting.retain(|pending| !pending.done.is_closed());
    let mut bytes = 0;
    let fitting = waiting
        .iter()
        .take_while(|pending| {
            bytes += pending.proposal.len();
            bytes <= MAX_BYTES
        })
        .count();
    let count = fitting.max(1).min(waiting.len());
    waiting.drain(..count).collect()
}

/// Writes an entry and distributes the outcomes.
async fn write(raft: Raft, batch: Vec<Pending>) {
    let (proposals, waiting): (Vec<_>, Vec<_>) = batch
        .into_iter()
        .map(|pending| (pending.proposal, pending.done))
        .unzip();
    match commit(&raft, proposals).await {
        Ok((index, outcomes)) => {
            for (done, outcome) in waiting.into_iter().zip(outcomes) {
                // An error means that the caller no longer waits. It will repeat the proposal.
                let _ = done.send(Ok(Applied { index, outcome }));
            }
        }
        Err(refused) => {
            for done in waiting {
                let _ = done.send(Err(refused));
            }
        }
    }
}

async fn commit(raft: &Raft, proposals: Vec<Bytes>) -> Result<(u64, Vec<Bytes>), Refused> {
    let mut metrics = raft.metrics();
    let term = metrics.borrow_watched().current_term;
    // Also wait for the end of the leadership. openraft answers only when it learns what has become of the entry, which
    // a removed node never does.
    let deposed = metrics.wait_until(|now| now.current_term != term || !is_leader(now));
    let answer = tokio::select! {
        biased;
        answer = submit(raft, Batch(proposals)) => answer?,
        _ = deposed => return Err(Refused::NotLeader),
    };
    match answer {
        Ok(written) => Ok((written.log_id.index, written.data.0)),
        Err(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)) => {
            Err(Refused::NotLeader)
        }
        Err(
            error @ (ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)),
        ) => {
            tracing::error!(%error, "openraft refused a proposal for a reason that cannot apply to it");
            Err(Refused::Stopped)
        }
    }
}

/// Gives an entry to openraft and returns its answer.
///
/// openraft appends nothing while no majority has answered within an election timeout. That is so just after an
/// election, and after the host was busy, so the entry waits for the majority's next answer.
async fn submit(raft: &Raft, batch: Batch) -> Result<ClientWriteResult<TypeConfig>, Refused> {
    let mut metrics = raft.metrics();
    loop {
        let acked = metrics.borrow_watched().last_quorum_acked;
        let (responder, answer) = ProgressResponder::complete_only();
        raft.client_write_ff(batch.clone(), Some(responder))
            .await
            .map_err(|_| Refused::Stopped)?;

        match answer.await.map_err(|_| Refused::Stopped)? {
            Err(ClientWriteError::ForwardToLeader(refusal))
                if refusal.reason == ForwardReason::LeaseExpired =>
            {
                let renewed = metrics.wait_until(|now| now.last_quorum_acked != acked);
                renewed.await.map_err(|_| Refused::Stopped)?;
            }
            answer => return Ok(answer),
        }
    }
}

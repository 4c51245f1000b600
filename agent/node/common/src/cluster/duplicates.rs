//! Notices two agents that use one node's identity, as after a data directory was cloned.
//!
//! The agent at the node's known address stays the node. The other one must never get Raft's messages: it lacks entries
//! and votes that the node has acknowledged.

use std::{collections::BTreeMap, time::Duration};

use domain::{Millis, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::heartbeats::OFFLINE_AFTER;

/// An agent that is refused for this long is certainly a duplicate. One that has only changed its address is accepted
/// once its predecessor is offline.
const CERTAIN_AFTER: Duration = Duration::from_secs(8);

/// What an operator does about a duplicate.
pub const REMEDY: &str =
    "stop the agent on the copy of the data directory, empty that directory, and let its host join";

/// One run of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentRun {
    pub address: String,
    pub started_at: Millis,
}

#[derive(Debug)]
struct Senders {
    latest: AgentRun,
    previous: Option<AgentRun>,
    /// When an agent last returned after another one. A restart never looks like that.
    alternated_at: Option<Instant>,
}

/// The senders of the heartbeats that this node has received, and the refusals of its own.
#[derive(Debug, Default)]
pub struct Duplicates {
    senders: Mutex<BTreeMap<NodeId, Senders>>,
    /// The first and the last refusal of this agent since its last accepted heartbeat.
    refused: Mutex<Option<(Instant, Instant)>>,
}

impl Duplicates {
    /// Records a heartbeat for `node`. Returns the address of another agent that sends them too.
    pub fn note_sender(&self, node: NodeId, agent: AgentRun) -> Option<String> {
        let mut all = self.senders.lock();
        let senders = all.entry(node).or_insert_with(|| Senders {
            latest: agent.clone(),
            previous: None,
            alternated_at: None,
        });
        if senders.latest != agent {
            if senders.previous.as_ref() == Some(&agent) {
                senders.alternated_at = Some(Instant::now());
            }
            senders.previous = Some(std::mem::replace(&mut senders.latest, agent));
        }

        senders
            .alternated_at
            .filter(|at| at.elapsed() < OFFLINE_AFTER)?;
        senders.previous.as_ref().map(|other| other.address.clone())
    }

    /// Forgets the nodes that have left the cluster.
    pub fn forget_removed(&self, state: &domain::State) {
        self.senders
            .lock()
            .retain(|node, _| !state.was_removed(*node));
    }

    /// Records that this agent was refused in favour of another.
    pub fn note_refused(&self) {
        let now = Instant::now();
        self.refused.lock().get_or_insert((now, now)).1 = now;
    }

    /// Records that the leader has accepted this agent.
    pub fn note_accepted(&self) {
        *self.refused.lock() = None;
    }

    /// True if this agent is a duplicate. It then stays refused, also while the real one restarts.
    pub fn is_duplicate(&self) -> bool {
        self.refused
            .lock()
            .is_some_and(|(first, last)| last - first >= CERTAIN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn agents_that_alternate_are_duplicates_and_restarts_are_not() {
        let duplicates = Duplicates::default();
        let has_rival = |started_at| {
            let address = "host:1".to_owned();
            duplicates
                .note_sender(
                    2,
                    AgentRun {
                        address,
                        started_at,
                    },
                )
                .is_some()
        };
        assert_eq!([1, 2, 2, 3].map(has_rival), [false; 4]);
        assert_eq!([2, 3, 3].map(has_rival), [true; 3]);
        tokio::time::advance(OFFLINE_AFTER).await;
        assert!(!has_rival(3));
    }
}

//! Decides when this node may start an election. A node that was disconnected has missed the leader's heartbeats. If it
//! started an election with a new term, it would depose a leader that all other nodes still hear. It therefore asks the
//! other voters first, and becomes a candidate only if a majority hears no leader either.
//!
//! This is a part of Raft's pre-vote (section 9.6 of Ongaro's dissertation). The vote itself compares the logs.
//! openraft's own pre-vote stays off, because agents of release 0.7 do not know its message.
//!
//! openraft's own elections stay disabled until this task enables them, and are disabled again when the voters hear a leader.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use proto::peer::HearLeaderRequest;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{health::Health, machine::Raft, peers::Peers};
use crate::alone::Alone;

/// Interval at which the task checks if a leader is heard, while none is.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time limit for the other voters' answers. openraft's election timers continue meanwhile.
const ASK_LIMIT: Duration = Duration::from_millis(200);

/// The task that enables and disables elections.
pub(super) struct Elections {
    pub(super) id: u64,
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    pub(super) health: Arc<Health>,
    pub(super) alone: Alone,
    pub(super) stop: CancellationToken,
}

impl Elections {
    pub(super) async fn run(mut self) {
        // A node that has just started has not heard from a leader yet.
        let mut allowed = self.none_is_heard().await;
        loop {
            // Setting the switch wakes openraft, even if the value is the same.
            if self.raft.runtime_config().is_elect_enabled() != allowed {
                self.raft.runtime_config().elect(allowed);
            }
            let pause = match self.health.leader_heard_for() {
                Some(left) if !allowed => left,
                _ => POLL_INTERVAL,
            };
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = self.alone.pause(sleep(pause)) => {}
            }
            // Ask each time: a node that cannot be called never hears the winner, and would campaign against it forever.
            allowed = !self.health.hears_leader() && self.none_is_heard().await;
        }
    }

    /// Returns true if a majority of the voters hears no leader. During a change of voters, this requires a majority of
    /// both sets.
    async fn none_is_heard(&self) -> bool {
        let sets = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            membership.get_joint_config().clone()
        };
        let others: BTreeSet<u64> = sets.iter().flatten().copied().collect();
        let asked = others.into_iter().filter(|node| *node != self.id);
        let answers = asked.map(|node| async move {
            let silent = self.is_silent_at(node).await;
            silent.then_some(node)
        });
        let mut silent: BTreeSet<u64> = join_all(answers).await.into_iter().flatten().collect();
        silent.insert(self.id);
        is_majority(&silent, &sets)
    }

    async fn is_silent_at(&self, node: u64) -> bool {
        let request = HearLeaderRequest {
            cluster_id: self.peers.cluster_id().into(),
            target: node,
        };
        let call = self.peers.call(node, ASK_LIMIT, |mut client| async move {
            client.hear_leader(request).await
        });
        call.await.is_ok_and(|answer| !answer.heard)
    }
}

/// Returns true if `nodes` contains more than half of each set.
fn is_majority(nodes: &BTreeSet<u64>, sets: &[BTreeSet<u64>]) -> bool {
    sets.iter()
        .all(|set| set.intersection(nodes).count() > set.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn while_voters_change_it_takes_a_majority_of_both_sets() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        assert!(is_majority(&set(&[1, 2]), &[set(&[1, 2, 3])]));
        assert!(!is_majority(&set(&[1, 2]), &[set(&[1, 2, 3, 4])]));
        let both = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(!is_majority(&set(&[1, 2]), &both));
        assert!(is_majority(&set(&[1, 3, 4]), &both));
    }
}

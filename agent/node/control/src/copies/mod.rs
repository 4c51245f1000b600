//! Plans the copies that this node passes on: to the store, and to other nodes.
//!
//! ```text
//! state --follow--> backlog --take_due--> attempt --complete--> the receiver's report --> state
//!                      ^                     |
//!                      +--- after a pause ---+ failed
//! ```
//!
//! An upload is recorded when it begins, and a copy to a node when it is complete. Nothing is stored about a copy that
//! waits. A thousand sleeping VMs that wait for their second copies so cost
//! the leader nothing, and a crash needs no recovery: the next agent finds in the state what is still missing. For each kind
//! of [`Holder`], a [backlog](backlog::Backlog) follows the state and lists the objects that the holder lacks.
//!
//! No node is told to send. Each derives its [`duty`] from the state, by a rule that picks one holder: the one with the
//! lowest id that is online and not leaving. A node that leaves passes on its last copies itself.
//! Two nodes may disagree for a moment about who is online. Then a file is sent twice, which is harmless because
//! files never change. The planner waits for an up-to-date state first, or a node that returns would copy what was deleted
//! long ago.
//!
//! Suppose that node 2 takes the snapshot of a suspension. It is the only holder, so it chooses node 3 and asks it to fetch the
//! files. Node 3 syncs them and reports itself as a holder, which takes the snapshot off the backlog. If node 2 is then drained,
//! its own copy no longer counts, and the snapshot needs another one.
//!
//! Copies that a user has requested need no sender, because the state names their nodes, whose reconcilers fetch them.

mod attempt;
mod backlog;
mod duty;
mod lacking;
mod to_nodes;
mod to_store;

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use os::ticks::next_tick;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use self::{
    attempt::{Attempt, Holder, Outcome},
    to_nodes::ToNodes,
    to_store::ToStore,
};
use crate::node::Node;

/// Interval between two rounds, for the changes that the state does not show.
const TICK: Duration = Duration::from_secs(1);
/// Minimum time between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// After a round, the next one waits this many times as long as it took. A large backlog so costs little.
const ROUND_REST: u32 = 50;

struct Planner<'a> {
    node: &'a Arc<Node>,
    to_store: ToStore<'a>,
    to_nodes: ToNodes<'a>,
    attempts: JoinSet<(Attempt, Outcome)>,
}

/// Runs until the agent ends. Can be dropped at any point.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    let mut planner = Planner {
        node: &node,
        to_store: ToStore::new(&node),
        to_nodes: ToNodes::new(&node),
        attempts: JoinSet::new(),
    };

    loop {
        let next_round = planner.round().await;
        planner.wait(next_round).await;
    }
}

impl Planner<'_> {
    /// Brings the backlogs up to date, and begins what is due. Returns the earliest time for the next round.
    async fn round(&mut self) -> Instant {
        let begun = Instant::now();
        let state = self.node.cluster.state();
        self.to_store.follow(&state);
        self.to_nodes.follow(&state);
        self.begin_attempts();
        let next_round = begun + ROUND_PAUSE.max(begun.elapsed() * ROUND_REST);

        self.to_store.report(&state).await;
        self.to_nodes.report(&state).await;
        next_round
    }

    /// Returns when another round is needed, but not before `earliest`. Meanwhile replaces the attempts that end.
    async fn wait(&mut self, earliest: Instant) {
        let node = self.node;
        let seen = self.to_store.seen();
        let news = async {
            sleep_until(earliest).await;
            tokio::select! {
                () = to_store::until_news(node, seen) => {}
                () = next_tick(TICK) => {}
            }
        };
        tokio::pin!(news);

        loop {
            let joined = tokio::select! {
                () = &mut news => return,
                Some(joined) = self.attempts.join_next() => joined,
            };
            // Attempts are aborted only together with the planner.
            let (attempt, outcome) =
                joined.unwrap_or_else(|error| resume_unwind(error.into_panic()));
            match attempt.holder {
                Holder::Node(target) => self.to_nodes.finish(attempt.object, target, outcome),
                Holder::Bucket => self.to_store.finish(attempt.object, outcome),
            }
            self.begin_attempts();
        }
    }

    fn begin_attempts(&mut self) {
        let state = self.node.cluster.state();
        let mut due = self.to_store.take_due(&state);
        due.extend(self.to_nodes.take_due(&state));

        for attempt in due {
            let node = Arc::clone(self.node);
            self.attempts
                .spawn(async move { (attempt, copy(&node, attempt).await) });
        }
    }
}

async fn copy(node: &Node, Attempt { object, holder }: Attempt) -> Outcome {
    match holder {
        Holder::Node(target) => to_nodes::copy(node, object, target).await,
        Holder::Bucket => node.storage.upload(object).await,
    }
}

//! Plans the copies that this node passes on: to the bucket, and to other nodes.
//!
//! For each kind of [`Holder`], a [backlog](backlog::Backlog) follows the state and lists the objects that the holder
//! lacks. Nothing is stored about a copy until it is complete: the next agent finds in the state what is still missing.
//! Copies that a user has requested need no sender, because the state names their nodes, whose reconcilers fetch them.

mod attempt;
mod backlog;
mod duty;
mod lacking;
mod to_bucket;
mod to_nodes;

use std::{panic::resume_unwind, sync::Arc, time::Duration};

use os::ticks::next_tick;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use self::{
    attempt::{Attempt, Holder, Outcome},
    to_bucket::ToBucket,
    to_nodes::ToNodes,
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
    to_bucket: ToBucket<'a>,
    to_nodes: ToNodes<'a>,
    attempts: JoinSet<(Attempt, Outcome)>,
}

/// Runs until the agent ends. Can be dropped at any point.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    let mut planner = Planner {
        node: &node,
        to_bucket: ToBucket::new(&node),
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
        self.to_bucket.follow(&state);
        self.to_nodes.follow(&state);
        self.begin_attempts();
        let next_round = begun + ROUND_PAUSE.max(begun.elapsed() * ROUND_REST);

        self.to_bucket.report(&state).await;
        self.to_nodes.report(&state).await;
        next_round
    }

    /// Returns when another round is needed, but not before `earliest`. Meanwhile replaces the attempts that end.
    async fn wait(&mut self, earliest: Instant) {
        let node = self.node;
        let seen = self.to_bucket.seen();
        let news = async {
            sleep_until(earliest).await;
            tokio::select! {
                () = to_bucket::until_news(node, seen) => {}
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
                Holder::Bucket => self.to_bucket.finish(attempt.object, outcome),
            }
            self.begin_attempts();
        }
    }

    fn begin_attempts(&mut self) {
        let state = self.node.cluster.state();
        let mut due = self.to_bucket.take_due(&state);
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

//! The engine of maps: runs a program in a fork for each item, and repeats the item if the fork or
//! its host fails.
//!
//! The engine uses only the API. It reports to a [`Front`]: the command that prints results, or the
//! node that runs a detached map.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use futures::future::try_join_all;
use proto::v1::{ForkRequest, ListNodesRequest, MapResult, NodeState};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{
    forks::{Fork, Forks, Refused},
    items::{Item, Items},
    lease::Lease,
    program::{AttemptError, Broken, Program, ProgramOutcome},
    result::{given_up, result_of},
};
use crate::{ask, failure::Failure, reach::Reach};

/// Number of items that run at once, unless the user gives one.
const AT_ONCE: usize = 64;
/// Pause between two queries of the nodes' states.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Pause before an item is repeated. It grows by the factor `LONGER` with each attempt, up to
/// `LONGEST`.
const PAUSE: Duration = Duration::from_millis(250);
const LONGER: u32 = 4;
const LONGEST: Duration = Duration::from_secs(4);

/// What a map does for each item.
#[derive(Debug)]
pub struct Job {
    /// Template for the requests that create forks: source, nodes and labels.
    pub forks: ForkRequest,
    /// The program and its arguments.
    pub argv: Vec<Vec<u8>>,
    /// Environment, as NAME=VALUE.
    pub env: Vec<String>,
    /// User in the guest that runs the program.
    pub user: String,
    /// Time limit for each program.
    pub limit: Option<Duration>,
    /// How often a failed item is repeated.
    pub retries: u32,
    /// Number of items that run at once.
    pub parallel: Option<usize>,
    /// Bytes to keep of each output stream of a program.
    pub most_output: usize,
}

/// The owner of a map: decides about waiting, and receives the results.
#[expect(
    async_fn_in_trait,
    reason = "the engine is single-threaded: its futures need not be `Send`"
)]
pub trait Front {
    /// Receives the result of an item. Called once for each item.
    async fn take(&self, result: MapResult) -> Result<(), Failure>;

    /// Called when an item's program has ended, while its fork still exists.
    async fn ended(
        &self,
        item: &Item,
        fork: &Fork,
        outcome: &mut ProgramOutcome,
    ) -> Result<(), Broken>;

    /// Waits until forks may be requested.
    async fn may_fork(&self) -> Result<(), Failure>;

    /// Called when there is no room for a fork, and no running item will free some. `Ok` requests
    /// the fork again.
    async fn no_room(&self, why: Failure) -> Result<(), Failure>;

    /// Called when no agent answers a request for forks. `true` requests the fork again, without
    /// counting an attempt.
    async fn unreachable(&self, why: &Failure) -> bool;

    /// Called when the program of `--reduce` is repeated.
    fn reduced_again(&self, why: &str);
}

/// A running map.
pub struct Engine<'a, F> {
    reach: &'a Reach,
    job: &'a Job,
    front: &'a F,
    forks: Forks<'a>,
    items: RefCell<Items>,
    /// Number of running programs.
    running: Cell<usize>,
    /// Notified when a program has ended and its fork is deleted.
    freed: Notify,
    /// Names of the nodes that are gone.
    absent: watch::Sender<BTreeSet<String>>,
}

impl<'a, F: Front> Engine<'a, F> {
    /// Creates an engine for `items`, whose forks belong to `lease`.
    pub fn new(
        reach: &'a Reach,
        lease: &'a Lease<'a>,
        job: &'a Job,
        front: &'a F,
        items: Items,
    ) -> Self {
        Self {
            reach,
            job,
            front,
            forks: Forks::new(reach, lease, job.forks.clone()),
            items: RefCell::new(items),
            running: Cell::new(0),
            freed: Notify::new(),
            absent: watch::channel(BTreeSet::new()).0,
        }
    }

    /// Runs all items that have no result yet.
    pub async fn carry_out(&self) -> Result<(), Failure> {
        let left = self.items.borrow().left();
        let at_once = self.job.parallel.unwrap_or(AT_ONCE);
        let workers = (0..at_once.min(left)).map(|_| self.work());
        let done = async { try_join_all(workers).await.map(drop) };
        self.beside(done).await
    }

    /// Runs a shell command in one more fork, with all results as its input.
    pub async fn reduce(&self, command: &str, results: Vec<u8>) -> Result<ProgramOutcome, Failure> {
        let argv = ["/bin/sh", "-c", command].map(|word| word.as_bytes().to_vec());
        let mut program = self.program_of(argv.into());
        program.input = Some(results);
        let reduced = async {
            for _ in 0..=self.job.retries {
                match self.run_in_fork(&program, None).await? {
                    Ok((outcome, _)) => return Ok(outcome),
                    Err(why) => self.front.reduced_again(&why.to_string()),
                }
            }
            Err(Failure::refused("--reduce could not be run", ""))
        };
        self.beside(reduced).await
    }

    /// Runs `work` together with the tasks that create forks and watch the nodes.
    async fn beside<T>(
        &self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            done = work => done,
            never = self.forks.serve() => match never {},
            never = self.watch_nodes() => match never {},
        }
    }

    /// Runs items, one after the other, until none is left.
    async fn work(&self) -> Result<(), Failure> {
        loop {
            // A statement of its own, so that the borrow ends before the next `await`.
            let next = self.items.borrow_mut().take_next();
            let Some(item) = next else {
                return Ok(());
            };
            let program = self.program(&item);
            match self.run_in_fork(&program, Some(&item)).await? {
                Ok((outcome, fork)) => self.accept(&item, outcome, &fork).await?,
                Err(why) => self.again(item, why.to_string()).await?,
            }
        }
    }

    /// Runs a program in a new fork. The inner error is the reason to repeat the item; the outer
    /// one ends the map.
    async fn run_in_fork(
        &self,
        program: &Program,
        item: Option<&Item>,
    ) -> Result<Result<(ProgramOutcome, Fork), AttemptError>, Failure> {
        let fork = loop {
            self.front.may_fork().await?;
            match self.forks.ask().await {
                Ok(fork) => break fork,
                Err(Refused::NoRoom(why)) if self.running.get() == 0 => {
                    self.front.no_room(why).await?;
                }
                // Wait for room: the next item that ends frees some.
                Err(Refused::NoRoom(_)) => self.freed.notified().await,
                Err(Refused::Unreachable(why)) => {
                    if !self.front.unreachable(&why).await {
                        return Ok(Err(AttemptError::Call(why)));
                    }
                }
                Err(Refused::Failed(why)) => return Ok(Err(why)),
                Err(Refused::Final(failure)) => return Err(failure),
            }
        };

        self.running.set(self.running.get() + 1);
        let attempt = async {
            let mut outcome = program.run(self.reach, &fork.id).await?;
            if let Some(item) = item {
                self.front.ended(item, &fork, &mut outcome).await?;
            }
            Ok(outcome)
        };
        let attempt = tokio::select! {
            attempt = attempt => attempt,
            () = self.gone(&fork.node) => {
                Err(Broken::Again(AttemptError::NodeGone(fork.node.clone())))
            }
        };

        self.forks.remove(&fork).await;
        self.running.set(self.running.get() - 1);
        self.freed.notify_waiters();

        match attempt {
            Ok(outcome) => Ok(Ok((outcome, fork))),
            Err(Broken::Again(why)) => Ok(Err(why)),
            Err(Broken::Final(failure)) => Err(failure),
        }
    }

    fn program(&self, item: &Item) -> Program {
        let mut program = self.program_of(self.job.argv.clone());
        program.env.push(format!("FP_INDEX={}", item.index));
        program.input.clone_from(&item.input);
        program
    }

    fn program_of(&self, argv: Vec<Vec<u8>>) -> Program {
        let mut env = self.job.env.clone();
        env.push(format!("FP_COUNT={}", self.items.borrow().count()));
        Program {
            argv,
            env,
            user: self.job.user.clone(),
            limit: self.job.limit,
            input: None,
            most_output: self.job.most_output,
        }
    }

    /// Records an item's result, and passes it on.
    async fn accept(
        &self,
        item: &Item,
        outcome: ProgramOutcome,
        fork: &Fork,
    ) -> Result<(), Failure> {
        self.items.borrow_mut().accepted(item);
        self.front.take(result_of(item, outcome, fork)).await
    }

    /// Repeats a failed item, or gives it up after the last attempt.
    async fn again(&self, item: Item, why: String) -> Result<(), Failure> {
        // The pause keeps a persistent failure from using up all attempts at once. This worker
        // keeps the item meanwhile; the others continue with other items.
        if item.attempts <= self.job.retries {
            sleep(pause_after(item.attempts)).await;
        }
        let failed = self.items.borrow_mut().failed(item, &why);
        match failed {
            Some(item) => self.front.take(given_up(&item, why)).await,
            None => Ok(()),
        }
    }

    /// Watches the nodes. A node that is offline at two queries in a row is gone, and its items are
    /// repeated on other nodes.
    async fn watch_nodes(&self) -> std::convert::Infallible {
        let mut before = BTreeSet::new();
        loop {
            sleep(POLL_INTERVAL).await;
            let listed = ask!(self.reach, nodes.list_nodes, ListNodesRequest {});
            // Ignore failures: if no agent answers, the calls for the items fail, too.
            let Ok(listed) = listed else { continue };
            let offline = listed.nodes.into_iter();
            let offline = offline.filter(|node| node.state() == NodeState::Offline);
            let offline: BTreeSet<String> = offline.map(|node| node.name).collect();
            let gone = offline.intersection(&before).cloned().collect();
            before = offline;
            self.absent.send_replace(gone);
        }
    }

    async fn gone(&self, node: &str) {
        let mut absent = self.absent.subscribe();
        // The sender is part of `self`, so this never fails.
        if absent
            .wait_for(|absent| absent.contains(node))
            .await
            .is_err()
        {
            std::future::pending().await
        }
    }
}

/// Returns the pause after `attempts` attempts (at least 1).
fn pause_after(attempts: u32) -> Duration {
    let times = LONGER.saturating_pow(attempts.saturating_sub(1));
    PAUSE.saturating_mul(times).min(LONGEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_attempt_is_waited_longer_for() {
        let after = |attempts| pause_after(attempts).as_millis();
        assert_eq!([1, 2, 3, 4].map(after), [250, 1_000, 4_000, 4_000]);
        assert_eq!(after(u32::MAX), 4_000);
    }
}

//! Finds the step since which a test fails, for `HistoryService.Bisect`. Each test has a temporary fork.

mod search;

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use proto::v1::{
    BisectRequest, BisectResponse, BisectTest, EgressPolicy, ForkRequest, HistoryStep,
};
use tokio::{sync::mpsc, time::Instant};

use self::search::{Next, Search, Verdict};
use crate::{
    change,
    exec::BY_SIGNAL,
    failure::Failure,
    map::{
        forks::is_no_room,
        lease::Lease,
        program::{Broken, Program, ProgramOutcome},
    },
    reach::Reach,
    throwaway::{self, Effects, Purpose},
};

const DEFAULT_JOBS: usize = 3;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// After a test that took this long, the tests run on all nodes. Shorter ones would lose more by fetching their steps.
const LONG_TEST: Duration = Duration::from_secs(2);
/// The exit code for a step that cannot be tested, as in `git bisect run`.
const SKIP: u8 = 125;
/// Bytes that are kept of each output of a test.
const MAX_OUTPUT: usize = 2 << 10;

pub struct Bisection {
    pub request: BisectRequest,
    /// The steps to search, newest first, with their gaps.
    pub steps: Vec<HistoryStep>,
    /// True if the tests run as commands of a sandbox, also in the template that it began with.
    pub is_sandbox: bool,
    /// The egress rules of each snapshot, by its id. Empty if the tests have no network.
    pub egress: BTreeMap<String, EgressPolicy>,
    /// Closing the receiver ends the search.
    pub results: mpsc::Sender<BisectResponse>,
}

/// What the temporary forks of one search share.
struct Forks<'a> {
    reach: &'a Reach,
    lease: &'a Lease<'a>,
    /// False while the forks stay on the node that has the steps.
    spreads: Cell<bool>,
}

impl Bisection {
    pub async fn run(&self, reach: &Reach) -> Result<(), Failure> {
        throwaway::with_lease(reach, async |lease| {
            let spreads = Cell::new(false);
            let forks = Forks {
                reach,
                lease,
                spreads,
            };
            tokio::select! {
                searched = self.search(&forks) => searched,
                () = self.results.closed() => Ok(()),
            }
        })
        .await
    }

    async fn search(&self, forks: &Forks<'_>) -> Result<(), Failure> {
        let testable = (0..self.steps.len()).filter(|step| self.steps[*step].gap.is_empty());
        let mut search = Search::new(testable.collect());
        let mut jobs = match self.request.jobs {
            0 => DEFAULT_JOBS,
            jobs => jobs as usize,
        };

        while let Next::Test(round) = search.next(jobs) {
            let mut tests: FuturesUnordered<_> = round
                .iter()
                .map(|&step| async move { (step, self.test(forks, step).await) })
                .collect();
            while let Some((step, outcome)) = tests.next().await {
                match outcome {
                    // The cluster or the quota may have room for fewer forks at once.
                    Err(failure) if is_no_room(failure.reason) && round.len() > 1 => {
                        jobs = jobs.clamp(2, round.len()) - 1
                    }
                    outcome => search.record(step, self.judge(step, outcome?).await?),
                }
            }
        }

        let end = search.next(jobs);
        if let Next::Found {
            first_bad,
            last_good,
        } = end
        {
            self.check_same_egress(&self.steps[last_good], &self.steps[first_bad])?;
            self.confirm(forks, first_bad, Verdict::Bad).await?;
            self.confirm(forks, last_good, Verdict::Good).await?;
        }

        let _run_notices = self.results.send(self.conclude(&end)?).await;
        Ok(())
    }

    /// A change of the egress rules is no step, but it can break a test. The step after it would get the blame.
    fn check_same_egress(&self, good: &HistoryStep, bad: &HistoryStep) -> Result<(), Failure> {
        if self.egress.get(&good.snapshot) == self.egress.get(&bad.snapshot) {
            return Ok(());
        }

        let problem = format!(
            "the test passes in {} and fails in {}, but the egress rules were changed between them",
            good.reference, bad.reference
        );
        let advice = format!(
            "to see whether they are the cause, fork {} with the earlier rules and run the test there",
            bad.reference
        );
        Err(Failure::refused(problem, &advice))
    }

    /// Repeats a test. A single wrong verdict of an unreliable test would blame an innocent step.
    async fn confirm(
        &self,
        forks: &Forks<'_>,
        step: usize,
        expected: Verdict,
    ) -> Result<(), Failure> {
        let outcome = self.test(forks, step).await?;
        if self.judge(step, outcome).await? == expected {
            return Ok(());
        }

        let problem = format!(
            "the test has given two different results in {}",
            self.steps[step].reference
        );
        Err(Failure::refused(
            problem,
            "make it reliable, for example by waiting for what it needs",
        ))
    }

    /// Tests a step. Tries once more if the fork or its host fails, and then skips the step.
    async fn test(&self, forks: &Forks<'_>, step: usize) -> Result<ProgramOutcome, Failure> {
        let mut outcome = self.attempt(forks, step).await;
        if matches!(outcome, Err(Broken::Again(_))) {
            outcome = self.attempt(forks, step).await;
        }

        outcome.or_else(|broken| match broken {
            Broken::Final(failure) => Err(failure),
            Broken::Again(error) => Ok(ProgramOutcome {
                code: SKIP,
                error: error.to_string(),
                ..Default::default()
            }),
        })
    }

    async fn attempt(&self, forks: &Forks<'_>, step: usize) -> Result<ProgramOutcome, Broken> {
        let effects = Effects {
            network: self.request.network,
            writable_volumes: self.request.writable_volumes,
        };
        let source = format!("@{}", self.steps[step].snapshot);
        let purpose = if self.is_sandbox {
            Purpose::SandboxTest
        } else {
            Purpose::Test
        };
        let Forks {
            reach,
            lease,
            spreads,
        } = forks;
        let vm = loop {
            let spread = spreads.get();
            let request = ForkRequest {
                spread,
                ..throwaway::request("fpbisect", purpose, &source, effects, lease)
            };
            match throwaway::fork(reach, request).await {
                Err(_) if !spread => spreads.set(true),
                Err(failure) if is_no_room(failure.reason) => return Err(Broken::Final(failure)),
                forked => break forked?,
            }
        };

        let begun = Instant::now();
        let outcome = self.program().run(reach, &vm).await;
        spreads.set(spreads.get() || begun.elapsed() > LONG_TEST);
        let _else_with_the_lease = change!(
            reach,
            vms.delete_vm,
            DeleteVmRequest {
                vm: vm,
                force: true
            }
        );
        outcome
    }

    fn program(&self) -> Program {
        let limit = match self.request.timeout_ms {
            0 => DEFAULT_TIMEOUT,
            ms => Duration::from_millis(ms),
        };
        Program {
            argv: self.request.argv.iter().cloned().map(Vec::from).collect(),
            env: self.request.env.clone(),
            user: self.request.user.clone(),
            limit: Some(limit),
            input: None,
            most_output: MAX_OUTPUT,
        }
    }

    /// Reports a test, and returns its verdict.
    async fn judge(&self, step: usize, outcome: ProgramOutcome) -> Result<Verdict, Failure> {
        let step = self.steps[step].clone();
        let (verdict, word) = match outcome.code {
            0 => (Verdict::Good, "good"),
            SKIP => (Verdict::Skipped, "skipped"),
            code if i32::from(code) < BY_SIGNAL => (Verdict::Bad, "bad"),
            code => {
                let problem = format!(
                    "the test has ended the search with exit code {code} in {}",
                    step.reference
                );
                return Err(Failure::refused(problem, "only 1 to 127 mean bad"));
            }
        };

        let output = [outcome.error.into_bytes(), outcome.errors, outcome.output].join(&b'\n');
        let test = BisectTest {
            step: Some(step),
            verdict: word.to_owned(),
            exit_code: outcome.code.into(),
            output: String::from_utf8_lossy(&output).trim().to_owned(),
        };
        let _run_notices = self
            .results
            .send(BisectResponse {
                test: Some(test),
                ..Default::default()
            })
            .await;
        Ok(verdict)
    }

    fn conclude(&self, end: &Next) -> Result<BisectResponse, Failure> {
        match *end {
            Next::Found {
                first_bad,
                last_good,
            } => Ok(BisectResponse {
                test: None,
                first_bad: Some(self.steps[first_bad].clone()),
                last_good: Some(self.steps[last_good].clone()),
                untested: overlapping(&self.steps[first_bad])
                    .chain(self.steps[first_bad + 1..last_good].iter().cloned())
                    .collect(),
            }),
            Next::NoneBad(newest) => Err(Failure::refused(
                format!(
                    "the test passes in {}, the newest step that can be tested",
                    self.steps[newest].reference
                ),
                "",
            )),
            Next::NoneGood | Next::Test(_) => Err(Failure::refused(
                "the test has passed in no step",
                "name a good one with --good, or allow what the test needs with --network or --writable-volumes",
            )),
        }
    }
}

/// The commands that were running during a step.
fn overlapping(step: &HistoryStep) -> impl Iterator<Item = HistoryStep> {
    step.overlapping.iter().map(|command| HistoryStep {
        command: command.clone(),
        gap: "it ran at the same time".to_owned(),
        ..Default::default()
    })
}

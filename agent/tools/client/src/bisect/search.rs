//! Chooses the steps that a bisection tests. Steps are numbered from 0, the newest. Pure.

use std::collections::BTreeMap;

/// If the oldest step is bad too, a good one is searched in this many tests. A server may have been started in between.
const MAX_BLIND_TESTS: usize = 17;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Good,
    Bad,
    Skipped,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    Test(Vec<usize>),
    /// All steps between the two were skipped.
    Found {
        first_bad: usize,
        last_good: usize,
    },
    /// The newest step that could be tested is good.
    NoneBad(usize),
    NoneGood,
}

pub struct Search {
    /// The steps that have snapshots, ascending.
    testable: Vec<usize>,
    verdicts: BTreeMap<usize, Verdict>,
}

impl Search {
    pub fn new(testable: Vec<usize>) -> Self {
        Self {
            testable,
            verdicts: BTreeMap::new(),
        }
    }

    pub fn record(&mut self, step: usize, verdict: Verdict) {
        self.verdicts.insert(step, verdict);
    }

    /// Returns up to `jobs` steps to test, or the result. If the test has broken several times, any of them may be found.
    pub fn next(&self, jobs: usize) -> Next {
        let Some(last_good) = self.steps_with(Verdict::Good).next() else {
            return self.search_good(jobs);
        };
        let first_bad = self
            .steps_with(Verdict::Bad)
            .take_while(|step| *step < last_good)
            .last();

        let open: Vec<_> = self
            .untested()
            .filter(|step| (first_bad.unwrap_or(0)..last_good).contains(step))
            .collect();
        match first_bad {
            _ if !open.is_empty() => Next::Test(spread(&open, jobs)),
            Some(first_bad) => Next::Found {
                first_bad,
                last_good,
            },
            None => Next::NoneBad(last_good),
        }
    }

    /// Tests the newest step, then the oldest, and then those that are farthest from all tested ones.
    fn search_good(&self, jobs: usize) -> Next {
        let mut chosen: Vec<usize> = Vec::new();
        for _ in 0..jobs.min(MAX_BLIND_TESTS.saturating_sub(self.verdicts.len())) {
            let open = self.untested().rev().filter(|step| !chosen.contains(step));
            let farthest = open.max_by_key(|step| {
                self.verdicts
                    .keys()
                    .chain(&chosen)
                    .map(|other| step.abs_diff(*other))
                    .min()
            });
            chosen.extend(farthest);
        }

        if chosen.is_empty() {
            Next::NoneGood
        } else {
            Next::Test(chosen)
        }
    }

    fn steps_with(&self, wanted: Verdict) -> impl Iterator<Item = usize> {
        self.verdicts
            .iter()
            .filter_map(move |(step, verdict)| (*verdict == wanted).then_some(*step))
    }

    fn untested(&self) -> impl DoubleEndedIterator<Item = usize> {
        self.testable
            .iter()
            .copied()
            .filter(|step| !self.verdicts.contains_key(step))
    }
}

/// Chooses up to `count` steps that divide the others into equal parts.
fn spread(steps: &[usize], count: usize) -> Vec<usize> {
    let count = count.min(steps.len());
    (1..=count)
        .map(|part| steps[part * (steps.len() + 1) / (count + 1) - 1])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    /// Returns the result for 200 steps, and the number of rounds.
    fn bisect(jobs: usize, test: impl Fn(usize) -> Verdict) -> (Next, usize) {
        let mut search = Search::new((0..200).collect());
        for round in 0..200 {
            match search.next(jobs) {
                Next::Test(steps) => steps
                    .into_iter()
                    .for_each(|step| search.record(step, test(step))),
                result => return (result, round),
            }
        }
        panic!("the search does not end");
    }

    #[test]
    fn each_step_is_found_and_more_jobs_need_fewer_rounds() {
        for (jobs, max_rounds) in [(1, 10), (3, 5), (32, 2)] {
            for first_bad in 0..199 {
                let (result, rounds) =
                    bisect(jobs, |step| if step <= first_bad { Bad } else { Good });
                assert_eq!(
                    result,
                    Next::Found {
                        first_bad,
                        last_good: first_bad + 1
                    }
                );
                assert!(rounds <= max_rounds, "{rounds} rounds of {jobs}");
            }
        }
    }

    #[test]
    fn a_bad_beginning_and_skipped_steps_do_not_mislead() {
        let (result, _) = bisect(3, |step| match step {
            120..125 => Skipped,
            125..140 => Good,
            _ => Bad,
        });
        assert_eq!(
            result,
            Next::Found {
                first_bad: 119,
                last_good: 125
            }
        );
    }

    #[test]
    fn a_test_that_never_changes_has_no_result() {
        assert_eq!(bisect(1, |_| Good), (Next::NoneBad(0), 1));
        assert_eq!(bisect(1, |_| Bad), (Next::NoneGood, MAX_BLIND_TESTS));
    }
}

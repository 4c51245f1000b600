//! Decides when a failed call is repeated. Pure, so that tests need neither a clock nor a network.
//!
//! A call that finds no agent or no leader at its start fails soon, unless its user has given it a time. A call that was
//! interrupted uses all of its time.

use std::time::Duration;

use credentials::connect::ConnectError;
use portable::backoff::Backoff;
use proto::v1::Reason;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::failure::reason_of;

/// Time limit while no agent can be reached: an agent that restarts is back by then.
const UNREACHED: Duration = Duration::from_secs(2);
/// Time limit while agents answer that the cluster has no leader: it elects a new one within 2 s.
const UNAVAILABLE: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::from_millis(100, 1000);

/// Why a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallFailure {
    /// No connection was made, so the request was not sent.
    NotConnected,
    /// The two sides do not trust each other, or the agent's host is unfit. Another agent may
    /// accept the call.
    Distrust,
    /// The agent is temporarily unable to answer.
    Unavailable,
    /// The connection broke. The request may have been carried out.
    Broken,
    /// The agent is shutting down, and has stopped waiting for work that continues.
    ShuttingDown,
    /// The call's deadline passed.
    TimedOut,
    /// The answer is final: another try would not change it.
    Final,
}

impl CallFailure {
    /// True if a stream that ended this way can be continued with another agent.
    pub fn is_transient(self) -> bool {
        match self {
            Self::Broken | Self::Unavailable | Self::NotConnected => true,
            Self::Distrust | Self::ShuttingDown | Self::TimedOut | Self::Final => false,
        }
    }
}

/// Classifies the status of a failed call.
pub fn classify(status: &Status) -> CallFailure {
    if let Some(error) = ConnectError::within(status) {
        return if error.is_about_trust() {
            CallFailure::Distrust
        } else {
            CallFailure::NotConnected
        };
    }
    match (status.code(), reason_of(status)) {
        // tonic itself reports "Timeout expired", on both sides.
        (Code::Cancelled, _) if status.message() == "Timeout expired" => CallFailure::TimedOut,
        (Code::DeadlineExceeded, Reason::Pending) if !is_at_deadline(status) => {
            CallFailure::ShuttingDown
        }
        (Code::Unavailable, Reason::NodeOffline) => CallFailure::Final,
        // The host of another agent may be fit.
        (Code::FailedPrecondition, Reason::HostUnfit) => CallFailure::Distrust,
        // Only a status that was created on this side has a source.
        _ if std::error::Error::source(status).is_some() => CallFailure::Broken,
        (Code::Unavailable, _) => CallFailure::Unavailable,
        _ => CallFailure::Final,
    }
}

fn is_at_deadline(status: &Status) -> bool {
    let cause = status
        .get_details_error_info()
        .and_then(|mut info| info.metadata.remove("cause"));
    cause.is_some_and(|cause| cause == proto::CAUSE_DEADLINE)
}

/// What to do after a failed try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// Call the next agent, after this pause.
    Again(Duration),
    /// Report the last failure.
    GiveUp,
}

/// Counts the tries of one call.
#[derive(Debug)]
pub struct RetryBudget {
    agents: usize,
    timeout: Duration,
    tries: usize,
    distrusted: usize,
    /// When an agent first answered that it is unavailable.
    outage: Option<Duration>,
    limit: Duration,
}

impl RetryBudget {
    /// Starts to count for a call to `agents` agents (at least 1) with the time limit `timeout`.
    pub fn new(agents: usize, timeout: Duration) -> Self {
        Self {
            agents: agents.max(1),
            timeout,
            tries: 0,
            distrusted: 0,
            outage: None,
            limit: UNREACHED.min(timeout),
        }
    }

    /// Keeps trying for at least `time`, within the call's time limit.
    pub fn at_least(mut self, time: Duration) -> Self {
        self.limit = self.limit.max(time.min(self.timeout));
        self
    }

    /// Decides what to do after a failed try. `elapsed` is the time since the call began.
    pub fn after(&mut self, trouble: CallFailure, elapsed: Duration) -> RetryDecision {
        self.tries += 1;
        match trouble {
            CallFailure::Final | CallFailure::TimedOut => return RetryDecision::GiveUp,
            CallFailure::NotConnected => {}
            CallFailure::Distrust => self.distrusted += 1,
            CallFailure::Unavailable => {
                // An agent that answers this late had begun the work.
                let since = *self.outage.get_or_insert(elapsed);
                let end = if since < UNAVAILABLE {
                    since + UNAVAILABLE
                } else {
                    self.timeout
                };
                self.limit = self.limit.max(end.min(self.timeout));
            }
            CallFailure::Broken | CallFailure::ShuttingDown => self.limit = self.timeout,
        }

        // Waiting does not make certificates valid.
        if self.distrusted == self.agents {
            return RetryDecision::GiveUp;
        }

        let pause = match self.tries % self.agents {
            0 => self.pause(),
            _ => Duration::ZERO,
        };
        // A silent host can use up `self.limit` alone. So only the timeout ends the first round of tries.
        let limit = if self.tries < self.agents {
            self.timeout
        } else {
            self.limit
        };
        if elapsed + pause < limit {
            RetryDecision::Again(pause)
        } else {
            RetryDecision::GiveUp
        }
    }

    fn pause(&self) -> Duration {
        let rounds = u32::try_from(self.tries / self.agents).unwrap_or(u32::MAX);
        BACKOFF.pause(rounds.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::ErrorDetails;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_next_agent_is_tried_at_once_and_a_round_later_after_a_growing_pause() {
        let mut timeout = RetryBudget::new(3, MINUTE);
        let pauses: Vec<_> = (0..12)
            .map(|_| timeout.after(CallFailure::Broken, MS))
            .collect();
        let again = |ms: u32| RetryDecision::Again(ms * MS);
        assert_eq!(
            pauses,
            [0, 0, 100, 0, 0, 200, 0, 0, 400, 0, 0, 800].map(again),
            "no pause but after every agent was tried"
        );
        assert_eq!(
            (0..300)
                .map(|_| timeout.after(CallFailure::Broken, MS))
                .last(),
            Some(again(1_000))
        );
    }

    #[test]
    fn how_long_depends_on_what_came_back() {
        let limit = |trouble| {
            let mut timeout = RetryBudget::new(1, MINUTE);
            let mut elapsed = Duration::ZERO;
            while let RetryDecision::Again(pause) = timeout.after(trouble, elapsed) {
                elapsed += pause;
            }
            elapsed.as_secs()
        };
        assert_eq!(limit(CallFailure::Final), 0);
        assert_eq!(limit(CallFailure::Distrust), 0);
        assert!((1..=2).contains(&limit(CallFailure::NotConnected)));
        assert!((9..=10).contains(&limit(CallFailure::Unavailable)));
        assert!((58..=60).contains(&limit(CallFailure::Broken)));
    }

    #[test]
    fn once_the_outcome_is_open_a_lost_agent_is_waited_for() {
        let mut timeout = RetryBudget::new(1, MINUTE);
        timeout.after(CallFailure::Broken, MS);
        assert_ne!(
            timeout.after(CallFailure::NotConnected, 30_000 * MS),
            RetryDecision::GiveUp
        );
    }

    #[test]
    fn distrust_of_one_does_not_keep_from_asking_the_others() {
        let mut timeout = RetryBudget::new(2, MINUTE);
        assert_eq!(
            timeout.after(CallFailure::Distrust, MS),
            RetryDecision::Again(Duration::ZERO)
        );
        assert_ne!(
            timeout.after(CallFailure::NotConnected, MS),
            RetryDecision::GiveUp
        );
        assert_eq!(
            timeout.after(CallFailure::Distrust, MS),
            RetryDecision::GiveUp
        );
    }

    #[test]
    fn every_agent_is_tried_although_the_first_ones_are_silent() {
        let mut timeout = RetryBudget::new(3, MINUTE);
        let steps =
            [1, 2, 3].map(|tries| timeout.after(CallFailure::NotConnected, tries * UNREACHED));
        let next = RetryDecision::Again(Duration::ZERO);
        assert_eq!(steps, [next, next, RetryDecision::GiveUp]);
    }

    #[test]
    fn pending_work_is_awaited_again_only_after_a_shutdown() {
        let after = |cause: Option<&str>, elapsed| {
            let metadata = cause.map(|cause| ("cause".to_owned(), cause.to_owned()));
            let details = ErrorDetails::with_error_info(
                "PENDING",
                "forkypig",
                std::collections::HashMap::from_iter(metadata),
            );
            let status = Status::with_error_details(Code::DeadlineExceeded, "not yet", details);
            RetryBudget::new(1, MINUTE).after(classify(&status), elapsed)
        };
        for elapsed in [MS, 57_000 * MS] {
            assert_eq!(after(Some("deadline"), elapsed), RetryDecision::GiveUp);
            assert_eq!(
                after(Some("shutdown"), elapsed),
                RetryDecision::Again(100 * MS)
            );
            assert_eq!(after(None, elapsed), RetryDecision::Again(100 * MS));
        }
    }

    #[test]
    fn an_outage_at_any_moment_ends_no_call_that_was_given_a_time() {
        use CallFailure::{Broken, NotConnected, ShuttingDown, Unavailable};
        for first in [NotConnected, Unavailable, Broken, ShuttingDown] {
            for second in 0..50 {
                let mut budget = RetryBudget::new(1, MINUTE).at_least(MINUTE);
                assert_ne!(
                    budget.after(first, second * 1_000 * MS),
                    RetryDecision::GiveUp
                );
                assert_ne!(
                    budget.after(NotConnected, 58_000 * MS),
                    RetryDecision::GiveUp
                );
                assert_eq!(budget.after(Unavailable, MINUTE), RetryDecision::GiveUp);
            }
        }
    }

    #[test]
    fn an_election_counts_from_its_own_beginning() {
        for (begins, ends) in [(9, 18), (12, 55)] {
            let mut budget = RetryBudget::new(1, MINUTE);
            for second in [begins, ends] {
                let step = budget.after(CallFailure::Unavailable, Duration::from_secs(second));
                assert_ne!(step, RetryDecision::GiveUp);
            }
        }
    }

    #[test]
    fn a_short_timeout_is_the_limit() {
        let mut timeout = RetryBudget::new(1, 50 * MS);
        assert_eq!(
            timeout.after(CallFailure::Broken, MS),
            RetryDecision::GiveUp
        );
    }

    #[test]
    fn kinds_of_trouble() {
        assert_eq!(
            classify(&Status::unavailable("no leader")),
            CallFailure::Unavailable
        );
        assert_eq!(classify(&Status::not_found("x")), CallFailure::Final);
        assert_eq!(
            classify(&Status::cancelled("Timeout expired")),
            CallFailure::TimedOut
        );
        let details = ErrorDetails::with_error_info("HOST_UNFIT", "forkypig", []);
        let incompatible =
            Status::with_error_details(Code::FailedPrecondition, "wrong clock", details);
        assert_eq!(classify(&incompatible), CallFailure::Distrust);
        let broken = Status::from_error(Box::new(std::io::Error::other("reset")));
        assert_eq!(classify(&broken), CallFailure::Broken);
    }
}

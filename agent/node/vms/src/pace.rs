//! Keeps a burst from letting more guests compute than the CPUs can serve.
//!
//! An operation has a higher priority than any guest, and is soon done. Left alone, a node would start all guests of a burst
//! before the first had finished its command. They would share the CPUs, all finish late, and need more CPU time, too: a
//! guest's timers run by the clock. So operations, and the calls to new guests, wait in one line while earlier calls keep the CPUs
//! busy. The requests for the oldest of these guests come first.
//!
//! A call counts only while its guest computes, and only for its first seconds of CPU time. Calls to older guests never wait, so
//! terminals stay responsive. They do not count either, or a client that keeps calling a busy guest would hold the line up for ever.

use std::{collections::BTreeMap, iter::successors, time::Duration};

use common::turns::{Requester, TooLate, Turn, Turns};
use domain::{Millis, OperationId, State, Vm, VmId};
use os::{
    backoff::Backoff,
    process::{ThreadState, cpu_time, threads},
    sizing::Sizing,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

/// A call counts until its guest has computed for this long. A guest that has computed more since its start is not new.
const SHORT_WORK: Duration = Duration::from_secs(2);
/// Nor is a guest new that has run for this long.
const NEW_FOR: Duration = Duration::from_secs(120);
/// A call counts for this long before its guest is seen to compute.
const DELIVERY: Duration = Duration::from_millis(4);
/// A call is forgotten when its guest is seen idle after this time.
const SETTLED: Duration = Duration::from_millis(50);
/// The longest wait of the first request in a line.
const LONGEST_WAIT: Duration = Duration::from_secs(2);
/// Time after which the next operation, or the next new guest, no longer waits for an earlier one.
pub const LONGEST_TURN: Duration = Duration::from_secs(3);
const POLLS: Backoff = Backoff::from_millis(2, 20);

#[derive(Debug)]
pub struct Pace {
    /// The latest call to each guest, by the id of its process.
    calls: Mutex<BTreeMap<u32, Call>>,
    /// An operation keeps its turn, and a call only passes through.
    turns: Turns,
}

#[derive(Debug, Clone, Copy)]
struct Call {
    begun: Instant,
    /// The CPU time of the process at the beginning.
    cpu_time: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            calls: Mutex::default(),
            turns: Turns::new(Sizing::here().turns, LONGEST_TURN).with_breaks(),
        }
    }
}

/// Describes a request of `owner` that concerns `vm`. A new VM has the seniority of its job, which began with the creation of
/// the VM, or of the new VM that it was forked from.
pub fn requester<'a>(
    owner: &'a str,
    vm: Option<VmId>,
    state: &State,
    now: Millis,
) -> Requester<'a> {
    let forked_from = |vm: &Vm| {
        let fork = OperationId::of_child(vm.id, vm.place?.index);
        state.vms.get(&state.operations.get(&fork)?.vm?)
    };
    let job = successors(vm.and_then(|id| state.vms.get(&id)), |vm| forked_from(vm));
    let ages = job.map(|vm| Duration::from_millis(now.saturating_sub(vm.created_at)));
    Requester {
        owner,
        seniority: ages
            .take_while(|age| *age < NEW_FOR)
            .last()
            .unwrap_or_default(),
    }
}

impl Pace {
    /// Counts a call to the guest in process `pid`, if that is new. The guest has run for `age`. The call first waits for its turn,
    /// but at most for `limit`.
    pub async fn begin_call(&self, by: Requester<'_>, pid: u32, age: Duration, limit: Duration) {
        let Some(cpu_time) = cpu_time(pid)
            .ok()
            .filter(|used| age < NEW_FOR && *used < SHORT_WORK)
        else {
            return;
        };
        let _turn = if qemu::host::is_busy().unwrap_or(false) {
            timeout(limit, self.take_turn(by)).await.ok()
        } else {
            None
        };

        let mut calls = self.calls.lock();
        calls.retain(|_, call| call.begun.elapsed() < NEW_FOR);
        calls.insert(
            pid,
            Call {
                begun: Instant::now(),
                cpu_time,
            },
        );
    }

    /// Waits for a turn, and then for the CPUs.
    pub async fn take_turn(&self, by: Requester<'_>) -> Turn {
        self.turns.take_after(by, self.wait_for_cpus()).await
    }

    /// Like [`Self::take_turn`], but gives up if that would take longer than `limit`.
    pub async fn take_turn_within(
        &self,
        by: Requester<'_>,
        limit: Duration,
    ) -> Result<Turn, TooLate> {
        self.turns
            .take_within(by, self.wait_for_cpus(), limit)
            .await
    }

    /// Waits while more calls compute than there are CPUs.
    async fn wait_for_cpus(&self) {
        let arrived = Instant::now();
        let mut polls = POLLS.start();
        while self.is_crowded() && arrived.elapsed() < LONGEST_WAIT {
            sleep(polls.next_pause()).await;
        }
    }

    fn is_crowded(&self) -> bool {
        let cpus = Sizing::here().processors;
        let calls = self.calls.lock().clone();
        if calls.len() <= cpus {
            return false;
        }

        let mut calls = Vec::from_iter(calls);
        calls.sort_unstable_by_key(|(_, call)| call.begun.elapsed());
        let mut computing = calls.into_iter().filter(|(pid, call)| {
            let counts = call.counts(*pid);
            if !counts && call.begun.elapsed() > SETTLED {
                self.calls
                    .lock()
                    .extract_if(pid..=pid, |_, latest| latest.begun == call.begun)
                    .count();
            }
            counts
        });
        computing.nth(cpus).is_some()
    }
}

impl Call {
    /// False also if the process has ended.
    fn counts(&self, pid: u32) -> bool {
        let is_short = || cpu_time(pid).is_ok_and(|now| now < self.cpu_time + SHORT_WORK);
        let computes = || {
            threads(pid).is_ok_and(|all| {
                all.values()
                    .any(|thread| thread.state == ThreadState::Runnable)
            })
        };
        self.begun.elapsed() < DELIVERY || is_short() && computes()
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// Processes in the place of guests, one more than there are CPUs.
    struct Guests(Vec<Child>);

    impl Guests {
        async fn called(pace: &Pace, script: &str) -> Self {
            let mut guests = Self(Vec::new());
            for _ in 0..=Sizing::here().processors {
                let child = Command::new("sh").args(["-c", script]).spawn().unwrap();
                guests.0.push(child);
            }
            guests.call(pace).await;
            guests
        }

        async fn call(&self, pace: &Pace) {
            for child in &self.0 {
                pace.begin_call("ann".into(), child.id(), Duration::ZERO, Duration::ZERO)
                    .await;
            }
        }
    }

    impl Drop for Guests {
        fn drop(&mut self) {
            for child in &mut self.0 {
                child.kill().and(child.wait()).unwrap();
            }
        }
    }

    async fn until_spare_cpus(pace: &Pace) {
        let spare = async {
            while pace.is_crowded() {
                sleep(SETTLED).await;
            }
        };
        timeout(Duration::from_secs(60), spare).await.unwrap();
    }

    #[tokio::test]
    async fn calls_count_while_they_compute_but_not_for_ever() {
        let pace = Pace::default();
        let _idle = Guests::called(&pace, "exec sleep 600").await;
        until_spare_cpus(&pace).await;

        let pace = Pace::default();
        let busy = Guests::called(&pace, "while :; do :; done").await;
        sleep(2 * DELIVERY).await;
        assert!(pace.is_crowded());

        // Further calls give a guest no more time.
        let polled = async {
            while pace.is_crowded() {
                sleep(SETTLED).await;
                busy.call(&pace).await;
            }
        };
        timeout(Duration::from_secs(120), polled).await.unwrap();
    }
}

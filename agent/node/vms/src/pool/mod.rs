//! The pool of ready forks: complete children of a snapshot that are started, loaded and paused. A fork takes one,
//! gives it its name, and starts the guest.
//!
//! Until then, a ready fork belongs to no VM. It has an id, a folder, a user id and an overlay of its own. Its record
//! says that its guest never ran, so a later agent that finds it after a crash deletes it.

mod plan;
mod refill;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::host::Host;
use domain::{SnapshotId, VmId};
use futures::future::join_all;
use os::failpoint;
use parking_lot::Mutex;
use storage::pins::FilePin;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::VmHandle;

pub use self::refill::Refill;

/// How long a fork counts as recent.
const RECENT: Duration = Duration::from_secs(120);
/// Interval between two checks without news, because memory may have become short.
const TICK: Duration = Duration::from_secs(1);
/// How long no forks of a snapshot are prepared after one failed or ended unexpectedly.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// A ready fork that belongs to no VM.
#[derive(Debug)]
pub struct ReadyFork {
    /// Its temporary id.
    pub id: VmId,
    /// Its task.
    pub handle: VmHandle,
    _pin: FilePin,
}

impl ReadyFork {
    fn is_alive(&self) -> bool {
        self.handle.pid() != 0
    }
}

/// A process that is being killed.
#[derive(Debug)]
struct Leaving {
    handle: VmHandle,
    _pin: FilePin,
}

impl From<ReadyFork> for Leaving {
    fn from(member: ReadyFork) -> Self {
        Self {
            handle: member.handle,
            _pin: member._pin,
        }
    }
}

/// Limits of a node's pool.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum number of forks prepared for snapshots that are forked often.
    pub automatic: u32,
    /// Whether a zygote is kept warm while the node has VMs or snapshots.
    pub spare_zygote: bool,
    /// Memory that must stay free, in bytes.
    pub reserve: u64,
}

/// All ready forks of a node.
#[derive(Debug)]
pub struct Pool {
    bounds: Bounds,
    members: Mutex<BTreeMap<SnapshotId, Vec<ReadyFork>>>,
    /// Processes that are being killed.
    leaving: Mutex<Vec<Leaving>>,
    forked: Mutex<BTreeMap<SnapshotId, Vec<Instant>>>,
    /// Snapshots for which a fork could not be prepared, and when.
    failed: Mutex<BTreeMap<SnapshotId, Instant>>,
    changed: Notify,
}

impl Pool {
    /// Creates an empty pool.
    pub fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            members: Mutex::default(),
            leaving: Mutex::default(),
            forked: Mutex::default(),
            failed: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Number of ready forks for each snapshot.
    pub fn ready(&self) -> Vec<(SnapshotId, u32)> {
        let members = self.members.lock();
        members
            .iter()
            .map(|(id, forks)| {
                let alive = forks.iter().filter(|fork| fork.is_alive());
                (*id, alive.count() as u32)
            })
            .collect()
    }

    /// Takes up to `count` ready forks of a snapshot. The caller must return unused ones with [`Pool::give_back`].
    pub fn take(&self, snapshot: SnapshotId, count: u32) -> Vec<ReadyFork> {
        self.forked
            .lock()
            .entry(snapshot)
            .or_default()
            .push(Instant::now());
        let mut members = self.members.lock();
        let Some(forks) = members.get_mut(&snapshot) else {
            return Vec::new();
        };
        let (mut alive, dead): (Vec<_>, Vec<_>) = forks.drain(..).partition(ReadyFork::is_alive);
        let rest = alive.split_off(alive.len().min(count as usize));
        *forks = rest.into_iter().chain(dead).collect();
        alive
    }

    /// Returns unused forks to the pool.
    pub fn give_back(&self, snapshot: SnapshotId, taken: Vec<ReadyFork>) {
        if !taken.is_empty() {
            self.members
                .lock()
                .entry(snapshot)
                .or_default()
                .extend(taken);
        }
        self.wake();
    }

    /// Ends a fork that was taken and must not be used.
    pub fn discard(&self, fork: ReadyFork) {
        self.leaving.lock().push(fork.into());
        self.wake();
    }

    /// Wakes the pool's task, because forks were taken or an operation has ended.
    pub fn wake(&self) {
        self.changed.notify_one();
    }

    fn recent(&self) -> BTreeMap<SnapshotId, u32> {
        let mut forked = self.forked.lock();
        forked.retain(|_, times| {
            times.retain(|at| at.elapsed() < RECENT);
            !times.is_empty()
        });
        forked
            .iter()
            .map(|(id, times)| (*id, times.len() as u32))
            .collect()
    }

    /// Number of ready forks for which there is memory, including the existing ones.
    fn room(&self, host: &Host, existing: usize) -> u32 {
        match host.memory_budget() {
            Ok(budget) => plan::room(budget.available, self.bounds.reserve, existing as u32),
            Err(error) => {
                tracing::warn!(%error, "cannot read the free memory: no forks are prepared");
                0
            }
        }
    }

    /// Pauses a snapshot for a while, so that one that cannot be loaded does not block the others.
    fn note_failure(&self, snapshot: SnapshotId, problem: &str) {
        tracing::warn!(%snapshot, problem, "cannot prepare a fork");
        self.failed.lock().insert(snapshot, Instant::now());
    }

    fn failing(&self) -> BTreeSet<SnapshotId> {
        let mut failed = self.failed.lock();
        failed.retain(|_, at| at.elapsed() < AFTER_FAILURE);
        failed.keys().copied().collect()
    }

    /// Removes members that are not wanted. Returns the snapshot of each missing one, repeated for each missing member.
    fn compare(&self, targets: &BTreeMap<SnapshotId, u32>) -> Vec<SnapshotId> {
        let mut leaving = Vec::new();
        let mut members = self.members.lock();
        for (snapshot, forks) in members.iter_mut() {
            let keep = targets.get(snapshot).copied().unwrap_or_default() as usize;
            let (mut alive, dead): (Vec<_>, Vec<_>) =
                forks.drain(..).partition(ReadyFork::is_alive);
            if !dead.is_empty() {
                self.note_failure(*snapshot, "its process ended by itself");
            }
            leaving.extend(dead);
            leaving.extend(alive.split_off(alive.len().min(keep)));
            *forks = alive;
        }
        members.retain(|_, forks| !forks.is_empty());
        self.leaving
            .lock()
            .extend(leaving.into_iter().map(Leaving::from));

        let failing = self.failing();
        targets
            .iter()
            .filter(|(snapshot, _)| !failing.contains(snapshot))
            .flat_map(|(snapshot, count)| {
                let existing = members.get(snapshot).map_or(0, Vec::len);
                std::iter::repeat_n(*snapshot, (*count as usize).saturating_sub(existing))
            })
            .collect()
    }

    /// Kills the processes that have left the pool. Returns when they have ended, or after a time limit; the next call
    /// tries again. The result is `true` if a process has ended.
    async fn end_leaving(&self) -> bool {
        let handles: Vec<VmHandle> = self
            .leaving
            .lock()
            .iter()
            .map(|leaving| leaving.handle.clone())
            .collect();
        let ending = handles.iter().map(|handle| async {
            handle.destroy().await;
            handle.gone().await;
        });
        if timeout(TICK, join_all(ending)).await.is_err() {
            tracing::warn!("ready forks do not end; trying again");
        }

        let mut leaving = self.leaving.lock();
        let before = leaving.len();
        leaving.retain(|leaving| !leaving.handle.is_gone());
        let ended = leaving.len() < before;
        if ended {
            failpoint::reached("pool.given-up");
        }
        ended
    }

    /// Kills all processes of the pool, so that none of them outlives an orderly end of the agent.
    pub async fn close(&self) {
        let all = std::mem::take(&mut *self.members.lock());
        let members = all.into_values().flatten().map(Leaving::from);
        self.leaving.lock().extend(members);
        self.end_leaving().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_does_not_load_is_left_alone_for_a_while_and_the_others_are_not() {
        let pool = Pool::new(Bounds {
            automatic: 0,
            spare_zygote: false,
            reserve: 0,
        });
        let (bad, good) = (SnapshotId(1), SnapshotId(2));
        let targets = BTreeMap::from([(bad, 2), (good, 1)]);
        pool.note_failure(bad, "it is damaged");
        assert_eq!(pool.compare(&targets), [good]);
        tokio::time::advance(AFTER_FAILURE).await;
        assert_eq!(pool.compare(&targets), [bad, bad, good]);
    }
}

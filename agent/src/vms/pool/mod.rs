//! The pool of prepared forks: complete children of a snapshot that are started, loaded and paused. A fork takes one,
//! gives it its name, and starts the guest.
//!
//! Until then, a pool member belongs to no VM. It has an id, a folder, a user id and an overlay of its own. Its record
//! says that its guest never ran, so a later agent that finds it after a crash deletes it.

mod blank;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use qemu::{checksum::CheckedStream, failpoint};
use raft::{
    state::{SnapshotId, State, VmId},
    ticks::next_tick,
};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use ulid::Ulid;

use self::blank::Blanks;
use super::{
    VmHandle,
    command::Command,
    fork::{Parts, start_new_child},
    launch::{self, Child, Kind},
};
use crate::{
    storage::names,
    vms::{fork::errors::OperationError, hypervisor::Hypervisor},
};

pub use self::blank::Blank;

/// How long a fork counts as recent.
const RECENT: Duration = Duration::from_secs(120);
/// Interval between two checks without news, because memory may have become short.
const TICK: Duration = Duration::from_secs(1);
/// Minimum pause after a check that news have caused.
const PACE: Duration = Duration::from_millis(20);
/// How long no forks of a snapshot are prepared after one failed or ended unexpectedly.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// A prepared fork that belongs to no VM.
#[derive(Debug)]
pub struct Member {
    /// Its temporary id.
    pub id: VmId,
    /// Its task.
    pub handle: VmHandle,
    _hold: Hold,
}

impl Member {
    fn is_alive(&self) -> bool {
        self.handle.pid() != 0
    }
}

/// A process that is being killed.
#[derive(Debug)]
struct Leaving {
    handle: VmHandle,
    _hold: Option<Hold>,
}

impl From<Member> for Leaving {
    fn from(member: Member) -> Self {
        Self {
            handle: member.handle,
            _hold: Some(member._hold),
        }
    }
}

impl From<Blank> for Leaving {
    fn from(blank: Blank) -> Self {
        Self {
            handle: blank.handle,
            _hold: None,
        }
    }
}

/// Held while a process may have a snapshot's files open: see [`Pool::held`].
type Hold = Arc<()>;

/// Limits of a node's pool.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// Maximum number of forks prepared for snapshots that are forked often.
    pub unasked: u32,
    /// Number of waiting processes that belong to no snapshot.
    pub blank: u32,
    /// Memory that must stay free, in bytes.
    pub reserve: u64,
}

/// All prepared forks of a node.
#[derive(Debug)]
pub struct Pool {
    bounds: Bounds,
    members: Mutex<BTreeMap<SnapshotId, Vec<Member>>>,
    /// Processes that are being killed.
    leaving: Mutex<Vec<Leaving>>,
    /// Waiting processes that belong to no snapshot yet.
    blanks: Blanks,
    holds: Mutex<BTreeMap<SnapshotId, Hold>>,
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
            blanks: Blanks::new(bounds.blank),
            holds: Mutex::default(),
            forked: Mutex::default(),
            failed: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn members(&self) -> MutexGuard<'_, BTreeMap<SnapshotId, Vec<Member>>> {
        lock(&self.members)
    }

    /// Snapshots whose files may be open in a process of the pool. These files must not be removed.
    pub fn held(&self) -> BTreeSet<SnapshotId> {
        let mut holds = lock(&self.holds);
        holds.retain(|_, hold| Arc::strong_count(hold) > 1);
        holds.keys().copied().collect()
    }

    fn hold(&self, snapshot: SnapshotId) -> Hold {
        Arc::clone(lock(&self.holds).entry(snapshot).or_default())
    }

    /// Number of prepared forks for each snapshot.
    pub fn ready(&self) -> Vec<(SnapshotId, u32)> {
        let members = self.members();
        let alive = |of: &Vec<Member>| of.iter().filter(|member| member.is_alive()).count() as u32;
        members.iter().map(|(id, of)| (*id, alive(of))).collect()
    }

    /// Takes up to `count` prepared forks of a snapshot. The caller must return unused ones with [`Pool::give_back`].
    pub fn take(&self, snapshot: SnapshotId, count: u32) -> Vec<Member> {
        lock(&self.forked)
            .entry(snapshot)
            .or_default()
            .push(Instant::now());
        let mut members = self.members();
        let Some(of) = members.get_mut(&snapshot) else {
            return Vec::new();
        };
        let (alive, dead): (Vec<_>, Vec<_>) = of.drain(..).partition(Member::is_alive);
        let mut alive = alive;
        let rest = alive.split_off(alive.len().min(count as usize));
        *of = rest.into_iter().chain(dead).collect();
        alive
    }

    /// Ensures that a process of this kind is waiting, for a child that will soon be created here.
    pub async fn expect_blank(&self, hypervisor: &Arc<Hypervisor>, kind: Kind) {
        self.blanks.expect(hypervisor, kind).await;
    }

    /// Takes a waiting process of this kind, if there is one.
    pub fn take_blank(&self, kind: &Kind) -> Option<Blank> {
        self.blanks.take(kind)
    }

    /// Returns unused forks to the pool.
    pub fn give_back(&self, snapshot: SnapshotId, taken: Vec<Member>) {
        if !taken.is_empty() {
            self.members().entry(snapshot).or_default().extend(taken);
        }
        self.look_again();
    }

    /// Wakes the pool's task, because forks were taken or an operation has ended.
    pub fn look_again(&self) {
        self.changed.notify_one();
    }

    fn recent(&self) -> BTreeMap<SnapshotId, u32> {
        let mut forked = lock(&self.forked);
        forked.retain(|_, times| {
            times.retain(|at| at.elapsed() < RECENT);
            !times.is_empty()
        });
        forked
            .iter()
            .map(|(id, times)| (*id, times.len() as u32))
            .collect()
    }

    /// Number of pool members for which there is memory, including the existing ones.
    fn room(&self, there: usize) -> u32 {
        match qemu::host::available_memory() {
            Ok(free) => plan::room(free, self.bounds.reserve, there as u32),
            Err(error) => {
                tracing::warn!(%error, "cannot read the free memory: no forks are prepared");
                0
            }
        }
    }

    /// Pauses a snapshot for a while, so that one that cannot be loaded does not block the others.
    fn note_failure(&self, snapshot: SnapshotId, problem: &str) {
        tracing::warn!(%snapshot, problem, "cannot prepare a fork");
        lock(&self.failed).insert(snapshot, Instant::now());
    }

    fn failing(&self) -> BTreeSet<SnapshotId> {
        let mut failed = lock(&self.failed);
        failed.retain(|_, at| at.elapsed() < AFTER_FAILURE);
        failed.keys().copied().collect()
    }

    /// Removes members that are not wanted. Returns the snapshot of each missing one, repeated for each missing member.
    fn compare(&self, wanted: &BTreeMap<SnapshotId, u32>) -> Vec<SnapshotId> {
        let mut leaving = Vec::new();
        let mut members = self.members();
        for (snapshot, of) in members.iter_mut() {
            let keep = wanted.get(snapshot).copied().unwrap_or_default() as usize;
            let (mut alive, dead): (Vec<_>, Vec<_>) = of.drain(..).partition(Member::is_alive);
            if !dead.is_empty() {
                self.note_failure(*snapshot, "its process ended by itself");
            }
            leaving.extend(dead);
            leaving.extend(alive.split_off(alive.len().min(keep)));
            *of = alive;
        }
        members.retain(|_, of| !of.is_empty());
        lock(&self.leaving).extend(leaving.into_iter().map(Leaving::from));
        let failing = self.failing();
        let missing = |(snapshot, count): (&SnapshotId, &u32)| {
            let there = members.get(snapshot).map_or(0, Vec::len);
            std::iter::repeat_n(*snapshot, (*count as usize).saturating_sub(there))
        };
        wanted
            .iter()
            .filter(|(snapshot, _)| !failing.contains(snapshot))
            .flat_map(missing)
            .collect()
    }

    /// Kills the processes that have left the pool. Returns when they have ended, or after a time limit; the next call
    /// tries again. The result is `true` if a process has ended.
    async fn end_leaving(&self) -> bool {
        let handles: Vec<VmHandle> = lock(&self.leaving)
            .iter()
            .map(|leaving| leaving.handle.clone())
            .collect();
        let ending = handles.iter().map(|handle| async {
            // If its task has ended, there is nothing to destroy.
            let _gone = handle.tell(Command::Destroy).await;
            handle.gone().await;
        });
        if timeout(TICK, join_all(ending)).await.is_err() {
            tracing::warn!("prepared forks do not end; trying again");
        }
        let mut leaving = lock(&self.leaving);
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
        let all = std::mem::take(&mut *self.members());
        let members = all.into_values().flatten().map(Leaving::from);
        let blanks = self.blanks.take_all().into_iter().map(Leaving::from);
        lock(&self.leaving).extend(members.chain(blanks));
        self.end_leaving().await;
    }
}

fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    // A poisoned lock is harmless: all changes are single insertions and removals.
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps the pool filled. Runs until the agent ends.
pub async fn run(hypervisor: Arc<Hypervisor>) {
    let mut published = hypervisor.cluster.raft.published();
    let mut pressure = hypervisor.host.density.pressure();
    let mut had_news = true;
    loop {
        let state = Arc::clone(&published.borrow_and_update().view);
        if step(&hypervisor, &state).await {
            continue;
        }
        // The pool is not urgent, so collect further changes for one check.
        if had_news {
            sleep(PACE).await;
        }
        had_news = tokio::select! {
            () = hypervisor.cancel.cancelled() => return,
            changed = published.changed() => if changed.is_ok() { true } else { return },
            () = hypervisor.pool.changed.notified() => true,
            // The pressure is published at each of its own checks, which are rare enough.
            changed = pressure.changed() => if changed.is_ok() { false } else { return },
            () = next_tick(TICK) => false,
        };
    }
}

/// Removes members that are not wanted, and prepares missing ones. Returns `true` if more work is waiting.
async fn step(hypervisor: &Arc<Hypervisor>, state: &Arc<State>) -> bool {
    let pool = &hypervisor.pool;
    let there: usize = pool.members().values().map(Vec::len).sum();
    // When memory is short, prepared forks are discarded before any running VM is affected.
    let room = if hypervisor.host.density.is_short() {
        0
    } else {
        pool.room(there)
    };
    let wanted = plan::wanted(
        state,
        hypervisor.cluster.here(),
        &pool.recent(),
        pool.bounds.unasked,
        room,
    );
    let missing = pool.compare(&wanted);
    let (leaving, blank) = pool.blanks.compare(state, hypervisor, room > 0);
    lock(&pool.leaving).extend(leaving.into_iter().map(Leaving::from));
    if pool.end_leaving().await {
        // Files that were held may now be removed.
        hypervisor.wake.notify_one();
    }
    // Running forks have priority. Their end wakes this task.
    if hypervisor.cancel.is_cancelled() || !hypervisor.forks.is_idle() {
        return false;
    }
    if missing.is_empty() {
        return match blank {
            Some(kind) => match pool.blanks.make(hypervisor, kind, true).await {
                Ok(()) => true,
                Err(problem) => {
                    tracing::warn!(
                        problem = problem.reason(),
                        "cannot start a process in advance; trying again later"
                    );
                    false
                }
            },
            None => false,
        };
    }
    let together = std::thread::available_parallelism().map_or(2, usize::from);
    let mut making = JoinSet::new();
    for snapshot in missing.iter().take(together) {
        let (hypervisor, state, snapshot) = (Arc::clone(hypervisor), Arc::clone(state), *snapshot);
        making.spawn(async move { (snapshot, make(&hypervisor, &state, snapshot).await) });
    }
    while let Some(made) = making.join_next().await {
        match made {
            Ok((snapshot, Ok(member))) => {
                pool.members().entry(snapshot).or_default().push(member);
            }
            Ok((snapshot, Err(problem))) => pool.note_failure(snapshot, &problem.reason()),
            Err(panic) => {
                tracing::error!(%panic, "preparing a fork has panicked");
                return false;
            }
        }
    }
    missing.len() > together
}

/// Starts and loads a fork of the snapshot.
async fn make(
    hypervisor: &Arc<Hypervisor>,
    state: &State,
    id: SnapshotId,
) -> Result<Member, OperationError> {
    let hold = hypervisor.pool.hold(id);
    let gone = "its snapshot is gone";
    let snapshot = state.snapshots.get(&id).ok_or(gone)?;
    let content = snapshot.content.as_ref().ok_or(gone)?;
    let hardware =
        launch::snapshot_hardware(&snapshot.spec, content, &hypervisor.host.fitness.now())?;
    let child = Child {
        id: VmId(Ulid::new().0),
        boot: 1,
        spec: snapshot.spec.clone(),
    };
    hypervisor.storage.fetch_image(snapshot.spec.image).await?;
    hypervisor.storage.store.check_usable(id, content)?;
    let parts = Parts::of(hypervisor, content)?;
    let started = async {
        let check = CheckedStream::check(&hypervisor.vms.engine().bases, names::stream(content));
        let (stream, ()) = tokio::try_join!(
            async {
                check.await.map_err(|unfit| {
                    hypervisor.storage.store.note_unfit(&unfit);
                    OperationError::from(Arc::new(unfit))
                })
            },
            async { start_new_child(hypervisor, &child, hardware, &parts).await },
        )?;
        let handle = hypervisor.vms.get(child.id).ok_or(gone)?;
        handle.ask(|done| Command::Load { stream, done }).await??;
        Ok::<_, OperationError>(handle)
    };
    let result = started.await;
    let member = |handle| Member {
        id: child.id,
        handle,
        _hold: hold,
    };
    match result {
        Ok(handle) => {
            failpoint::reached("pool.made");
            Ok(member(handle))
        }
        Err(problem) => {
            let begun = hypervisor.vms.get(child.id).map(member).map(Leaving::from);
            lock(&hypervisor.pool.leaving).extend(begun);
            Err(problem)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_does_not_load_is_left_alone_for_a_while_and_the_others_are_not() {
        let pool = Pool::new(Bounds {
            unasked: 0,
            blank: 0,
            reserve: 0,
        });
        let (bad, good) = (SnapshotId(1), SnapshotId(2));
        let wanted = BTreeMap::from([(bad, 2), (good, 1)]);
        pool.note_failure(bad, "it is damaged");
        assert_eq!(pool.compare(&wanted), [good]);
        tokio::time::advance(AFTER_FAILURE).await;
        assert_eq!(pool.compare(&wanted), [bad, bad, good]);
    }

    #[test]
    fn files_are_held_until_the_last_that_may_have_them_open_is_gone() {
        let pool = Pool::new(Bounds {
            unasked: 0,
            blank: 0,
            reserve: 0,
        });
        let (first, second) = (pool.hold(SnapshotId(1)), pool.hold(SnapshotId(1)));
        drop(first);
        assert_eq!(pool.held(), BTreeSet::from([SnapshotId(1)]));
        drop(second);
        assert_eq!(pool.held(), BTreeSet::new());
    }
}

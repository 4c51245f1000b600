//! Keeps the pool filled, and a zygote warm.

use std::{sync::Arc, time::Duration};

use common::{cluster::Cluster, host::Host};
use domain::{SnapshotId, State, VmId};
use futures::future::join_all;
use os::{failpoint, sizing::Sizing, ticks::next_tick};
use storage::{Storage, files::FileSet, names::stream_name};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;
use ulid::Ulid;

use super::{Leaving, Pool, ReadyFork, TICK, plan};
use crate::{
    Vms,
    command::VmCommand,
    errors::OperationError,
    launch::{self, Child},
    launcher::Launcher,
};

/// Minimum pause after a check that news have caused.
const PACE: Duration = Duration::from_millis(20);

/// While operations run, the pool rests as long as its last refill took, and at least this long.
const SHORTEST_REST: Duration = Duration::from_millis(250);

/// The task that fills the pool.
#[derive(Debug)]
pub struct Refill {
    pub pool: Arc<Pool>,
    /// Starts the processes.
    pub launcher: Arc<Launcher>,
    pub cluster: Arc<Cluster>,
    pub host: Arc<Host>,
    /// The files of snapshots.
    pub storage: Arc<Storage>,
    pub vms: Arc<Vms>,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
}

impl Refill {
    /// Runs until the agent ends. Yields to operations, but for no more than half the time. `is_idle` says that none
    /// runs.
    pub async fn run(self, is_idle: impl Fn() -> bool) {
        let mut published = self.cluster.raft.published();
        let mut pressure = self.host.density.pressure();
        let mut had_news = true;
        let mut rest = SHORTEST_REST;
        let mut due = None;
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);
            let missing = self.tidy(&state).await;

            let now = Instant::now();
            if missing.is_empty() || self.cancel.is_cancelled() {
                due = None;
            } else if is_idle() || *due.get_or_insert(now + rest) <= now {
                let has_more = self.add_members(&state, &missing).await;
                rest = now.elapsed().max(SHORTEST_REST);
                due = None;
                if has_more {
                    continue;
                }
            }

            // The pool is not urgent, so collect further changes for one check.
            if had_news {
                sleep(PACE).await;
            }
            had_news = tokio::select! {
                () = self.cancel.cancelled() => return,
                changed = published.changed() => if changed.is_ok() { true } else { return },
                () = self.pool.changed.notified() => true,
                // The pressure is published at each of its own checks, which are rare enough.
                changed = pressure.changed() => if changed.is_ok() { false } else { return },
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => false,
                () = next_tick(TICK) => false,
            };
        }
    }

    /// Removes ready forks that are not wanted. Returns the snapshot of each missing one.
    async fn tidy(&self, state: &State) -> Vec<SnapshotId> {
        let pool = &self.pool;

        let count = pool.members.lock().values().map(Vec::len).sum();
        // When memory is short, ready forks are discarded before any running VM is affected.
        let room = if self.host.density.is_short() {
            0
        } else {
            pool.room(&self.host, count)
        };
        let targets = plan::wanted(
            state,
            self.cluster.here(),
            &pool.recent(),
            pool.bounds.automatic,
            room,
        );

        let missing = pool.compare(&targets);
        self.keep_spare_zygote(state, room > 0);
        self.tidy_fork_servers(state);
        if pool.end_leaving().await {
            // Files that were pinned may now be removed.
            self.wake.notify_one();
        }
        missing
    }

    fn tidy_fork_servers(&self, state: &State) {
        let is_here = |id: &str| {
            let snapshot = id.parse().ok().and_then(|id| state.snapshots.get(&id));
            // A capture is reported after its fork server has started.
            snapshot.is_some_and(|snapshot| {
                snapshot.content.is_none() || snapshot.nodes.contains(&self.cluster.here())
            })
        };
        self.vms
            .engine()
            .fork_servers
            .tidy(self.host.density.is_short(), is_here);
    }

    /// Keeps a spare zygote once the cluster has anything to fork, and while memory is not short.
    fn keep_spare_zygote(&self, state: &State, has_room: bool) {
        let engine = self.vms.engine();
        let expects_forks = !state.vms.is_empty() || !state.snapshots.is_empty();

        if self.pool.bounds.spare_zygote && expects_forks && has_room {
            // The start of a fork will meet and report the same problem.
            if let Err(error) = engine.keep_spare_zygote() {
                tracing::debug!(%error, "cannot start a spare zygote");
            }
        } else if let Some(zygotes) = &engine.zygotes {
            zygotes.drop_spare();
        }
    }

    /// Prepares the first few of the `missing` forks. Returns `true` if more are missing.
    async fn add_members(&self, state: &State, missing: &[SnapshotId]) -> bool {
        let pool = &self.pool;
        let at_once = Sizing::here().refills;
        let making = missing.iter().take(at_once).map(|snapshot| async {
            match self.make(state, *snapshot).await {
                Ok(member) => pool
                    .members
                    .lock()
                    .entry(*snapshot)
                    .or_default()
                    .push(member),
                Err(problem) => pool.note_failure(*snapshot, &problem.reason()),
            }
        });
        join_all(making).await;
        missing.len() > at_once
    }

    /// Starts and loads a fork of the snapshot.
    async fn make(&self, state: &State, id: SnapshotId) -> Result<ReadyFork, OperationError> {
        let snapshot = state
            .snapshots
            .get(&id)
            .ok_or(OperationError::SnapshotGone)?;
        let content = snapshot
            .content
            .as_ref()
            .ok_or(OperationError::SnapshotGone)?;

        // The process's record protects its memory and its disk. Pinned memory could not be trimmed.
        let pin = self.storage.pins.pin_for(id);
        pin.add(&FileSet {
            streams: [stream_name(content.stream).0].into(),
            ..FileSet::default()
        });

        let hardware =
            launch::snapshot_hardware(&snapshot.spec, content, &self.host.fitness.now())?;
        let child = Child {
            id: VmId(Ulid::generate().0),
            boot: 1,
            spec: snapshot.spec.clone(),
            // Anybody with whom the snapshot is shared may get this fork.
            owner: None,
        };

        self.storage.fetch_image(snapshot.spec.image).await?;
        self.storage.snapshots.check_usable(id, content)?;
        let backing = self.launcher.backing(content)?;

        let loaded = async {
            let (stream, ()) = tokio::try_join!(
                async { Ok(self.launcher.check_stream(content).result.await?) },
                self.launcher.start_new(&child, hardware, &backing),
            )?;
            let handle = self.vms.get(child.id).ok_or(OperationError::SnapshotGone)?;
            handle
                .ask(|done| VmCommand::Load { stream, done })
                .await??;
            let _gone = handle.tell(VmCommand::Prefault).await;
            Ok(handle)
        };

        match loaded.await {
            Ok(handle) => {
                failpoint::reached("pool.made");
                Ok(ReadyFork {
                    id: child.id,
                    handle,
                    _pin: pin,
                })
            }
            Err(problem) => {
                let begun = self
                    .vms
                    .get(child.id)
                    .map(|handle| Leaving { handle, _pin: pin });
                self.pool.leaving.lock().extend(begun);
                Err(problem)
            }
        }
    }
}

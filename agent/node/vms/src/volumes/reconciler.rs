//! Brings this node's servers and folders in line with the state. Each volume is reconciled in a task of its own, so that a
//! file system that hangs delays no other volume.

use std::{io, path::Path, sync::Arc, time::Duration};

use common::{blocking::blocking, tasks::TaskTracker};
use domain::{ObjectId, ReportVolumeFolder, ReportVolumeUsage, State, Volume, VolumeId};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use volume::control::Status;

use super::{
    directories::Folders,
    errors::VolumeError,
    leftovers,
    routes::Volumes,
    servers::Servers,
    slots::{INTERVAL, RoundResult, Slot},
    trash::Trash,
};

/// Shortest time between two looks at the state.
const PAUSE: Duration = Duration::from_millis(50);
/// A server without clients and deleted files ends after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Shortest time between two reports of sizes.
const USAGE_INTERVAL: Duration = Duration::from_secs(3);
/// Time between two looks at the shared folder.
const SHARED_INTERVAL: Duration = Duration::from_secs(10);
/// Time between two searches for the remains of deletions and moves.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Clone)]
pub struct VolumeReconciler {
    servers: Arc<Servers>,
    /// Notified when a deletion has failed.
    has_trash: Arc<Notify>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

impl VolumeReconciler {
    pub fn new(volumes: &Volumes) -> Self {
        Self {
            servers: volumes.servers.clone(),
            has_trash: Arc::default(),
            cancel: volumes.cancel.clone(),
            tasks: volumes.tasks.clone(),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(self) {
        let cluster = &self.servers.cluster;
        cluster.catch_up().await;
        if cluster.has_caught_up() {
            tokio::join!(
                self.schedule_rounds(),
                self.watch_shared_folder(),
                self.sweep_periodically()
            );
        }
    }

    async fn schedule_rounds(&self) {
        let Servers { cluster, slots, .. } = &*self.servers;
        let mut published = cluster.raft.published();
        let mut next_report = Instant::now();
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);
            for (object, tombstone) in state.tombstones.iter() {
                if let ObjectId::Volume(id) = object
                    && tombstone.nodes.contains(&cluster.here())
                {
                    slots.get(*id);
                }
            }
            for slot in slots.begin_rounds(|slot| self.is_urgent(slot, &state)) {
                self.spawn(self.clone().run_round(slot));
            }

            let has_usage = !self.servers.unreported.lock().is_empty();
            if has_usage && next_report <= Instant::now() {
                next_report = Instant::now() + USAGE_INTERVAL;
                self.spawn(self.clone().report_usage());
            }

            sleep(PAUSE).await;
            tokio::select! {
                changed = published.changed() => if changed.is_err() { return },
                () = slots.added.notified() => {}
                () = sleep(INTERVAL), if has_usage || !slots.is_empty() => {}
            }
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.cancel.clone().run_until_cancelled_owned(task));
    }

    /// True if the state has changed what a running server may do.
    fn is_urgent(&self, slot: &Slot, state: &State) -> bool {
        let Some(limits) = slot.seen.lock().limits else {
            return false;
        };
        state
            .volumes
            .get(&slot.id)
            .is_none_or(|volume| self.servers.limits(volume) != limits)
            || !slot
                .outdated_sessions(state, self.servers.cluster.now())
                .is_empty()
    }

    async fn run_round(self, slot: Arc<Slot>) {
        let result = self
            .reconcile(&slot)
            .await
            .unwrap_or_else(|error| RoundResult::Failed(error.to_string()));
        self.servers.slots.end_round(slot.id, result);
    }

    async fn reconcile(&self, slot: &Slot) -> Result<RoundResult, VolumeError> {
        let servers = &*self.servers;
        let Ok(_moving) = slot.moving.try_lock() else {
            self.check_server(slot, |_, _| false).await?;
            return Ok(RoundResult::Active);
        };

        let state = servers.cluster.state();
        let tombstone = state.tombstones.get(&ObjectId::Volume(slot.id));
        if tombstone.is_some_and(|tombstone| tombstone.nodes.contains(&servers.cluster.here())) {
            // Another node's server may disturb the deletion in a shared folder.
            leftovers::purge(servers, slot)
                .await
                .inspect_err(|_| self.has_trash.notify_one())?;
            return Ok(RoundResult::Settled);
        }

        let status = self
            .check_server(slot, |volume, status| is_idle(slot, volume, status))
            .await?;
        if status.as_ref().is_some_and(|status| status.is_frozen) {
            servers.cancel_moves(slot).await?;
        }

        // Only a guest can have a deleted file open without the server's knowledge.
        let has_deleted = status.as_ref().is_some_and(|status| status.deleted > 0);
        if has_deleted
            && servers
                .cluster
                .state()
                .vms
                .mounting(slot.id)
                .next()
                .is_none()
        {
            servers.reclaim(slot.id).await?;
        }

        let mut arrival = RoundResult::Settled;
        if let Some(volume) = servers.cluster.state().volumes.get(&slot.id).cloned() {
            arrival = leftovers::settle_arriving(servers, slot, &volume).await?;
            if !servers.is_responsible(&volume) {
                leftovers::settle_old_copy(servers, slot, &volume).await?;
            }
        }
        Ok(if status.is_some() {
            RoundResult::Active
        } else {
            arrival
        })
    }

    /// Updates the limits and sessions of a server, or stops it. Returns its status if it still runs.
    async fn check_server(
        &self,
        slot: &Slot,
        may_stop: impl FnOnce(&Volume, &Status) -> bool,
    ) -> Result<Option<Status>, VolumeError> {
        let servers = &*self.servers;
        let _turn = slot.turn.lock().await;
        let volume = servers.cluster.state().volumes.get(&slot.id).cloned();

        if let Some(volume) = volume.filter(|volume| servers.is_responsible(volume))
            && let Some(status) = servers.observe(slot).await?
            && !may_stop(&volume, &status)
        {
            if !status.is_frozen {
                servers.end_outdated_sessions(slot).await?;
                servers.update_limits(slot, &volume).await?;
            }
            return Ok(Some(status));
        }

        servers.stop(slot).await?;
        Ok(None)
    }

    async fn report_usage(self) {
        let state = self.servers.cluster.state();
        let mut sizes = std::mem::take(&mut *self.servers.unreported.lock());
        sizes.retain(|id, bytes| {
            state
                .volumes
                .get(id)
                .is_some_and(|volume| volume.used_bytes != *bytes)
        });
        if sizes.is_empty() {
            return;
        }

        let used = Vec::from_iter(sizes.clone());
        if let Err(error) = self
            .servers
            .propose(ReportVolumeUsage { used }.into())
            .await
        {
            tracing::debug!(%error, "cannot report the sizes of volumes yet");
            let mut newer = self.servers.unreported.lock();
            sizes.append(&mut newer);
            *newer = sizes;
        }
    }

    /// A folder that is not mounted stays reported. Otherwise new volumes would silently go to single nodes.
    async fn watch_shared_folder(&self) {
        let Some(shared) = self.servers.shared_folder() else {
            return self.report_folder(None).await;
        };

        let mut was_usable = true;
        loop {
            let found = shared.identify(&self.servers.cluster.state()).await;
            match &found {
                Ok(Some(id)) => self.report_folder(Some(*id)).await,
                _ if was_usable => tracing::warn!(
                    error = found.as_ref().err().map(ToString::to_string),
                    "cannot use the directory of --volumes; see `fpagent doctor`"
                ),
                _ => {}
            }
            was_usable = matches!(found, Ok(Some(_)));
            sleep(SHARED_INTERVAL).await;
        }
    }

    async fn report_folder(&self, folder: Option<u128>) {
        let cluster = &self.servers.cluster;
        let node = cluster.here();
        if cluster
            .state()
            .nodes
            .get(&node)
            .is_some_and(|own| own.shared_folder != folder)
        {
            cluster
                .report(ReportVolumeFolder { node, folder }.into())
                .await;
        }
    }

    async fn sweep_periodically(&self) {
        loop {
            if let Err(error) = self.sweep().await {
                tracing::warn!(%error, "cannot look for the remains of volumes");
            }
            tokio::select! {
                () = sleep(SWEEP_INTERVAL) => {}
                () = self.has_trash.notified() => sleep(SHARED_INTERVAL).await,
            }
        }
    }

    /// Finds what an earlier agent has left unfinished.
    async fn sweep(&self) -> io::Result<()> {
        let Servers {
            cluster,
            slots,
            folders,
            ..
        } = &*self.servers;
        slots.adopt()?;

        let state = cluster.state();
        let mut unsettled = Folders::volumes_in(&folders.local).await?;
        for id in &unsettled {
            if let Err(error) = self.serve_if_orphaned(*id).await {
                tracing::debug!(volume = %id, %error, "cannot free the deleted files of a volume");
            }
        }

        unsettled.retain(|id| {
            state
                .volumes
                .get(id)
                .is_some_and(|volume| !self.servers.is_responsible(volume))
        });
        unsettled.extend(folders.all_arriving().await?);
        for id in unsettled {
            slots.get(id);
        }

        empty_trash(&folders.local).await?;
        match folders.shared(&state) {
            Some(shared) if shared.id().await?.is_some() => empty_trash(&shared.root).await,
            _ => Ok(()),
        }
    }

    /// Starts the server of a volume that has deleted files, because only a server frees them.
    async fn serve_if_orphaned(&self, id: VolumeId) -> Result<(), VolumeError> {
        let folder = self.servers.folders.of(id);
        if !blocking(move || io::Result::Ok(volume::has_orphans(&folder))).await? {
            return Ok(());
        }

        let slot = self.servers.slots.get(id);
        let _turn = slot.turn.lock().await;
        self.servers.ensure_running(&slot).await
    }
}

async fn empty_trash(root: &Path) -> io::Result<()> {
    let trash = Trash::of(root);
    blocking(move || trash.empty()).await
}

/// True once a server has been without work for [`IDLE_TIMEOUT`].
fn is_idle(slot: &Slot, volume: &Volume, status: &Status) -> bool {
    // The server of a host folder holds the locks of suspended guests against the host's programs.
    let may_hold_locks = volume.is_host_folder() && !status.sessions.is_empty();

    let mut seen = slot.seen.lock();
    if status.connections > 0 || status.deleted > 0 || status.is_frozen || may_hold_locks {
        seen.idle_since = None;
        return false;
    }
    seen.idle_since.get_or_insert_with(Instant::now).elapsed() >= IDLE_TIMEOUT
}

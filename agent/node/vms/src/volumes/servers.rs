//! The volumes that this node serves itself: starts their servers on demand, and begins and ends sessions.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use common::{cluster::Cluster, metrics};
use domain::{Command, MoveVolume, NodeId, State, Volume, VolumeCreated, VolumeId, VolumeLocation};
use futures::future::join_all;
use os::failpoint;
use parking_lot::Mutex;
use tokio::{
    fs::try_exists,
    net::UnixStream,
    time::{Instant, timeout},
};
use volume::control::{self, Backing, Identity, Limits, Settings, Status};

use super::{
    access::{Client, find},
    directories::Folders,
    errors::VolumeError,
    shared::SharedFolder,
    slots::{Seen, Slot, Slots},
};

/// Time limit for a read barrier or a proposal.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a user waits for the servers' current figures.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a failed start, clients get its error instead of starting more processes.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Volumes leave this much free beyond the host's reserve, so that they are full before the disks of VMs are.
pub const HEADROOM: u64 = 128 << 20;

#[derive(Debug)]
pub struct Servers {
    pub(super) cluster: Arc<Cluster>,
    pub folders: Folders,
    pub slots: Slots,
    /// The user of the servers.
    user: u32,
    /// The value of `--reserve-disk`.
    reserve: u64,
    /// Sizes that the cluster has yet to learn.
    pub(super) unreported: Mutex<BTreeMap<VolumeId, u64>>,
}

impl Servers {
    pub fn new(
        cluster: Arc<Cluster>,
        folders: Folders,
        slots: Slots,
        user: u32,
        reserve: u64,
    ) -> Self {
        Self {
            cluster,
            folders,
            slots,
            user,
            reserve,
            unreported: Mutex::default(),
        }
    }

    /// Connects a client on the node `from` to this node's server of a volume.
    pub(super) async fn connect(
        &self,
        id: VolumeId,
        client: Client,
        from: NodeId,
    ) -> Result<UnixStream, VolumeError> {
        // The state of a new agent may be old. Later, only another node can be ahead of it.
        let state = self.cluster.state();
        let is_expected = client.access(&state, id, from, self.cluster.now()).is_ok()
            && find(&state, id).is_ok_and(|volume| self.is_responsible(&volume));
        if !is_expected || !self.cluster.has_caught_up() {
            self.latest_state().await?;
        }

        let slot = self.slots.get(id);
        let _turn = slot.turn.lock().await;
        let access = client.access(&self.cluster.state(), id, from, self.cluster.now())?;
        self.ensure_running(&slot).await?;
        self.end_outdated_sessions(&slot).await?;

        let command = control::Command::Connect {
            identity: client.identity(),
            read_only: access.is_read_only(),
        };
        let connection = slot.server.open(&command).await?;

        let mut seen = slot.seen.lock();
        seen.idle_since = None;
        if let Identity::Vm(session) = client.identity() {
            seen.granted.insert(session, access);
        }
        Ok(connection)
    }

    pub(super) fn shared_folder(&self) -> Option<SharedFolder> {
        self.folders.shared(&self.cluster.state())
    }

    /// True if the state and the options let this node serve a volume.
    pub(super) fn is_responsible(&self, volume: &Volume) -> bool {
        match volume.location {
            VolumeLocation::Shared { .. } => self.shared_folder().is_some(),
            _ => volume.node() == Some(self.cluster.here()),
        }
    }

    /// Starts the server unless it runs, and gives it the current limits. The caller has the slot's turn.
    pub(super) async fn ensure_running(&self, slot: &Slot) -> Result<(), VolumeError> {
        let volume = find(&self.cluster.state(), slot.id)?;
        if !self.is_responsible(&volume) {
            return Err(VolumeError::Moving);
        }

        // Hundreds of forks may connect at once. The reconciler notices a server that has ended.
        let was_running = slot.seen.lock().status.is_some();
        if !was_running && self.observe(slot).await?.is_none() {
            let settings = self.locate(&volume).await?;
            self.start(slot, &settings).await?;
        }

        // The cluster must know of a new folder before any client writes to it.
        if !volume.has_folder {
            failpoint::reached("volume.folder-made");
            self.propose(VolumeCreated { volume: volume.id }.into())
                .await?;
        }
        self.update_limits(slot, &volume).await
    }

    /// Asks the server for its status. `None` if it does not run.
    pub(super) async fn observe(&self, slot: &Slot) -> io::Result<Option<Status>> {
        let status = slot.server.status().await?;
        let before = slot.seen.lock().note(status.clone(), self.cluster.now());

        match &status {
            Some(status)
                if before
                    .as_ref()
                    .is_none_or(|before| before.used != status.used) =>
            {
                self.unreported.lock().insert(slot.id, status.used);
            }
            None if before.is_some() => {
                tracing::warn!(volume = %slot.id, "the server of a volume has ended unexpectedly{}", slot.server.log_tail());
                metrics::volume("server-failed");
            }
            _ => {}
        }
        Ok(status)
    }

    /// Asks the running servers for their status, so that [`Slots::deleted_files`] is current.
    pub async fn refresh(&self) {
        let slots = self.slots.running();
        let observed = slots.iter().map(|slot| async {
            let _turn = slot.turn.lock().await;
            self.observe(slot).await
        });
        let _else_last_seen = timeout(REFRESH_TIMEOUT, join_all(observed)).await;
    }

    /// Frees the deleted files of a volume that no guest has open.
    pub async fn reclaim(&self, id: VolumeId) -> io::Result<()> {
        let slot = self.slots.get(id);
        slot.server.call(&control::Command::Reclaim).await?;

        let _turn = slot.turn.lock().await;
        self.observe(&slot).await.map(drop)
    }

    async fn start(&self, slot: &Slot, settings: &Settings) -> io::Result<()> {
        let failure = slot.seen.lock().failure.clone();
        if let Some((_, problem)) = failure.filter(|(at, _)| at.elapsed() < RESTART_PAUSE) {
            return Err(io::Error::other(problem));
        }

        *slot.seen.lock() = Seen {
            limits: Some(settings.limits),
            ..Seen::default()
        };
        if let Err(error) = slot.server.start(settings).await {
            tracing::warn!(volume = %slot.id, %error, "cannot serve a volume");
            metrics::volume("server-failed");
            slot.seen.lock().failure = Some((Instant::now(), error.to_string()));
            return Err(error);
        }
        self.observe(slot).await.map(drop)
    }

    /// Ends the server. Its sessions stay in the volume's folder. The caller has the slot's turn.
    pub(super) async fn stop(&self, slot: &Slot) -> io::Result<()> {
        *slot.seen.lock() = Seen::default();
        slot.server.stop().await
    }

    /// Finds the files of a volume. Fails where a server would present an empty folder in their place.
    async fn locate(&self, volume: &Volume) -> Result<Settings, VolumeError> {
        let mut settings = self.local_settings(volume);
        match &volume.location {
            VolumeLocation::Node { .. } => self.folders.promote(volume.id).await?,
            VolumeLocation::Shared { folder } => {
                let shared = self.shared_folder().ok_or(VolumeError::NoSharedFolder)?;
                if shared.id().await? != Some(*folder) {
                    return Err(VolumeError::NoSharedFolder);
                }
                settings.folder = shared.root.join(volume.id.to_string());
                settings.backing = Backing::Shared;
            }
            VolumeLocation::Host { path, .. } => {
                // Guests can still read a folder that is no longer writable.
                self.folders.check_host_folder(path, true).await?;
                settings.backing = Backing::HostFolder(path.into());
            }
            VolumeLocation::Lost { .. } => return Err(VolumeError::Lost),
        }

        if volume.has_folder && !volume.is_host_folder() && !try_exists(&settings.folder).await? {
            return Err(VolumeError::Missing {
                node: self.cluster.identity.name.clone(),
                path: settings.folder,
            });
        }
        Ok(settings)
    }

    /// The settings for a volume's folder in the data directory.
    pub(super) fn local_settings(&self, volume: &Volume) -> Settings {
        Settings {
            folder: self.folders.of(volume.id),
            backing: Backing::Local,
            user: self.user,
            limits: self.limits(volume),
        }
    }

    pub(super) fn limits(&self, volume: &Volume) -> Limits {
        Limits {
            size: (volume.limit_bytes > 0).then_some(volume.limit_bytes),
            reserve: self.reserve.saturating_add(HEADROOM),
        }
    }

    pub(super) async fn update_limits(
        &self,
        slot: &Slot,
        volume: &Volume,
    ) -> Result<(), VolumeError> {
        let limits = self.limits(volume);
        if slot.seen.lock().limits != Some(limits) {
            slot.server
                .call(&control::Command::SetLimits(limits))
                .await?;
            slot.seen.lock().limits = Some(limits);
        }
        Ok(())
    }

    /// Ends the connections and locks of guests that have ended or lost their permission. The caller has the slot's turn.
    pub(super) async fn end_outdated_sessions(&self, slot: &Slot) -> Result<(), VolumeError> {
        if slot
            .outdated_sessions(&self.cluster.state(), self.cluster.now())
            .is_empty()
        {
            return Ok(());
        }

        // Another node may have admitted a guest by a newer state.
        let state = self.latest_state().await?;
        let sessions = slot.outdated_sessions(&state, self.cluster.now());
        tracing::debug!(volume = %slot.id, ?sessions, "ending sessions");
        slot.server
            .call(&control::Command::EndSessions(sessions.clone()))
            .await?;

        slot.seen
            .lock()
            .granted
            .retain(|session, _| !sessions.contains(session));
        self.observe(slot).await?;
        Ok(())
    }

    /// Lets guests use a volume again after a move that may not have ended. Returns the number for the next move. The
    /// caller holds the slot's `moving`.
    pub(super) async fn cancel_moves(&self, slot: &Slot) -> Result<u64, VolumeError> {
        let here = self.cluster.here();
        let state = self.latest_state().await?;
        let VolumeLocation::Node { moves, .. } = find(&state, slot.id)?.location else {
            return Err(VolumeError::Moving);
        };

        // The proposal of an earlier move may still be on its way. The log accepts either that one or this one.
        self.propose(
            MoveVolume {
                volume: slot.id,
                from: here,
                to: here,
                moves,
            }
            .into(),
        )
        .await?;
        failpoint::reached("volume.cancelled");
        slot.server.call(&control::Command::Thaw).await?;
        Ok(moves + 1)
    }

    /// Answers a node with another copy of a volume: true if this node has the files under their final name.
    pub async fn confirm(&self, id: VolumeId, moves: u64) -> Result<bool, VolumeError> {
        let slot = self.slots.get(id);
        let _turn = slot.turn.lock().await;
        self.expect_at(id, self.cluster.here(), moves).await?;

        self.folders.promote(id).await?;
        failpoint::reached("volume.promoted");
        Ok(try_exists(self.folders.of(id)).await?)
    }

    /// Returns a volume if the latest state has it on `node`, with this number of moves.
    pub(super) async fn expect_at(
        &self,
        id: VolumeId,
        node: NodeId,
        moves: u64,
    ) -> Result<Arc<Volume>, VolumeError> {
        let state = self.latest_state().await?;
        let volume = find(&state, id)?;
        if volume.location != (VolumeLocation::Node { node, moves }) {
            return Err(VolumeError::Moving);
        }
        Ok(volume)
    }

    pub(super) async fn latest_state(&self) -> Result<Arc<State>, VolumeError> {
        self.cluster
            .raft
            .read_barrier(Instant::now() + CLUSTER_TIMEOUT)
            .await?;
        Ok(self.cluster.state())
    }

    /// Makes one attempt. After an error, the command may still take effect.
    pub(super) async fn propose(&self, command: Command) -> Result<(), VolumeError> {
        self.cluster
            .propose(None, command, Instant::now() + CLUSTER_TIMEOUT)
            .await??;
        Ok(())
    }
}

//! Moves the volumes of a drained node to other nodes, one at a time, while guests use them.
//!
//! One command switches a volume, after its copy is complete. Whatever fails or is killed before, the reconciler thaws the
//! original; after it, the reconciler deletes the original.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use common::metrics;
use domain::{Millis, MoveVolume, NodeId, ReportDrainVolumes, State, Volume, VolumeId};
use os::{backoff::Backoff, failpoint};
use proto::peer::{ImportVolumeRequest, VolumeVersion};
use storage::Storage;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use volume::control::Command;

use super::{errors::VolumeError, relay, servers::Servers, slots::Slot};

/// The pauses after a volume's failed moves. Each attempt may copy the whole volume, and interrupt its guests.
const BACKOFF: Backoff = Backoff::from_secs(1, 600);
/// The same pauses on a node that leaves by a deadline.
const DEPARTURE_BACKOFF: Backoff = Backoff::from_secs(1, 4);
/// The drain reports a volume after this many failures, and keeps trying.
const TRIES: u32 = 3;
/// How long the target may accept no data.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the target may take to write the rest of the copy to its disk.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct Drain {
    pub servers: Arc<Servers>,
    /// Limits the rate of all transfers.
    pub storage: Arc<Storage>,
}

/// The failed moves of one volume.
#[derive(Debug, Default)]
struct Failures {
    /// Includes the rounds in which no node could take the volume.
    count: u32,
    /// The copies that were begun.
    copies: u32,
    targets: BTreeSet<NodeId>,
    retry_at: Option<Instant>,
    problem: String,
}

impl Failures {
    fn note(&mut self, volume: &Volume, error: &VolumeError) {
        let problem = format!("volume {:?}: {error}", volume.name);
        if problem != self.problem {
            tracing::warn!(volume = %volume.id, name = volume.name, %error, "cannot move a volume");
        }

        metrics::volume("move-failed");
        self.count += 1;
        self.problem = problem;
    }
}

impl Drain {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let cluster = &self.servers.cluster;
        cluster.catch_up().await;

        loop {
            let since = self.requested_at(&cluster.state());
            tokio::select! {
                () = self.move_all(since.unwrap_or_default()), if since.is_some() => {}
                () = cluster.raft.eventually(|state| self.requested_at(state) != since) => {}
            }
        }
    }

    /// When the drain of this node was requested, if it has one that empties it.
    fn requested_at(&self, state: &State) -> Option<Millis> {
        let own = state
            .nodes
            .get(&self.servers.cluster.here())
            .filter(|own| own.is_leaving())?;
        Some(own.drain.as_ref()?.since)
    }

    /// Never returns: a volume may still arrive by a move that began before the drain.
    async fn move_all(&self, since: Millis) {
        let cluster = &self.servers.cluster;
        let mut failures = BTreeMap::<VolumeId, Failures>::new();
        loop {
            let volumes: Vec<_> = cluster
                .state()
                .volumes_to_move(cluster.here())
                .cloned()
                .collect();
            failures.retain(|id, _| volumes.iter().any(|volume| volume.id == *id));
            for volume in volumes {
                let failed = failures.entry(volume.id).or_default();
                if failed.retry_at.is_none_or(|at| at <= Instant::now()) {
                    self.attempt(&volume, failed).await;
                }
            }

            let staying = failures.values().find(|failed| failed.count >= TRIES);
            self.report(since, staying.map(|failed| failed.problem.clone()))
                .await;
            sleep(BACKOFF.pause(0)).await;
        }
    }

    async fn attempt(&self, volume: &Volume, failed: &mut Failures) {
        // Looking for a target costs nothing, so it needs no pause: a host may join at any moment.
        let target = match self.choose_target(volume, &failed.targets) {
            Ok(target) => target,
            Err(error) => return failed.note(volume, &error),
        };

        failed.targets.insert(target);
        match self.move_away(volume, target).await {
            Ok(()) => {
                tracing::info!(volume = %volume.id, name = volume.name, target, "moved a volume");
                metrics::volume("moved");
                *failed = Failures::default();
            }
            Err(error) => {
                let backoff = if self.has_time_left() {
                    DEPARTURE_BACKOFF
                } else {
                    BACKOFF
                };
                failed.retry_at = Some(Instant::now() + backoff.pause(failed.copies));
                failed.copies += 1;
                failed.note(volume, &error);
            }
        }
    }

    /// True if this node leaves by a deadline that has not passed yet.
    fn has_time_left(&self) -> bool {
        let cluster = &self.servers.cluster;
        let deadline = cluster
            .state()
            .nodes
            .get(&cluster.here())
            .and_then(|own| own.deadline());
        deadline > Some(cluster.now())
    }

    async fn report(&self, since: Millis, problem: Option<String>) {
        let cluster = &self.servers.cluster;
        let node = cluster.here();
        let reported = cluster
            .state()
            .nodes
            .get(&node)
            .and_then(|own| own.drain.as_ref()?.volumes_stay.clone());
        if reported != problem {
            cluster
                .report(
                    ReportDrainVolumes {
                        node,
                        since,
                        problem,
                    }
                    .into(),
                )
                .await;
        }
    }

    async fn move_away(&self, volume: &Volume, target: NodeId) -> Result<(), VolumeError> {
        let servers = &*self.servers;
        let slot = servers.slots.get(volume.id);
        let _moving = slot.moving.lock().await;
        let turn = slot.turn.lock().await;
        servers.ensure_running(&slot).await?;
        drop(turn);

        // Each attempt has its own number, so that no late message of an earlier one counts.
        let moves = servers.cancel_moves(&slot).await?;
        self.copy(&slot, target, moves).await?;
        failpoint::reached("volume.copied");

        // A server that takes its export for failed thaws, and the copy is then out of date.
        if !slot.server.call(&Command::Status).await?.is_frozen {
            return Err(VolumeError::Moving);
        }
        servers
            .propose(
                MoveVolume {
                    volume: volume.id,
                    from: servers.cluster.here(),
                    to: target,
                    moves,
                }
                .into(),
            )
            .await?;
        failpoint::reached("volume.switched");
        Ok(())
    }

    /// Prefers a node that was not tried yet.
    fn choose_target(
        &self,
        volume: &Volume,
        tried: &BTreeSet<NodeId>,
    ) -> Result<NodeId, VolumeError> {
        let cluster = &self.servers.cluster;
        let mut state = cluster.state();
        let mut others = cluster.candidates(None);
        others.retain(|candidate| candidate.node != cluster.here());

        // For a node that leaves, a cordoned target is better than none.
        let own = state.nodes.get(&cluster.here());
        if own.is_some_and(|own| own.deadline().is_some())
            && state.node_for_volume(&others, volume.used_bytes).is_err()
        {
            state = state.without_cordons().into();
        }
        let any = state.node_for_volume(&others, volume.used_bytes)?;

        others.retain(|candidate| !tried.contains(&candidate.node));
        Ok(state
            .node_for_volume(&others, volume.used_bytes)
            .unwrap_or(any))
    }

    /// Returns when the target has the volume on its disk. The original is then frozen.
    async fn copy(&self, slot: &Slot, target: NodeId, moves: u64) -> Result<(), VolumeError> {
        let cluster = &self.servers.cluster;
        let failed = |status| VolumeError::of_call(&cluster.state(), target, status);

        let (sender, chunks) = mpsc::channel(4);
        let version = Some(VolumeVersion {
            volume: slot.id.to_string(),
            moves,
        });
        let first = tokio_stream::once(ImportVolumeRequest {
            version,
            data: Bytes::new(),
        });
        let rest = ReceiverStream::new(chunks).map(|data| ImportVolumeRequest {
            version: None,
            data,
        });
        let mut peer = cluster.peers.volume_transfer_client(target)?;
        let answer = timeout(STALL_TIMEOUT, peer.import_volume(first.chain(rest))).await?;
        let mut answer = answer.map_err(failed)?.into_inner();

        let export = async {
            self.export(slot, sender).await?;
            sleep(SYNC_TIMEOUT).await;
            Err(VolumeError::Timeout)
        };
        tokio::select! {
            failure = export => failure,
            imported = answer.message() => imported.map_err(failed)?.map(drop).ok_or(VolumeError::Timeout),
        }
    }

    async fn export(&self, slot: &Slot, sender: mpsc::Sender<Bytes>) -> Result<(), VolumeError> {
        let export = slot.server.open(&Command::Export).await?;
        while let Some(chunk) = relay::read(&export).await? {
            self.storage.transfers.pace(chunk.len()).await;
            if timeout(STALL_TIMEOUT, sender.send(chunk)).await?.is_err() {
                // The target's answer says why the call has ended.
                break;
            }
            failpoint::reached("volume.part-sent");
        }
        Ok(())
    }
}

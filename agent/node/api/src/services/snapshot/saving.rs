//! Lets calls wait until a snapshot is safe: on disk, or on as many nodes as requested.
//!
//! The reconciler of the snapshot's node syncs it in any case, but yields to operations and guests. While a caller waits,
//! that node works at full speed.

use std::{sync::Arc, time::Duration};

use domain::{Holding, NodeId, ObjectKind, Rejection, Snapshot, SnapshotId, State};
use proto::peer::HurrySyncRequest;
use storage::Storage;
use tokio::time::Instant;

use crate::{calls::cluster_access::ClusterAccess, errors::ApiError, parts::from_node};

/// How long a sync may take if the caller has set no limit: a snapshot may have many GiB, and the disk may be busy.
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(600);

/// What a call waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Saved {
    OnDisk,
    /// On the disks of as many nodes as requested, and of one at least.
    AsAsked,
}

from_node! {
    /// Waits for snapshots.
    Saver {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
    }
}

impl Saver {
    /// Waits until a snapshot is saved. The work continues if the deadline passes.
    pub(crate) async fn wait(
        &self,
        id: SnapshotId,
        goal: Saved,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let saved = self
            .cluster
            .wait_for(deadline, |state| outcome(state, id, goal));
        let saved = self.cluster.unless_lost(saved, |state, node| {
            let lacks_copy = state.snapshots.get(&id).is_some_and(|snapshot| {
                snapshot.copies.contains(&node) && !snapshot.nodes.contains(&node)
            });
            goal == Saved::AsAsked && lacks_copy
                || state.is_stranded(Holding::Snapshot(id), |holder| holder != node)
        });

        tokio::pin!(saved);
        let saved = tokio::select! {
            biased;
            saved = &mut saved => saved,
            () = self.hurry(id) => saved.await,
        };
        saved?.unwrap_or_else(|| {
            let what = match goal {
                Saved::OnDisk => format!("writing snapshot {id} to disk"),
                Saved::AsAsked => format!("making copies of snapshot {id}"),
            };
            Err(ApiError::Pending {
                what,
                operation: None,
            })
        })
    }

    /// A node that cannot be asked still syncs at its usual pace.
    async fn hurry(&self, id: SnapshotId) {
        match node_to_sync(&self.cluster.state(), id) {
            None => {}
            Some(node) if node == self.cluster.here() => self.hurry_here(id).await,
            Some(node) => {
                let snapshot = id.to_string();
                if let Ok(mut client) = self.cluster.peers.client(node).await
                    && let Err(status) = client.hurry_sync(HurrySyncRequest { snapshot }).await
                {
                    tracing::debug!(snapshot = %id, %status, "cannot speed up a snapshot's sync");
                }
            }
        }
    }

    /// Handles `PeerService.HurrySync`.
    pub(crate) async fn hurry_here(&self, id: SnapshotId) {
        let _hurry = self.storage.snapshots.hurry();
        let synced = self
            .cluster
            .wait_for(Instant::now() + SYNC_TIMEOUT, |state| {
                outcome(state, id, Saved::OnDisk)
            });
        synced.await;
    }
}

fn node_to_sync(state: &State, id: SnapshotId) -> Option<NodeId> {
    let snapshot = state.snapshots.get(&id).filter(|one| !is_on_disk(one))?;
    snapshot.nodes.first().copied()
}

fn is_on_disk(snapshot: &Snapshot) -> bool {
    snapshot.is_in_bucket || snapshot.durable_nodes().next().is_some()
}

/// `None` while the snapshot is on its way to `goal`.
fn outcome(state: &State, id: SnapshotId, goal: Saved) -> Option<Result<(), ApiError>> {
    let Some(snapshot) = state.snapshots.get(&id) else {
        return Some(Err(not_found(id)));
    };
    if snapshot.content.is_some() && snapshot.is_lost() {
        let problem = format!("snapshot {id} was lost: {}", snapshot.lost);
        return Some(Err(ApiError::WorkFailed(problem)));
    }

    let is_saved = match goal {
        Saved::OnDisk => is_on_disk(snapshot),
        Saved::AsAsked => snapshot.is_held_as_asked(),
    };
    is_saved.then_some(Ok(()))
}

pub(crate) fn not_found(id: SnapshotId) -> ApiError {
    ApiError::from(Rejection::NotFound {
        kind: ObjectKind::Snapshot,
        name: id.to_string(),
    })
}

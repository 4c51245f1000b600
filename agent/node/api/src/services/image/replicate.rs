//! Copies images to more nodes, and fetches the copies that other nodes ask for.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::failure::chain;
use common::{foreground::Shift, host::Host, tasks::TaskTracker};
use domain::{
    Actor, Holding, ImageId, NodeId, Owned as _, SetImageCopies, SnapshotId, State, names,
};
use futures::future::join_all;
use proto::{
    peer::{Copies, FetchImageRequest, FetchImageResponse},
    v1::{Image, ReplicateImageRequest},
};
use storage::{Storage, errors::StorageError, transfer::Until};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use trust::audit;

use crate::{
    calls::cluster_access::ClusterAccess,
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Time limit for reading the latest state.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between two checks whether a fetched snapshot is on disk.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

from_node! {
    /// Copies images.
    Replicator {
        cluster: ClusterAccess,
        host: Arc<Host>,
        storage: Arc<Storage>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    }
}

impl Replicator {
    /// Copies an image to more nodes, and waits until they hold its files.
    pub(crate) async fn replicate(
        &self,
        by: &Actor,
        request: ReplicateImageRequest,
        deadline: Instant,
    ) -> Result<Image, ApiError> {
        audit::about(|| format!("image {}", request.image));
        let state = self.cluster.read(deadline).await?;
        let image = names::image(&state, by, &request.image)?;
        image.check_ruled_by(by)?;

        self.cluster.await_heartbeats(deadline).await?;
        let mut nodes = self.requested_copies(&state, image, &request)?;
        let targets = &nodes - &image.nodes;
        // Named nodes are added to the earlier ones, and a number replaces those.
        if !request.nodes.is_empty() {
            nodes.extend(&image.copies);
        }
        let command = SetImageCopies {
            image: image.id.to_string(),
            nodes,
        };
        self.cluster
            .change_repeatable(by, command.into(), deadline)
            .await?;

        let copies = targets
            .into_iter()
            .map(|node| self.copy_to(image.id, node, deadline));
        let copied: Result<Vec<()>, ApiError> = join_all(copies).await.into_iter().collect();
        copied?;

        let state = self.cluster.read(deadline).await?;
        let image = names::image(&state, by, &image.id.to_string())?;
        Ok(convert::image(&state, by, image))
    }

    /// The nodes that must hold the image.
    fn requested_copies(
        &self,
        state: &State,
        image: &domain::Image,
        request: &ReplicateImageRequest,
    ) -> Result<BTreeSet<NodeId>, ApiError> {
        if request.nodes.is_empty() {
            let candidates = self.cluster.candidates(self.host.room());
            let nodes = state.nodes_for_image(image, request.replicas, &candidates);
            if nodes.len() < request.replicas as usize {
                let problem = format!(
                    "{} nodes are to hold it, and only {} can: start or uncordon more nodes",
                    request.replicas,
                    nodes.len()
                );
                return Err(invalid("replicas", &problem));
            }
            return Ok(nodes);
        }

        let mut nodes = BTreeSet::new();
        for name in &request.nodes {
            nodes.insert(names::node(state, name)?.id);
        }
        // New copies are meant in addition to one that exists.
        if !nodes.is_subset(&image.nodes) {
            nodes.extend(state.nodes_for_image(image, 1, &[]));
        }
        Ok(nodes)
    }

    async fn copy_to(
        &self,
        image: ImageId,
        node: NodeId,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let name = self.cluster.state().node_name(node);
        if node == self.cluster.here() {
            let fetched = timeout_at(deadline, self.storage.fetch_image(image)).await;
            let fetched = fetched.map_err(|_| pending(&name))?;
            return fetched.map_err(|error| not_copied(&name, &chain(&error)));
        }

        let client = self.cluster.peers.client(node).await;
        let mut client = client.map_err(|error| not_copied(&name, &error.to_string()))?;
        let request = FetchImageRequest {
            image: image.to_string(),
        };
        match timeout_at(deadline, client.fetch_image(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(not_copied(&name, status.message())),
            Err(_) => Err(pending(&name)),
        }
    }

    /// Handles `PeerService.FetchCopies`.
    pub(crate) async fn fetch_copies_here(&self, copies: Copies) -> Result<Copies, ApiError> {
        let objects: Option<Vec<_>> = copies
            .objects
            .iter()
            .map(|object| Holding::parse(object))
            .collect();
        let objects = objects.ok_or_else(|| invalid("objects", "must be images or snapshots"))?;
        self.cluster.read(Instant::now() + READ_TIMEOUT).await?;

        self.storage
            .snapshots
            .wait_for_io_turn(&mut Shift::begin())
            .await;
        self.fetch_detached(objects).await?;
        Ok(copies)
    }

    /// Handles `PeerService.FetchImage`, for which a user waits.
    pub(crate) async fn fetch_image_here(
        &self,
        request: FetchImageRequest,
    ) -> Result<FetchImageResponse, ApiError> {
        let image = request.image.parse();
        let image = image.map_err(|_| invalid("image", "must be an image's id"))?;
        self.fetch_detached(vec![Holding::Image(image)]).await?;
        Ok(FetchImageResponse {})
    }

    /// Fetches in a task of its own, so that the download continues if the caller disconnects.
    async fn fetch_detached(&self, objects: Vec<Holding>) -> Result<(), ApiError> {
        let node = self.clone();
        let fetch = async move {
            let fetched = node
                .cancel
                .run_until_cancelled(node.fetch_all(&objects))
                .await;
            fetched.unwrap_or(Err(StorageError::AgentEnds))
        };

        let fetching = self
            .tasks
            .spawn_on(fetch, self.cluster.peers.transfer_threads());
        let fetched = fetching
            .await
            .map_err(|panic| ApiError::Internal(panic.to_string()))?;
        fetched.map_err(|error| ApiError::WorkFailed(chain(&error)))
    }

    async fn fetch_all(&self, objects: &[Holding]) -> Result<(), StorageError> {
        for object in objects {
            match *object {
                Holding::Image(id) => self.storage.fetch_image(id).await?,
                Holding::Snapshot(id) => self.fetch_snapshot(id).await?,
            }
        }
        Ok(())
    }

    /// Returns when this node holds the snapshot, or has given up syncing it.
    async fn fetch_snapshot(&self, id: SnapshotId) -> Result<(), StorageError> {
        let content = self
            .cluster
            .state()
            .snapshots
            .get(&id)
            .and_then(|found| found.content.clone());
        let content = content.ok_or(StorageError::SnapshotGone)?;
        self.storage.obtain(id, &content, Until::Whole).await?;

        while self.storage.transfers.coming().contains(&id)
            && !self
                .cluster
                .state()
                .is_held_by(Holding::Snapshot(id), self.cluster.here())
        {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

fn not_copied(node: &str, why: &str) -> ApiError {
    ApiError::WorkFailed(format!("the image was not copied to {node}: {why}"))
}

fn pending(node: &str) -> ApiError {
    ApiError::Pending {
        what: format!("the copy to {node}"),
        operation: None,
    }
}

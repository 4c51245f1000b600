//! Copies images to more nodes, and fetches the copies that other nodes ask for.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::failure::chain;
use common::{foreground::Shift, host::Host, tasks::TaskTracker};
use domain::{
    Actor, Holding, ImageId, NodeId, Owned as _, SetImageCopies, SnapshotId, State,
    features::EVICTION, names,
};
use futures::future::join_all;
use proto::{
    peer::{Copies, FetchImageRequest, FetchImageResponse},
    v1::{Image, ReplicateImageRequest},
};
use storage::{Storage, errors::StorageError, transfer::Until};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};
use trust::audit;

use super::cluster_access::ClusterAccess;
use crate::{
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
    pub(super) async fn replicate(
        &self,
        by: &Actor,
        request: ReplicateImageRequest,
        deadline: Instant,
    ) -> Result<Image, ApiError> {
        audit::about(|| format!("image {}", request.image));
        let state = self.cluster.read(deadline).await?;
        let image = names::image(&state, by, &request.image)?;
        image.check_ruled_by(by)?;

        let targets = self.targets(&state, &image.nodes, &request)?;
        if state.has_feature(EVICTION) {
            let command = SetImageCopies {
                image: image.id.to_string(),
                nodes: requested_copies(&state, image, &targets, &request)?,
            };
            self.cluster
                .change_repeatable(by, command.into(), deadline)
                .await?;
        }

        let copies = targets
            .into_iter()
            .map(|node| self.copy_to(image.id, node, deadline));
        let copied: Result<Vec<()>, ApiError> = join_all(copies).await.into_iter().collect();
        copied?;

        let state = self.cluster.read(deadline).await?;
        let image = names::image(&state, by, &image.id.to_string())?;
        Ok(convert::image(&state, by, image))
    }

    /// Returns the nodes to copy an image to: the named ones that do not hold it, or as many as `replicas` needs, those
    /// with the most free disk space first.
    fn targets(
        &self,
        state: &State,
        holders: &BTreeSet<NodeId>,
        request: &ReplicateImageRequest,
    ) -> Result<Vec<NodeId>, ApiError> {
        if !request.nodes.is_empty() {
            let named = request
                .nodes
                .iter()
                .map(|node| Ok(names::node(state, node)?.id));
            let named: Result<BTreeSet<NodeId>, ApiError> = named.collect();
            return Ok(named?.difference(holders).copied().collect());
        }

        let mut others: Vec<_> = self
            .cluster
            .candidates(self.host.room())
            .into_iter()
            .filter(|candidate| {
                !holders.contains(&candidate.node) && is_schedulable(state, candidate.node)
            })
            .collect();
        others.sort_by_key(|candidate| {
            std::cmp::Reverse(candidate.room.map_or(0, |room| room.disk_mib))
        });

        // Copies on cordoned or draining nodes do not count: these nodes may leave.
        let copies = holders
            .iter()
            .filter(|node| is_schedulable(state, **node))
            .count();
        let missing = (request.replicas as usize).saturating_sub(copies);
        if missing > others.len() {
            let problem = format!(
                "{} nodes are to hold it, and only {} can: start or uncordon more nodes",
                request.replicas,
                copies + others.len()
            );
            return Err(ApiError::InvalidField {
                field: "replicas",
                problem,
            });
        }
        Ok(others
            .iter()
            .take(missing)
            .map(|candidate| candidate.node)
            .collect())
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
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Err(not_copied(&name, "its agent is too old: upgrade it"))
            }
            Ok(Err(status)) => Err(not_copied(&name, status.message())),
            Err(_) => Err(pending(&name)),
        }
    }

    /// Handles `PeerService.FetchCopies`.
    pub(super) async fn fetch_copies_here(&self, copies: Copies) -> Result<Copies, ApiError> {
        let objects: Option<Vec<_>> = copies
            .objects
            .iter()
            .map(|object| Holding::parse(object))
            .collect();
        let objects = objects.ok_or_else(|| invalid("objects", "must be images or snapshots"))?;
        self.cluster.read(Instant::now() + READ_TIMEOUT).await?;

        // A task of its own: the download continues if the caller disconnects.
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
        fetched.map_err(|error| ApiError::WorkFailed(chain(&error)))?;
        Ok(copies)
    }

    async fn fetch_all(&self, objects: &[Holding]) -> Result<(), StorageError> {
        self.storage
            .snapshots
            .wait_for_io_turn(&mut Shift::begin())
            .await;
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

    /// Handles `PeerService.FetchImage`.
    pub(super) async fn fetch_image_here(
        &self,
        request: Request<FetchImageRequest>,
    ) -> Result<Response<FetchImageResponse>, Status> {
        let image: ImageId = request
            .into_inner()
            .image
            .parse()
            .map_err(|_| Status::invalid_argument("not an image's id"))?;
        // A task of its own: the download continues if the caller disconnects.
        let node = self.clone();
        let fetch = async move {
            tokio::select! {
                () = node.cancel.cancelled() => Err(StorageError::AgentEnds),
                fetched = node.storage.fetch_image(image) => fetched,
            }
        };
        let fetching = self
            .tasks
            .spawn_on(fetch, self.cluster.peers.transfer_threads());
        match fetching.await {
            Ok(Ok(())) => Ok(Response::new(FetchImageResponse {})),
            Ok(Err(error)) => Err(ApiError::WorkFailed(chain(&error)).into()),
            Err(panic) => Err(ApiError::Internal(panic.to_string()).into()),
        }
    }
}

/// The nodes that must not evict the image. Named nodes are added to the earlier ones, and a number replaces those.
fn requested_copies(
    state: &State,
    image: &domain::Image,
    targets: &[NodeId],
    request: &ReplicateImageRequest,
) -> Result<BTreeSet<NodeId>, ApiError> {
    let mut holders = Vec::from_iter(image.nodes.iter().copied());
    holders.retain(|node| is_schedulable(state, *node));
    holders.sort_by_key(|node| !image.copies.contains(node));
    if request.nodes.is_empty() {
        return Ok(holders
            .iter()
            .chain(targets)
            .copied()
            .take(request.replicas as usize)
            .collect());
    }

    let mut nodes = image.copies.clone();
    // The new copies are meant in addition to the one that exists.
    if !targets.is_empty() {
        nodes.extend(holders.first());
    }
    for name in &request.nodes {
        nodes.insert(names::node(state, name)?.id);
    }
    Ok(nodes)
}

fn is_schedulable(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.schedulable)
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

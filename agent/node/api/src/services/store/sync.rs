//! Waits until the store has all that exists now, and a backup that names it.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use client::failure::chain;
use common::blocking::blocking;
use control::leader::store::{UpkeepError, backup_now};
use domain::{BucketFile, Content, Holding, NodeId, State};
use proto::v1::StoreSync;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::nodes::StoreNodes;
use crate::{
    calls::cluster_access::ClusterAccess,
    errors::{ApiError, StoreError},
    parts::from_node,
};

/// Shortest pause between two looks at the backlog. After a slow look, the pause is longer.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two questions for the nodes' errors.
const ERRORS_INTERVAL: Duration = Duration::from_secs(3);
/// How long only offline nodes may have what is left. An agent that restarts is back by then.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(5);

/// Images and snapshots that wait for their upload.
pub(super) struct Backlog {
    pub objects: BTreeSet<Holding>,
    /// Size of their files that the store lacks, each counted once.
    pub bytes: u64,
}

impl Backlog {
    pub fn new(state: &State, objects: BTreeSet<Holding>) -> Self {
        let mut sizes = BTreeMap::<_, u64>::new();
        for (file, bytes) in objects.iter().flat_map(|object| files_of(state, *object)) {
            let size = sizes.entry(file).or_default();
            *size = bytes.max(*size);
        }

        sizes.retain(|file, _| {
            state
                .bucket
                .as_ref()
                .is_some_and(|bucket| !bucket.files.contains_key(file))
        });
        Self {
            objects,
            bytes: sizes.values().sum(),
        }
    }

    /// The part that still waits in a later state.
    fn remaining(&self, state: &State) -> Self {
        Self::new(
            state,
            state
                .awaiting_upload()
                .filter(|object| self.objects.contains(object))
                .collect(),
        )
    }
}

fn files_of(state: &State, object: Holding) -> Vec<(BucketFile, u64)> {
    match object {
        Holding::Image(id) => {
            let blobs = state
                .images
                .get(&id)
                .into_iter()
                .flat_map(|image| image.blobs());
            blobs
                .map(|blob| (BucketFile::Image(blob.sha256), blob.size_bytes))
                .collect()
        }
        Holding::Snapshot(id) => {
            let content = state
                .snapshots
                .get(&id)
                .and_then(|snapshot| snapshot.content.as_ref());
            content.into_iter().flat_map(files_of_snapshot).collect()
        }
    }
}

fn files_of_snapshot(content: &Content) -> impl Iterator<Item = (BucketFile, u64)> {
    let memory = content
        .memory()
        .map(|used| (BucketFile::Base(used.file), used.bytes));
    let disk = content
        .files
        .disk
        .iter()
        .map(|used| (BucketFile::Layer(used.file), used.bytes));
    memory
        .chain(disk)
        .chain([(BucketFile::Stream(content.stream), content.stream_bytes)])
}

from_node! {
    /// Carries out `SyncStore`.
    StoreSyncer {
        cluster: ClusterAccess,
        nodes: StoreNodes,
    }
}

impl StoreSyncer {
    /// Waits for the uploads of what `state` has, so that a busy cluster cannot prolong the wait.
    pub(super) async fn sync(
        &self,
        state: Arc<State>,
        progress: &watch::Sender<StoreSync>,
    ) -> Result<(), ApiError> {
        let uploaded = tokio::select! {
            uploaded = self.wait_for_uploads(state, progress) => uploaded,
            never = self.report_errors(progress) => match never {},
        };

        // An offline node must not keep all the rest out of the backup.
        backup_now(&self.cluster).await.map_err(upkeep_failed)?;
        uploaded
    }

    async fn wait_for_uploads(
        &self,
        state: Arc<State>,
        progress: &watch::Sender<StoreSync>,
    ) -> Result<(), ApiError> {
        let mut backlog =
            scan(move || Backlog::new(&state, state.awaiting_upload().collect())).await?;
        let mut reachable_at = Instant::now();
        let mut pause = POLL_INTERVAL;

        loop {
            progress.send_modify(|sync| {
                sync.waiting_objects = backlog.objects.len() as u64;
                sync.waiting_bytes = backlog.bytes;
            });
            if backlog.objects.is_empty() {
                return Ok(());
            }

            match self.awaited_nodes(&backlog) {
                None => reachable_at = Instant::now(),
                Some(nodes) if reachable_at.elapsed() > OFFLINE_TIMEOUT => {
                    return Err(StoreError::Offline(nodes).into());
                }
                Some(_) => {}
            }

            sleep(pause).await;
            let begun = Instant::now();
            let state = self.cluster.state();
            backlog = scan(move || backlog.remaining(&state)).await?;
            pause = POLL_INTERVAL.max(20 * begun.elapsed()).min(ERRORS_INTERVAL);
        }
    }

    /// The names of the offline nodes for which the whole backlog waits. `None` if a part of it can be uploaded.
    fn awaited_nodes(&self, backlog: &Backlog) -> Option<Vec<String>> {
        let state = self.cluster.state();
        let online = self.cluster.heartbeats.online()?;
        let awaited: Option<BTreeSet<NodeId>> = backlog
            .objects
            .iter()
            .map(|object| state.awaited_holder(*object, &online))
            .collect();
        Some(
            awaited?
                .into_iter()
                .map(|node| state.node_name(node))
                .collect(),
        )
    }

    async fn report_errors(&self, progress: &watch::Sender<StoreSync>) -> Infallible {
        loop {
            sleep(ERRORS_INTERVAL).await;
            let problems = self.nodes.upload_errors().await;
            progress.send_modify(|sync| sync.problems = problems);
        }
    }
}

/// Keeps a visit of all snapshots off the thread of the calls.
async fn scan(visit: impl FnOnce() -> Backlog + Send + 'static) -> Result<Backlog, ApiError> {
    blocking(|| Ok(visit()))
        .await
        .map_err(|error| ApiError::Internal(error.to_string()))
}

pub(super) fn upkeep_failed(error: UpkeepError) -> ApiError {
    match error {
        UpkeepError::Bucket(error) => error.into(),
        other => StoreError::Upkeep(chain(&other)).into(),
    }
}

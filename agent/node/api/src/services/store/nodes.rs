//! Asks the nodes whether they can use a store, and answers for this node: implements `StoreNodeService`.

use std::{fs, sync::Arc, time::Duration};

use common::{blocking::blocking, cluster::vault::OpenVault};
use domain::{BucketLocation, BucketSettings, NodeId};
use futures::future::join_all;
use proto::{
    peer::{
        ObserveStoreRequest, ProbeStoreRequest, ProbeStoreResponse,
        store_node_service_client::StoreNodeServiceClient,
        store_node_service_server::StoreNodeService,
    },
    v1::StoreNode,
};
use storage::Storage;
use store::{BucketError, Objects};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status};

use super::request::{self, is_folder, location_message};
use crate::{
    calls::{call::deadline, cluster_access::ClusterAccess},
    errors::{ApiError, StoreError},
    parts::from_node,
    services::space::answer_by,
};

/// Time limit for a few small requests to the store, for which a user waits.
const STORE_TIMEOUT: Duration = Duration::from_secs(8);
/// Time limit for the answer of a node that sends such requests.
const NODE_TIMEOUT: Duration = Duration::from_secs(12);

from_node! {
    /// Both ends of `StoreNodeService`.
    StoreNodes {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
    }
}

impl StoreNodeService for StoreNodes {
    async fn probe_store(
        &self,
        request: Request<ProbeStoreRequest>,
    ) -> Result<ProbeStoreResponse, Status> {
        // The caller may have created the vault a moment ago.
        self.cluster.read(deadline(&request)).await?;
        let request = request.into_inner();
        let settings = BucketSettings {
            location: request::location(request.location.unwrap_or_default())?,
            sealed_secrets: request.sealed_secrets.into(),
            ..BucketSettings::default()
        };

        let probed = self.probe_here(&settings, request.folder.as_deref()).await;
        Ok(ProbeStoreResponse {
            problem: probed
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default(),
        })
    }

    async fn observe_store(
        &self,
        request: Request<ObserveStoreRequest>,
    ) -> Result<StoreNode, Status> {
        let mut node = StoreNode {
            last_error: self
                .storage
                .transfers
                .uploads
                .status()
                .last_error
                .unwrap_or_default(),
            ..StoreNode::default()
        };
        if request.get_ref().test_access {
            self.cluster.read(deadline(&request)).await?;
            if let Err(error) = in_time(self.reach_store()).await {
                node.problem = error.to_string();
            }
        }
        Ok(node)
    }
}

impl StoreNodes {
    /// Lets each node that is online try `settings`. See [`ProbeStoreRequest`] for `folder`.
    pub(super) async fn probe(
        &self,
        settings: &BucketSettings,
        folder: Option<&str>,
    ) -> Result<(), ApiError> {
        self.probe_here(settings, folder).await?;

        let request = ProbeStoreRequest {
            location: Some(location_message(&settings.location)),
            sealed_secrets: settings.sealed_secrets.clone().into(),
            folder: folder.map(str::to_owned),
        };
        let others = self.cluster.peers.others(self.cluster.here());
        let probes = others
            .into_iter()
            .filter(|node| self.is_online(*node))
            .map(|node| self.probe_on(node, request.clone()));

        // All probes must have ended before the caller deletes their folder.
        Ok(join_all(probes)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?)
    }

    /// Returns the problems of each node, after it has sent a request to the store.
    pub(super) async fn test_access(&self) -> Vec<StoreNode> {
        self.observe(ObserveStoreRequest { test_access: true })
            .await
    }

    /// Describes the nodes whose uploads fail.
    pub(super) async fn upload_errors(&self) -> Vec<String> {
        let nodes = self
            .observe(ObserveStoreRequest { test_access: false })
            .await;
        nodes
            .iter()
            .filter(|node| !node.last_error.is_empty())
            .map(|node| format!("node {} cannot upload: {}", node.node, node.last_error))
            .collect()
    }

    async fn observe(&self, request: ObserveStoreRequest) -> Vec<StoreNode> {
        let state = self.cluster.state();
        let answers = join_all(
            state
                .nodes
                .keys()
                .map(|node| answer(self.observe_on(*node, request))),
        )
        .await;

        let nodes = state
            .nodes
            .values()
            .zip(answers)
            .map(|(node, answer)| StoreNode {
                node: node.name.clone(),
                ..answer.unwrap_or_else(|problem| StoreNode {
                    problem,
                    ..StoreNode::default()
                })
            });
        nodes.collect()
    }

    async fn observe_on(
        &self,
        node: NodeId,
        request: ObserveStoreRequest,
    ) -> Result<StoreNode, Status> {
        if node == self.cluster.here() {
            return self.observe_store(Request::new(request)).await;
        }
        Ok(self
            .client(node)?
            .observe_store(request)
            .await?
            .into_inner())
    }

    async fn probe_on(&self, node: NodeId, request: ProbeStoreRequest) -> Result<(), StoreError> {
        let call = async { Ok(self.client(node)?.probe_store(request).await?.into_inner()) };
        let problem = answer(call)
            .await
            .map_or_else(|problem| problem, |probed| probed.problem);
        if problem.is_empty() {
            return Ok(());
        }
        Err(StoreError::OnNode {
            node: self.cluster.state().node_name(node),
            problem,
        })
    }

    fn client(&self, node: NodeId) -> Result<StoreNodeServiceClient, Status> {
        match self.cluster.peers.store_client(node) {
            Ok(client) if self.is_online(node) => Ok(client),
            _ => Err(Status::unavailable("the node is offline")),
        }
    }

    fn is_online(&self, node: NodeId) -> bool {
        self.cluster
            .heartbeats
            .online()
            .is_none_or(|online| online.contains(&node))
    }

    async fn probe_here(
        &self,
        settings: &BucketSettings,
        folder: Option<&str>,
    ) -> Result<(), StoreError> {
        let objects = self.open(settings).await?;
        let Some(folder) = folder else {
            return Ok(in_time(find_owner(&objects)).await?);
        };

        match in_time(objects.get(&marker(folder))).await {
            Err(BucketError::Missing(_)) => return Err(StoreError::NotShared),
            read => read?,
        };
        Ok(in_time(objects.probe(&format!("{folder}/{}", self.cluster.here()))).await?)
    }

    /// Opens a store whose settings are not in the state yet.
    pub(super) async fn open(&self, settings: &BucketSettings) -> Result<Objects, StoreError> {
        check_folder(&settings.location).await?;

        let secrets = OpenVault::open(&self.cluster.state(), &self.cluster.authority())
            .and_then(|vault| vault.bucket_secrets(settings))
            .ok_or(BucketError::SecretsUnreadable)?;
        Ok(Objects::open(self.cluster.id(), settings, &secrets)?)
    }

    async fn reach_store(&self) -> Result<(), BucketError> {
        let objects = self.cluster.bucket()?;
        match objects.check_owner().await {
            Err(BucketError::ReadOnly) => find_owner(&objects).await,
            checked => checked,
        }
    }
}

/// The object that one node writes and all others must see.
pub(super) fn marker(folder: &str) -> String {
    format!("{folder}/marker")
}

pub(super) async fn in_time<T>(
    requests: impl Future<Output = Result<T, BucketError>>,
) -> Result<T, BucketError> {
    timeout(STORE_TIMEOUT, requests)
        .await
        .map_err(|_| BucketError::Silent)?
}

/// Checks that the cluster's objects are there, whoever owns them.
async fn find_owner(objects: &Objects) -> Result<(), BucketError> {
    objects
        .owner()
        .await?
        .map(drop)
        .ok_or(BucketError::Unclaimed)
}

/// A write would create a missing folder, and so hide a typing error or a missing mount.
async fn check_folder(location: &BucketLocation) -> Result<(), StoreError> {
    if !is_folder(location) {
        return Ok(());
    }

    let path = location.url.clone();
    let opened = timeout(STORE_TIMEOUT, blocking(|| fs::read_dir(path).map(drop))).await;
    opened
        .map_err(|_| BucketError::Silent)?
        .map_err(|cause| StoreError::NoFolder {
            path: location.url.clone(),
            cause,
        })
}

/// Returns a node's answer, or the text for the field `problem`.
async fn answer<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, String> {
    answer_by(Instant::now() + NODE_TIMEOUT, call).await
}

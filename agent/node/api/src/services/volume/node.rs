//! Implements `VolumeNodeService`, with which other nodes reach and move volumes.

use std::{str::FromStr, sync::Arc};

use domain::NodeId;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use proto::{
    peer::{
        CheckHostFolderRequest, CheckHostFolderResponse, ConfirmVolumeResponse,
        ConnectVolumeRequest, ConnectVolumeResponse, ImportVolumeRequest, ImportVolumeResponse,
        VolumeVersion, volume_node_service_server::VolumeNodeService,
    },
    rpc::Answers,
};
use tonic::{Request, Status, Streaming};
use trust::tls::server::PeerRole;
use vms::volumes::{Client, Import, Volumes};

use crate::{
    calls::{call::role, cluster_access::ClusterAccess},
    errors::{ApiError, invalid, volume_status},
    parts::from_node,
};

from_node! {
    VolumeNodeApi {
        cluster: ClusterAccess,
        volumes: Arc<Volumes>,
    }
}

impl VolumeNodeService for VolumeNodeApi {
    async fn connect_volume(
        &self,
        request: Request<Streaming<ConnectVolumeRequest>>,
    ) -> Result<Answers<ConnectVolumeResponse>, Status> {
        let from = calling_node(&request)?;
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|first| first.client);
        let first = first.ok_or_else(|| invalid("client", "must be in the first message"))?;

        let id = parse("volume", &first.volume)?;
        let client = match &first.vm {
            Some(vm) => Client::Vm {
                id: parse("vm", vm)?,
                incarnation: first.incarnation,
            },
            None => Client::Api {
                read_only: first.read_only,
            },
        };

        let requests = messages.map_ok(|message| message.data).boxed();
        let replies = self
            .volumes
            .accept(from, id, client, requests)
            .await
            .map_err(volume_status)?;
        Ok(replies
            .map(|data| Ok(ConnectVolumeResponse { data }))
            .boxed())
    }

    async fn import_volume(
        &self,
        request: Request<Streaming<ImportVolumeRequest>>,
    ) -> Result<Answers<ImportVolumeResponse>, Status> {
        let source = calling_node(&request)?;
        let mut messages = request.into_inner();
        let version = messages.message().await?.and_then(|first| first.version);
        let version = version.ok_or_else(|| invalid("version", "must be in the first message"))?;

        let id = parse("volume", &version.volume)?;
        let import = Import::begin(self.volumes.servers.clone(), source, id, version.moves)
            .await
            .map_err(volume_status)?;

        let export = messages.map_ok(|message| message.data).boxed();
        let received = stream::once(import.receive(export));
        Ok(received
            .map_ok(|()| ImportVolumeResponse {})
            .map_err(volume_status)
            .boxed())
    }

    async fn confirm_volume(
        &self,
        request: Request<VolumeVersion>,
    ) -> Result<ConfirmVolumeResponse, Status> {
        let version = request.into_inner();
        let id = parse("volume", &version.volume)?;
        let has_files = self
            .volumes
            .servers
            .confirm(id, version.moves)
            .await
            .map_err(volume_status)?;
        Ok(ConfirmVolumeResponse { has_files })
    }

    async fn check_host_folder(
        &self,
        request: Request<CheckHostFolderRequest>,
    ) -> Result<CheckHostFolderResponse, Status> {
        let CheckHostFolderRequest { path, read_only } = request.into_inner();
        self.volumes
            .check_host_folder(self.cluster.here(), &path, read_only)
            .await
            .map_err(volume_status)?;
        Ok(CheckHostFolderResponse {})
    }
}

fn calling_node<T>(request: &Request<T>) -> Result<NodeId, ApiError> {
    match role(request) {
        Some(PeerRole::Node(node)) => Ok(*node),
        _ => Err(ApiError::NotAllowed("only nodes relay volumes".to_owned())),
    }
}

fn parse<T: FromStr>(field: &'static str, id: &str) -> Result<T, ApiError> {
    id.parse().map_err(|_| invalid(field, "is not an id"))
}

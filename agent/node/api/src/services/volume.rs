//! The records of volumes: implements `VolumeService`.

pub(crate) mod content;
pub(crate) mod node;

use std::sync::Arc;

use common::host::Host;
use domain::{
    Actor, CreateVolume, DeleteVolume, ObjectId, ObjectKind, Rejection, ResizeVolume,
    Response as Outcome, State, VolumeId, VolumePlacing, names,
};
use proto::{
    rpc::Answers,
    v1::{
        CreateVolumeRequest, DeleteVolumeRequest, DeleteVolumeResponse, GetVolumeRequest,
        ListVolumesRequest, ListVolumesResponse, ResizeVolumeRequest, Volume,
        volume_service_server::VolumeService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status};
use trust::audit;
use ulid::Ulid;
use vms::volumes::Volumes;

use crate::{
    calls::{
        call::{asked, for_owner, request_key, unexpected},
        cluster_access::ClusterAccess,
        completion::wait_until_purged,
        lists::in_parts,
        subjects::made,
    },
    convert,
    errors::{ApiError, invalid, volume_status},
    parts::from_node,
};

/// Default size limit in bytes. A host folder has none.
const DEFAULT_LIMIT: u64 = 10 << 30;
const SMALLEST_DEFAULT_LIMIT: u64 = 1 << 20;

from_node! {
    /// Implements `VolumeService`.
    VolumeApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        volumes: Arc<Volumes>,
    }
}

impl VolumeService for VolumeApi {
    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Result<Volume, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let key = request_key(&request, |request| &mut request.request_id);

        self.cluster.await_heartbeats(deadline).await?;
        let command = CreateVolume {
            id: VolumeId(Ulid::generate().0),
            placing: self.placing(&by, &request)?,
            limit_bytes: match request.limit_bytes {
                0 if request.host_path.is_empty() => {
                    default_limit(&self.cluster.state(), &by.owner)
                }
                bytes => bytes,
            },
            name: request.name,
            labels: request.labels,
            candidates: self.cluster.candidates(self.host.room()),
        };
        if !self.cluster.is_repeated(&by, &key) {
            self.check_host_folder(&by, &command, deadline).await?;
        }

        let outcome = self
            .cluster
            .change(&by, key, command.into(), deadline)
            .await?;
        Ok(self.volume_message(&by, outcome)?)
    }

    async fn list_volumes(
        &self,
        request: Request<ListVolumesRequest>,
    ) -> Result<Answers<ListVolumesResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;

        let mut visible: Vec<_> = state
            .volumes
            .values()
            .filter(|volume| volume.ownership.is_seen_by(&by))
            .cloned()
            .collect();
        visible.sort_by(|one, other| one.name.cmp(&other.name));

        Ok(in_parts(
            visible,
            move |volume: &Arc<_>| Some(convert::volume::message(&state, &by, volume)),
            |volumes| ListVolumesResponse { volumes },
        ))
    }

    async fn get_volume(&self, request: Request<GetVolumeRequest>) -> Result<Volume, Status> {
        let (by, deadline) = asked(&request)?;
        let name = request.into_inner().volume;
        audit::about(|| format!("volume {name}"));

        let state = self.cluster.read(deadline).await?;
        let volume = names::volume(&state, &by, &name).map_err(ApiError::from)?;
        Ok(convert::volume::message(&state, &by, volume))
    }

    async fn resize_volume(&self, request: Request<ResizeVolumeRequest>) -> Result<Volume, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);

        let command = ResizeVolume {
            volume: request.volume,
            limit_bytes: request.limit_bytes,
        };
        let outcome = self
            .cluster
            .change(&by, key, command.into(), deadline)
            .await?;
        Ok(self.volume_message(&by, outcome)?)
    }

    async fn delete_volume(
        &self,
        request: Request<DeleteVolumeRequest>,
    ) -> Result<DeleteVolumeResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);

        let command = DeleteVolume {
            volume: request.volume,
            force: request.force,
        };
        let id = match self
            .cluster
            .change(&by, key, command.into(), deadline)
            .await?
        {
            Outcome::DeletedVolume(id) => id,
            other => return Err(unexpected(other).into()),
        };

        let completed = wait_until_purged(&self.cluster, ObjectId::Volume(id), deadline).await;
        Ok(DeleteVolumeResponse { completed })
    }
}

impl VolumeApi {
    fn placing(
        &self,
        by: &Actor,
        request: &CreateVolumeRequest,
    ) -> Result<VolumePlacing, ApiError> {
        if !request.host_path.is_empty() {
            return self.host_placing(by, request);
        }
        if request.read_only {
            return Err(invalid(
                "readOnly",
                "applies only to a directory of a host: mount other volumes as PATH=NAME:ro",
            ));
        }

        Ok(match request.node.as_str() {
            "" => VolumePlacing::Anywhere,
            node => VolumePlacing::On(node.to_owned()),
        })
    }

    fn host_placing(
        &self,
        by: &Actor,
        request: &CreateVolumeRequest,
    ) -> Result<VolumePlacing, ApiError> {
        audit::about(|| {
            made(
                by,
                format!(
                    "volume {}, directory {}:{}",
                    request.name, request.node, request.host_path
                ),
            )
        });
        if !by.is_admin {
            return Err(ApiError::NotAllowed(
                "only administrators can offer a directory of a host as a volume".to_owned(),
            ));
        }

        let state = self.cluster.state();
        let node = match request.node.as_str() {
            "" if state.nodes.len() > 1 => {
                return Err(invalid(
                    "node",
                    "name the node whose host has the directory",
                ));
            }
            "" => state.node_name(self.cluster.here()),
            node => node.to_owned(),
        };
        Ok(VolumePlacing::Host {
            node,
            path: request.host_path.trim_end_matches('/').to_owned(),
            is_read_only: request.read_only,
        })
    }

    /// Asks the node of a host folder whether it can serve the folder.
    async fn check_host_folder(
        &self,
        by: &Actor,
        command: &CreateVolume,
        deadline: Instant,
    ) -> Result<(), Status> {
        let VolumePlacing::Host {
            node,
            path,
            is_read_only,
        } = &command.placing
        else {
            return Ok(());
        };

        let state = self.cluster.read(deadline).await?;
        self.cluster
            .try_out_on(&state, by, None, command.clone().into())?;

        let node = names::node(&state, node).map_err(ApiError::from)?;
        self.volumes
            .check_host_folder(node.id, path, *is_read_only)
            .await
            .map_err(volume_status)
    }

    fn volume_message(&self, by: &Actor, outcome: Outcome) -> Result<Volume, ApiError> {
        let Outcome::Volume(id) = outcome else {
            return Err(unexpected(outcome));
        };

        let state = self.cluster.state();
        let volume = state.volumes.get(&id).ok_or_else(|| Rejection::NotFound {
            kind: ObjectKind::Volume,
            name: id.to_string(),
        })?;
        Ok(convert::volume::message(&state, by, volume))
    }
}

/// Lowers the default to what the owner's quota leaves, because E2B's clients cannot state a size.
fn default_limit(state: &State, owner: &str) -> u64 {
    let Some(allowed) = state.quotas.get(owner).and_then(|quota| quota.volume_bytes) else {
        return DEFAULT_LIMIT;
    };

    // If too little is left, the refusal names the quota and not the size.
    let left = allowed.saturating_sub(state.volume_bytes_of(owner));
    left.clamp(SMALLEST_DEFAULT_LIMIT, DEFAULT_LIMIT)
}

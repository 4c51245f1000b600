//! Creates, lists and deletes volumes, and finds those that a sandbox mounts.

use std::sync::Arc;

use domain::{Owned as _, Volume, VolumeAccess, VolumeId, names};
use hyper::StatusCode;
use proto::v1::{
    CreateVolumeRequest, DeleteVolumeRequest, VolumeMount,
    volume_service_client::VolumeServiceClient,
};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{
    fields::NoOthers,
    team::{Mount, Team},
};
use crate::{
    answer::{self, Answer},
    body::invalid,
    caller::change,
    token::{self, Purpose},
};

#[derive(Deserialize)]
pub struct New {
    name: String,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Serialize)]
struct VolumeView {
    #[serde(rename = "volumeID")]
    id: String,
    name: String,
}

#[derive(Serialize)]
struct VolumeWithToken<'a> {
    #[serde(flatten)]
    volume: VolumeView,
    token: String,
    /// Without `E2B_VOLUME_API_URL`, the clients send files and the token to `https://api.DOMAIN`. If this field were
    /// missing or empty, that would be E2B's cloud.
    domain: &'a str,
}

fn describe(team: &Team, volume: &Volume) -> VolumeView {
    VolumeView {
        id: volume.id.to_string(),
        name: volume.name_for(&team.owner()),
    }
}

pub async fn create(team: &Team, new: New) -> Result<Answer, Status> {
    let request = CreateVolumeRequest {
        name: new.name,
        request_id: team.request_id(),
        ..Default::default()
    };
    let volume = change!(team.caller, VolumeServiceClient::create_volume, request).await?;
    show(team, &volume.id, StatusCode::CREATED).await
}

/// Lists only the owner's own volumes, as for sandboxes.
pub async fn list(team: &Team) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let owner = team.owner();
    let own = state
        .volumes
        .values()
        .filter(|volume| volume.ownership.is_ruled_by(&owner));
    let views: Vec<_> = own.map(|volume| describe(team, volume)).collect();
    Ok(answer::json(StatusCode::OK, &views))
}

pub async fn show(team: &Team, id: &str, status: StatusCode) -> Result<Answer, Status> {
    let volume = find(team, id).await?;
    let view = VolumeWithToken {
        volume: describe(team, &volume),
        token: token::issue(&team.caller, volume.id.0, Purpose::Volume).await?,
        domain: &team.domain,
    };
    Ok(answer::json(status, &view))
}

/// Also deletes a volume that sandboxes mount: the clients have no call to unmount it.
pub async fn delete(team: &Team, id: &str) -> Result<Answer, Status> {
    let volume = find(team, id).await?;
    if !volume.ownership.is_ruled_by(&team.owner()) {
        return Err(Status::permission_denied(
            "only the owner of a volume can delete it",
        ));
    }

    let request = DeleteVolumeRequest {
        volume: volume.id.to_string(),
        force: true,
        request_id: team.request_id(),
    };
    change!(team.caller, VolumeServiceClient::delete_volume, request).await?;
    Ok(answer::nothing())
}

/// Finds an own or a shared volume by its whole id.
async fn find(team: &Team, id: &str) -> Result<Arc<Volume>, Status> {
    let state = team.caller.agent.latest().await?;
    let found = id
        .parse::<VolumeId>()
        .ok()
        .and_then(|id| state.volumes.get(&id));
    found
        .filter(|volume| volume.ownership.is_seen_by(&team.owner()))
        .cloned()
        .ok_or_else(|| Status::not_found(format!("volume {id:?} was not found")))
}

/// Translates the mounts of a new sandbox. The clients cannot ask for a read-only mount, so the owner's right decides.
pub fn resolve(team: &Team, mounts: &[Mount]) -> Result<Vec<VolumeMount>, Status> {
    let state = team.caller.agent.state();
    let owner = team.owner();
    let resolved = mounts.iter().map(|mount| {
        let volume = names::volume(&state, &owner, &mount.name).map_err(invalid)?;
        Ok(VolumeMount {
            path: mount.path.clone(),
            volume: volume.id.to_string(),
            read_only: volume.access_of(&owner) == Some(VolumeAccess::ReadOnly),
        })
    });
    resolved.collect()
}

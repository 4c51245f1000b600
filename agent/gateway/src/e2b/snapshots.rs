//! Snapshots of sandboxes. Their name is their id for E2B's clients.

use domain::names;
use hyper::StatusCode;
use proto::v1::{
    CreateSnapshotRequest, DeleteSnapshotRequest, Keep, SetKeepRequest, TagSnapshotRequest,
    keep::HowLong, lease_service_client::LeaseServiceClient, set_keep_request::Object,
    snapshot_service_client::SnapshotServiceClient,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::{Code, Status};
use ulid::Ulid;

use super::team::{Team, untagged};
use crate::{
    answer::{self, Answer},
    body::unsupported,
    caller::change,
};

/// Prefix of the names of deleted snapshots, until they expire.
pub const HIDDEN: &str = "e2b-deleted-";
/// Milliseconds after which such a snapshot expires.
const HIDDEN_FOR: u64 = 5_000;

#[derive(Deserialize)]
pub struct New {
    name: Option<String>,
    memory: Option<bool>,
}

pub fn describe(name: &str) -> Value {
    json!({"snapshotID": name, "names": [name]})
}

/// Captures a sandbox. As with E2B, the snapshot replaces one of the same name, but only after the capture has succeeded.
pub async fn create(team: &Team, id: &str, new: New) -> Result<Answer, Status> {
    if new.memory == Some(false) {
        return Err(unsupported(
            "snapshots without memory: `fpagent image commit` makes an image of a disk",
        ));
    }
    let vm = team.find(id).await?.vm.id.to_string();
    let unique = format!("snapshot-{}", Ulid::new()).to_ascii_lowercase();
    let name = untagged(new.name.as_deref().unwrap_or(&unique));
    let previous = own(team, name).await?;
    let request = CreateSnapshotRequest {
        vm,
        name: if previous.is_some() { &unique } else { name }.to_owned(),
        ..Default::default()
    };
    let made = change!(team.caller, SnapshotServiceClient::create_snapshot, request).await?;
    if let Some(previous) = previous {
        remove(team, &previous).await?;
        rename(team, &made.id, name).await?;
    }
    Ok(answer::json(StatusCode::CREATED, &describe(name)))
}

pub async fn delete(team: &Team, name: &str) -> Result<Answer, Status> {
    let id = own(team, untagged(name))
        .await?
        .ok_or_else(|| Status::not_found(format!("snapshot {name:?} was not found")))?;
    remove(team, &id).await.map(|()| answer::nothing())
}

/// The id of the owner's snapshot with exactly this name.
async fn own(team: &Team, name: &str) -> Result<Option<String>, Status> {
    let (state, by) = (team.caller.agent.latest().await?, team.caller.actor());
    let found = names::snapshot(&state, &by, name).ok();
    Ok(found
        .filter(|one| one.ownership.owner == by.owner && one.name.as_deref() == Some(name))
        .map(|one| one.id.to_string()))
}

/// Deletes a snapshot. One that is in use gives up its name, and is deleted with its last fork.
async fn remove(team: &Team, id: &str) -> Result<(), Status> {
    let request = DeleteSnapshotRequest {
        snapshot: id.to_owned(),
        ..Default::default()
    };
    match change!(team.caller, SnapshotServiceClient::delete_snapshot, request).await {
        Err(status) if status.code() == Code::FailedPrecondition => {}
        deleted => return deleted.map(drop),
    }
    let request = SetKeepRequest {
        object: Some(Object::Snapshot(id.to_owned())),
        keep: Some(Keep {
            how_long: Some(HowLong::TtlMs(HIDDEN_FOR)),
        }),
        ..Default::default()
    };
    rename(team, id, &format!("{HIDDEN}{id}").to_ascii_lowercase()).await?;
    change!(team.caller, LeaseServiceClient::set_keep, request)
        .await
        .map(drop)
}

async fn rename(team: &Team, id: &str, name: &str) -> Result<(), Status> {
    let request = TagSnapshotRequest {
        snapshot: id.to_owned(),
        name: name.to_owned(),
        ..Default::default()
    };
    change!(team.caller, SnapshotServiceClient::tag_snapshot, request)
        .await
        .map(drop)
}

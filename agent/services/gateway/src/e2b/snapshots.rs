//! Snapshots of sandboxes. Their name is their id for E2B's clients, which delete them as templates.

use domain::{DEFAULT_TAG, names, split_tag};
use hyper::StatusCode;
use proto::v1::{
    CreateSnapshotRequest, Keep, TagTemplateRequest, keep::HowLong,
    snapshot_service_client::SnapshotServiceClient, template_service_client::TemplateServiceClient,
};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{
    fields::NoOthers,
    team::{Team, untagged},
};
use crate::{
    answer::{self, Answer},
    body::unsupported,
    caller::change,
};

/// Milliseconds after which a snapshot expires that has not got its tag.
const UNTAGGED_TTL: u64 = 300_000;

#[derive(Deserialize)]
pub struct New {
    name: Option<String>,
    memory: Option<bool>,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Serialize)]
pub struct SnapshotView {
    #[serde(rename = "snapshotID")]
    id: Option<String>,
    names: Vec<String>,
}

pub fn describe<'a>(references: impl Iterator<Item = (&'a str, &'a str)>) -> SnapshotView {
    let names: Vec<_> = references
        .map(|(name, tag)| match tag {
            DEFAULT_TAG => name.to_owned(),
            _ => format!("{name}:{tag}"),
        })
        .collect();
    SnapshotView {
        id: names.first().cloned(),
        names,
    }
}

/// Captures a sandbox.
/// As with E2B, the snapshot replaces one of the same name, but only after the capture has succeeded.
pub async fn create(team: &Team, id: &str, new: New) -> Result<Answer, Status> {
    if new.memory == Some(false) {
        return Err(unsupported(
            "snapshots without memory: `fpagent image commit` makes an image of a disk",
        ));
    }

    let mut request = CreateSnapshotRequest {
        vm: team.find(id).await?.vm.id.to_string(),
        request_id: team.request_id(),
        ..Default::default()
    };
    let name = new
        .name
        .unwrap_or_else(|| format!("snapshot-{:.26}", request.request_id))
        .to_ascii_lowercase();
    let name = untagged(&name);
    let (template, tag) = split_tag(name);

    let is_new = team
        .caller
        .agent
        .state()
        .versions(&team.caller.user.owner, name)
        .next()
        .is_none();
    // A repeated request would find the name taken, and so differ from the first.
    let is_plain = is_new && !team.may_repeat() && names::is_valid(name);
    if is_plain {
        name.clone_into(&mut request.name);
    } else {
        request.keep = Some(Keep {
            how_long: Some(HowLong::TtlMs(UNTAGGED_TTL)),
        });
    }

    let snapshot = change!(team.caller, SnapshotServiceClient::create_snapshot, request)
        .await?
        .id;
    if !is_plain {
        let request = TagTemplateRequest {
            snapshot,
            template: template.to_owned(),
            tags: vec![tag.to_owned()],
            ..Default::default()
        };
        change!(team.caller, TemplateServiceClient::tag_template, request).await?;
    }
    Ok(answer::json(
        StatusCode::CREATED,
        &describe([(template, tag)].into_iter()),
    ))
}

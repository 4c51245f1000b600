//! Finds what the name of a template stands for.

use std::sync::Arc;

use domain::{Actor, BuildId, ImageId, Snapshot, State, names, split_tag};
use tonic::Status;

use crate::e2b::team::untagged;

pub enum Template {
    Snapshot(Arc<Snapshot>),
    Image(ImageId),
}

/// The id that E2B's clients know a version by. A snapshot that no build has made uses its own.
pub fn build_of(snapshot: &Snapshot) -> BuildId {
    snapshot.template.build.unwrap_or(BuildId(snapshot.id.0))
}

/// Finds `NAME`, `NAME:TAG` or `NAME:BUILD`. Unless the tag `latest` exists, it stands for `default`.
pub fn snapshot<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Snapshot>, Status> {
    let text = text.to_ascii_lowercase();
    let named = [&text, untagged(&text)]
        .into_iter()
        .filter_map(|name| names::snapshot(state, by, name).ok());
    named
        .min_by_key(|snapshot| snapshot.ownership.owner != by.owner)
        .or_else(|| result_of_build(state, by, split_tag(&text).1))
        .ok_or_else(|| missing(by, &text))
}

fn result_of_build<'a>(state: &'a State, by: &Actor, uuid: &str) -> Option<&'a Arc<Snapshot>> {
    let build = BuildId::from_uuid(uuid)?;
    state
        .snapshots
        .values()
        .find(|snapshot| build_of(snapshot) == build && snapshot.ownership.is_seen_by(by))
}

/// Finds a snapshot or else an image. The owner's own image comes before a snapshot that another owner shares.
pub fn template(state: &State, by: &Actor, name: &str) -> Result<Template, Status> {
    match (
        snapshot(state, by, name),
        names::image(state, by, untagged(&name.to_ascii_lowercase())),
    ) {
        (Ok(snapshot), Ok(image))
            if snapshot.ownership.owner != by.owner && image.ownership.owner == by.owner =>
        {
            Ok(Template::Image(image.id))
        }
        (Ok(snapshot), _) => Ok(Template::Snapshot(Arc::clone(snapshot))),
        (_, Ok(image)) => Ok(Template::Image(image.id)),
        (Err(missing), _) => Err(missing),
    }
}

/// Programs for E2B look for "not found" and for "does not exist".
pub fn missing(by: &Actor, name: &str) -> Status {
    Status::not_found(format!(
        "template {name:?} was not found: it does not exist for the owner {}; make it with Template.build or `fpagent \
         snapshot create`, or see `fpagent share`; a container image needs its registry, as in docker.io/python:3.12",
        by.owner
    ))
}

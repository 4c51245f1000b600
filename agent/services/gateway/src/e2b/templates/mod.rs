//! E2B's templates. The id of a template is its name.

mod builds;
mod catalog;
pub mod lookup;
pub mod on_demand;
pub mod recipe;
mod tags;
pub mod uploads;

use tonic::Status;

use super::team::Team;
use crate::{
    answer::Answer,
    body::{self, Query, Request},
};

/// Answers a request. `path` is the part after `/templates`.
pub async fn route(
    team: &Team,
    path: &[&str],
    query: &Query,
    request: Request,
) -> Result<Answer, Status> {
    let method = request.method().clone();
    let is_versioned = request.uri().path().starts_with("/v");

    match (method.as_str(), path) {
        ("GET", []) => catalog::list(team, query, is_versioned).await,
        ("POST", []) if is_versioned => builds::create(team, body::json(request).await?).await,
        ("GET", ["aliases", name @ ..]) => catalog::alias(team, &name.join("/")).await,
        ("POST", ["tags"]) => tags::assign(team, body::json(request).await?).await,
        ("DELETE", ["tags"]) => tags::remove(team, body::json(request).await?).await,
        ("GET", [name]) => catalog::show(team, name, query).await,
        ("PATCH", [name]) => tags::publish(team, name, body::json(request).await?).await,
        ("DELETE", [name]) => tags::delete(team, name).await,
        ("GET", [name, "tags"]) => catalog::tags(team, name).await,
        ("GET", [name, "files", hash]) => uploads::link(team, name, hash).await,
        ("GET", [name, "builds"]) => catalog::builds(team, name, query).await,
        ("POST", [_, "builds", id]) if is_versioned => {
            builds::start(team, id, body::json(request).await?).await
        }
        ("GET", [_, "builds", id, "status"]) => builds::status(team, id, query).await,
        ("GET", [_, "builds", id, "logs"]) => builds::logs(team, id, query).await,
        _ => Err(Status::unimplemented(
            "Forky Pig does not support this call: build templates with Template.build, or with `fpagent image build`",
        )),
    }
}

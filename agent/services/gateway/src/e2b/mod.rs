//! The three APIs that E2B's clients call: one manages sandboxes, one works inside a sandbox, and one inside a volume.

pub mod binary;
mod boot_disk;
mod capacity;
pub mod create;
mod fields;
pub mod files;
mod guest;
mod inside;
mod life;
mod lists;
mod logs;
mod metrics;
mod outgoing;
mod rpc;
mod secrets;
mod signed;
mod size;
mod snapshots;
mod team;
pub mod templates;
mod unclaimed;
mod upload;
pub mod volume_content;
mod volumes;

use hyper::StatusCode;
use tonic::Status;

use self::team::Team;
pub use self::{guest::GUEST_PORT, inside::in_guest};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Query, Request},
};

/// Answers a request to `E2B_API_URL`.
pub async fn manage(
    unauthenticated: Unauthenticated<'_>,
    domain: &str,
    has_tls: bool,
    request: Request,
) -> Answer {
    let answered = async {
        if request.uri().path() == templates::uploads::PATH {
            return templates::uploads::receive(unauthenticated, request).await;
        }
        let caller = unauthenticated.to_api(request.headers()).await?;
        route(&Team::new(caller, domain, has_tls, &request), request).await
    };
    answered
        .await
        .unwrap_or_else(|status| answer::failure(&status))
}

async fn route(team: &Team, request: Request) -> Result<Answer, Status> {
    let method = request.method().clone();
    let query = Query::of(&request);
    let path = body::percent_decoded(request.uri().path());
    let parts: Vec<&str> = path
        .split('/')
        .skip_while(|part| ["", "v2", "v3"].contains(part))
        .collect();

    match (method.as_str(), &parts[..]) {
        ("POST", ["sandboxes"]) => capacity::explained(create::create(team, request)).await,
        ("GET", ["sandboxes"]) => lists::sandboxes(team, &query, path.starts_with("/v")).await,
        ("GET", ["sandboxes", "metrics"]) => metrics::of_many(team, &query).await,
        ("GET", ["sandboxes", id]) => Ok(answer::json(
            StatusCode::OK,
            &team.describe(&team.find_after_timeout(id).await?),
        )),
        ("DELETE", ["sandboxes", id]) => life::kill(team, team.find(id).await?.vm.id).await,
        ("POST", ["sandboxes", id, "fork"]) => {
            capacity::explained(create::fork(team, id, body::json(request).await?)).await
        }
        ("POST", ["sandboxes", id, "connect" | "resume"]) => {
            capacity::explained(life::connect(team, id, body::json(request).await?)).await
        }
        ("POST", ["sandboxes", id, "pause"]) => {
            life::pause(team, id, body::json(request).await?).await
        }
        ("POST", ["sandboxes", id, "timeout"]) => {
            life::set_timeout(team, id, body::json(request).await?).await
        }
        ("POST", ["sandboxes", id, "refreshes"]) => {
            life::refresh(team, id, body::json(request).await?).await
        }
        ("PUT", ["sandboxes", id, "paused-retention"]) => {
            life::set_retention(team, id, body::json(request).await?).await
        }
        ("GET", ["sandboxes", id, "metrics"]) => metrics::history(team, id, &query).await,
        ("GET", ["sandboxes", id, "logs"]) => logs::logs(team, id, &query).await,
        ("POST", ["sandboxes", id, "snapshots"]) => {
            snapshots::create(team, id, body::json(request).await?).await
        }
        ("GET", ["snapshots"]) => lists::snapshots(team, &query).await,
        (_, ["templates", rest @ ..]) => templates::route(team, rest, &query, request).await,
        ("PUT", ["sandboxes", id, "network"]) => {
            life::set_network(team, id, body::json(request).await?).await
        }
        ("GET", ["secrets"]) => secrets::list(team, &query).await,
        ("POST", ["secrets"]) => secrets::create(team, body::json(request).await?).await,
        ("GET", ["secrets", id]) => secrets::show(team, id, StatusCode::OK).await,
        ("POST", ["secrets", id]) => secrets::update(team, id, body::json(request).await?).await,
        ("DELETE", ["secrets", id]) => secrets::delete(team, id).await,
        ("GET", ["volumes"]) => volumes::list(team).await,
        ("POST", ["volumes"]) => volumes::create(team, body::json(request).await?).await,
        ("GET", ["volumes", id]) => volumes::show(team, id, StatusCode::OK).await,
        ("DELETE", ["volumes", id]) => volumes::delete(team, id).await,
        _ => Err(Status::unimplemented(format!(
            "Forky Pig does not support {method} {path}: {}",
            alternative(&parts)
        ))),
    }
}

/// What to use instead of an unsupported call.
fn alternative(path: &[&str]) -> &'static str {
    match path.first().copied() {
        Some("teams" | "nodes" | "admin" | "api-keys" | "access-tokens") => {
            "this call administers E2B's cloud; see `fpagent key`, `fpagent node` and `fpagent quota`"
        }
        _ => "docs/e2b.md lists E2B's calls that work, and /openapi.json Forky Pig's own",
    }
}

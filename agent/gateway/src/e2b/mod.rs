//! The two APIs that E2B's clients call: one manages sandboxes, the other works inside a sandbox.

pub mod binary;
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
mod snapshots;
mod team;
pub mod templates;
mod unclaimed;

use hyper::StatusCode;
use percent_encoding::percent_decode_str;
use tonic::Status;

use self::team::Team;
pub use self::{guest::GUEST_PORT, inside::in_guest};
use crate::{
    admission::Visit,
    answer::{self, Answer},
    body::{self, Query, Request},
};

/// Answers a request to `E2B_API_URL`.
pub async fn manage(visit: Visit<'_>, domain: &str, has_tls: bool, request: Request) -> Answer {
    let answered = async {
        if request.uri().path() == templates::uploads::PATH {
            return templates::uploads::receive(visit, request).await;
        }
        let caller = visit.to_api(request.headers()).await?;
        let port = body::authority(&request).and_then(|authority| authority.port_u16());
        let domain = port.map_or_else(|| domain.to_owned(), |port| format!("{domain}:{port}"));
        let is_secure = has_tls || body::header(request.headers(), "x-forwarded-proto") == "https";
        let host =
            body::authority(&request).map_or_else(|| domain.clone(), |host| host.to_string());
        let origin = format!("{}://{host}", if is_secure { "https" } else { "http" });
        route(
            &Team {
                caller,
                domain,
                origin,
                idempotency_key: body::header(request.headers(), "idempotency-key").to_owned(),
            },
            request,
        )
        .await
    };
    answered
        .await
        .unwrap_or_else(|status| answer::failure(&status))
}

async fn route(team: &Team, request: Request) -> Result<Answer, Status> {
    let (method, query) = (request.method().clone(), Query::of(&request));
    let path = percent_decode_str(request.uri().path())
        .decode_utf8_lossy()
        .into_owned();
    let parts: Vec<&str> = path
        .split('/')
        .skip_while(|part| ["", "v2", "v3"].contains(part))
        .collect();
    let unsupported = |why: &str| {
        Err(Status::unimplemented(format!(
            "Forky Pig does not support {method} {path}: {why}"
        )))
    };
    match (method.as_str(), &parts[..]) {
        ("POST", ["sandboxes"]) => capacity::explained(create::create(team, request)).await,
        ("GET", ["sandboxes"]) => lists::sandboxes(team, &query).await,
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
        (_, ["volumes", ..]) => {
            unsupported("there are no volumes; `fpagent layer` gives folders to many VMs")
        }
        (
            _,
            [
                "teams" | "nodes" | "admin" | "api-keys" | "access-tokens",
                ..,
            ],
        ) => unsupported(
            "this call administers E2B's cloud; see `fpagent key`, `fpagent node` and `fpagent quota`",
        ),
        _ => unsupported(
            "docs/e2b.md lists E2B's calls that work, and /openapi.json Forky Pig's own",
        ),
    }
}

//! The archives that builds copy files from. The clients send them to a signed URL, without their key.

use domain::{BuildId, UPLOAD_TIME};
use futures::stream;
use hyper::{Method, StatusCode};
use proto::v1::{UploadArchiveRequest, template_service_client::TemplateServiceClient};
use serde::Serialize;
use serde_json::json;
use tonic::Status;

use crate::{
    admission::Unauthenticated,
    agent::retry,
    answer::{self, Answer},
    body::{Query, Request, invalid},
    e2b::{team::Team, upload},
    secret::sha256,
    token::{self, Purpose},
};

pub const PATH: &str = "/template-uploads";

/// What a URL's token is made for.
fn subject(build: BuildId, archive: &str) -> u128 {
    let hash = sha256(format!("{build}/{archive}").as_bytes());
    hash.iter()
        .fold(0, |number, byte| number << 8 | u128::from(*byte))
}

fn first_part(build: BuildId, archive: &str) -> UploadArchiveRequest {
    UploadArchiveRequest {
        build: build.to_string(),
        archive: archive.to_owned(),
        ..Default::default()
    }
}

#[derive(Serialize)]
struct UploadLink {
    /// True if the build's node has the archive already.
    present: bool,
    url: String,
}

/// The clients name only the template. Any of its builds will do, because they have the same node.
pub async fn link(team: &Team, template: &str, archive: &str) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let build = team.builds(&state, &template.to_ascii_lowercase()).last();
    let build = build
        .ok_or_else(|| Status::not_found(format!("template {template:?} has no build")))?
        .id;

    let probe = retry(|| async {
        TemplateServiceClient::new(team.caller.clone())
            .upload_archive(stream::iter([first_part(build, archive)]))
            .await
    });
    let present = probe.await?.into_inner().present;

    let token = token::issue(&team.caller, subject(build, archive), Purpose::Upload).await?;
    let url = format!(
        "{}{PATH}?build={build}&archive={archive}&token={token}",
        team.origin
    );
    Ok(answer::json(
        StatusCode::CREATED,
        &UploadLink { present, url },
    ))
}

pub async fn receive(
    unauthenticated: Unauthenticated<'_>,
    request: Request,
) -> Result<Answer, Status> {
    let query = Query::of(&request);
    let [build, archive, token] =
        ["build", "archive", "token"].map(|name| query.get(name).unwrap_or_default());
    let build: BuildId = build.parse().map_err(invalid)?;
    let caller = unauthenticated.count(
        unauthenticated
            .with_token(token, subject(build, archive), Purpose::Upload)
            .await?,
    )?;
    if request.method() != Method::PUT
        || ulid::Ulid(build.0).timestamp_ms() + UPLOAD_TIME < caller.agent.now()
    {
        return Err(unauthenticated.refuse("this URL allows only PUT, and only for two hours"));
    }

    let mut client = TemplateServiceClient::new(caller);
    upload::pass(
        request,
        first_part(build, archive),
        |chunk, complete| UploadArchiveRequest {
            chunk,
            complete,
            ..Default::default()
        },
        |parts| async move { client.upload_archive(parts).await },
    )
    .await?;
    Ok(answer::json(StatusCode::OK, &json!({})))
}

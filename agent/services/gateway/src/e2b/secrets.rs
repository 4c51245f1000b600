//! E2B's secrets. Their id is their name with a prefix.

use domain::{Labels, Secret};
use hyper::StatusCode;
use proto::v1::{
    CreateSecretRequest, DeleteSecretRequest, egress_service_client::EgressServiceClient,
};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::{
    fields::NoOthers,
    lists::{Page, position},
    outgoing::placeholder,
    team::{Team, time},
};
use crate::{
    answer::{self, Answer},
    body::{Query, invalid, unsupported},
    caller::change,
};

const ID_PREFIX: &str = "sec_";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct New {
    #[serde(default)]
    name: String,
    value: String,
    metadata: Option<Labels>,
    randomized_placeholder: Option<bool>,
    #[serde(flatten)]
    _others: NoOthers,
}

fn name_of(id: &str) -> String {
    id.strip_prefix(ID_PREFIX)
        .unwrap_or(id)
        .to_ascii_lowercase()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SecretView<'a> {
    #[serde(rename = "secretID")]
    id: String,
    name: &'a str,
    current_version: u64,
    metadata: &'a Labels,
    created_at: String,
    updated_at: String,
    placeholder: String,
}

fn describe<'a>(name: &'a str, secret: &'a Secret) -> SecretView<'a> {
    SecretView {
        id: format!("{ID_PREFIX}{name}"),
        name,
        current_version: secret.version,
        metadata: &secret.labels,
        created_at: time(secret.created_at),
        updated_at: time(secret.updated_at),
        placeholder: placeholder(name),
    }
}

pub async fn show(team: &Team, id: &str, status: StatusCode) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let name = name_of(id);
    let secret = state.secret(&team.caller.user.owner, &name);
    let secret = secret.ok_or_else(|| Status::not_found(format!("secret {id:?} was not found")))?;
    Ok(answer::json(status, &describe(&name, secret)))
}

pub async fn list(team: &Team, query: &Query) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let secrets = state
        .secrets
        .get(&team.caller.user.owner)
        .into_iter()
        .flat_map(|secrets| secrets.iter());
    let mut secrets: Vec<_> = secrets
        .map(|(name, secret)| (position(secret.created_at, name), describe(name, secret)))
        .collect();
    secrets.sort_by_key(|(position, _)| *position);

    let page = Page::of(query, secrets)?;
    page.link(answer::json(StatusCode::OK, &page.entries))
}

pub async fn create(team: &Team, new: New) -> Result<Answer, Status> {
    let name = new.name.to_ascii_lowercase();
    if name.starts_with(ID_PREFIX) {
        return Err(invalid(format!(
            "a secret's name cannot begin with {ID_PREFIX}"
        )));
    }
    store(team, &name, new, false).await?;
    show(team, &name, StatusCode::CREATED).await
}

pub async fn update(team: &Team, id: &str, new: New) -> Result<Answer, Status> {
    show(team, id, StatusCode::OK).await?;
    store(team, &name_of(id), new, true).await?;
    show(team, id, StatusCode::OK).await
}

async fn store(team: &Team, name: &str, new: New, replace: bool) -> Result<(), Status> {
    if new.randomized_placeholder == Some(true) {
        return Err(unsupported("randomized placeholders"));
    }
    let request = CreateSecretRequest {
        name: name.to_owned(),
        value: new.value,
        labels: new.metadata.unwrap_or_default(),
        replace,
        request_id: team.request_id(),
        ..Default::default()
    };
    change!(team.caller, EgressServiceClient::create_secret, request)
        .await
        .map(drop)
}

pub async fn delete(team: &Team, id: &str) -> Result<Answer, Status> {
    let request = DeleteSecretRequest {
        name: name_of(id),
        ..Default::default()
    };
    change!(team.caller, EgressServiceClient::delete_secret, request).await?;
    Ok(answer::nothing())
}

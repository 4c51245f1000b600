//! Changes templates: their tags, and who may use them.

use domain::split_tag;
use hyper::StatusCode;
use proto::v1::{
    CancelBuildRequest, DeleteTemplateRequest, ShareRequest, TagTemplateRequest,
    owner_service_client::OwnerServiceClient,
    share_request::{Object, With},
    template_service_client::TemplateServiceClient,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::{Code, Status};

use super::lookup::{self, build_of};
use crate::{
    answer::{self, Answer},
    body::invalid,
    caller::change,
    e2b::{
        fields::NoOthers,
        team::{Team, untagged},
    },
};

#[derive(Deserialize)]
pub struct Tags {
    #[serde(alias = "target")]
    name: String,
    tags: Vec<String>,
    #[serde(flatten)]
    _others: NoOthers,
}

impl Tags {
    /// The template and the tags, in lower case.
    fn normalized(&self) -> Result<(String, Vec<String>), Status> {
        if self.tags.is_empty() {
            return Err(invalid("name at least one tag"));
        }
        Ok((
            split_tag(&self.name).0.to_ascii_lowercase(),
            self.tags
                .iter()
                .map(|tag| tag.to_ascii_lowercase())
                .collect(),
        ))
    }
}

#[derive(Serialize)]
struct AssignedTags {
    tags: Vec<String>,
    #[serde(rename = "buildID")]
    build_id: String,
}

pub async fn assign(team: &Team, selection: Tags) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let (template, tags) = selection.normalized()?;
    let snapshot = lookup::snapshot(&state, &team.caller.actor(), &selection.name)?;
    let view = AssignedTags {
        tags: tags.clone(),
        build_id: build_of(snapshot).to_uuid(),
    };

    let request = TagTemplateRequest {
        snapshot: snapshot.id.to_string(),
        template,
        tags,
        request_id: team.request_id(),
    };
    change!(team.caller, TemplateServiceClient::tag_template, request).await?;
    Ok(answer::json(StatusCode::CREATED, &view))
}

pub async fn remove(team: &Team, selection: Tags) -> Result<Answer, Status> {
    let (template, tags) = selection.normalized()?;
    untag(team, &template, tags).await
}

/// Deletes one tag, or a whole template. Its open builds are cancelled, which E2B's API has no other call for.
pub async fn delete(team: &Team, name: &str) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let name = name.to_ascii_lowercase();
    if let Some((template, tag)) = name.split_once(':') {
        let exists = state
            .versions(&team.caller.user.owner, template)
            .any(|version| {
                version
                    .references()
                    .any(|reference| reference == (template, tag))
            });
        let tag = if exists {
            tag
        } else {
            split_tag(untagged(&name)).1
        };
        return untag(team, template, vec![tag.to_owned()]).await;
    }

    let open: Vec<_> = team
        .builds(&state, &name)
        .filter(|build| !build.has_ended())
        .map(|build| build.id)
        .collect();
    for id in &open {
        let request = CancelBuildRequest {
            build: id.to_string(),
        };
        match TemplateServiceClient::new(team.caller.clone())
            .cancel_build(request)
            .await
        {
            Err(status) if status.code() != Code::FailedPrecondition => return Err(status),
            _cancelled_or_ended => {}
        }
    }

    match untag(team, &name, Vec::new()).await {
        Err(status) if status.code() == Code::NotFound && !open.is_empty() => Ok(answer::nothing()),
        deleted => deleted,
    }
}

async fn untag(team: &Team, template: &str, tags: Vec<String>) -> Result<Answer, Status> {
    let request = DeleteTemplateRequest {
        template: template.to_owned(),
        tags,
        ..Default::default()
    };
    change!(team.caller, TemplateServiceClient::delete_template, request).await?;
    Ok(answer::nothing())
}

#[derive(Deserialize)]
pub struct Visibility {
    public: bool,
    #[serde(flatten)]
    _others: NoOthers,
}

/// Shares all versions with all owners, or stops that.
pub async fn publish(team: &Team, name: &str, visibility: Visibility) -> Result<Answer, Status> {
    let state = team.caller.agent.latest().await?;
    let by = team.caller.actor();
    let name = &name.to_ascii_lowercase();
    let versions: Vec<_> = state
        .versions(&by.owner, name)
        .map(|version| version.id.to_string())
        .collect();
    if versions.is_empty() {
        return Err(lookup::missing(&by, name));
    }

    for id in versions {
        let request = ShareRequest {
            object: Some(Object::Snapshot(id)),
            with: Some(With::Everyone(true)),
            stop: !visibility.public,
            ..Default::default()
        };
        change!(team.caller, OwnerServiceClient::share, request).await?;
    }
    Ok(answer::json(
        StatusCode::OK,
        &json!({"names": [format!("{}/{name}", by.owner)]}),
    ))
}

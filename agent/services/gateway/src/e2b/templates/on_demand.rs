//! Builds a template of a container image when the first sandbox asks for it, and again when the image's tag has moved.
//!
//! Beside `default`, the template has a tag with the image's digest, such as `digest-sha256-…`. That tag is removed before
//! the next build. The old version so loses its last tag to the new one, and expires like any replaced template.

use std::{sync::Arc, time::Duration};

use domain::{Build, BuildId, BuildState, DEFAULT_TAG, Millis, Snapshot, State};
use guest::sandbox::Pairs;
use proto::v1::{
    CreateBuildRequest, DeleteTemplateRequest, StartBuildRequest, start_build_request::Base,
    template_service_client::TemplateServiceClient,
};
use ring::digest::{SHA256, digest};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::{agent::retry, body::invalid, caller::change, digests, e2b::team::Team};

/// The template that E2B's clients send if their user names none.
const DEFAULT_TEMPLATE: &str = "base";
const IMAGE_KEY: &str = "forkypig.image";
const WAIT_KEY: &str = "forkypig.buildSeconds";
const DIGEST_TAG: &str = "digest-";
/// How long a request waits for the build by default. Its client gives up after 60 s.
const WAIT_SECONDS: u32 = 45;
/// How long requests get the error of a failed build, before one starts another.
const FAILURE_TIME: Millis = 10_000;

/// The container image that a request for a sandbox names.
///
/// A template's name must begin with a registry: a missing `team/app:v2` must not run a stranger's image from Docker Hub.
pub fn requested_image<'a>(template: &'a str, metadata: &'a Pairs) -> Option<&'a str> {
    if let Some(image) = metadata.get(IMAGE_KEY) {
        return Some(image);
    }
    if template != DEFAULT_TEMPLATE {
        let (registry, _) = template.split_once('/')?;
        return registry.contains(['.', ':']).then_some(template);
    }

    // slime sends `image` and `size`, with any prefix. Other programs may describe a picture with that key.
    metadata.iter().find_map(|(key, value)| {
        let prefix = key
            .strip_suffix("image")
            .filter(|prefix| prefix.is_empty() || prefix.ends_with('/'))?;
        let has_size = metadata.contains_key(&format!("{prefix}size"));
        let is_reference = (value.contains([':', '/']) || has_size) && !is_picture(value);
        is_reference.then_some(value.as_str())
    })
}

fn is_picture(value: &str) -> bool {
    let extension = value.rsplit('.').next().unwrap_or_default();
    ["png", "jpg", "jpeg", "gif", "webp", "svg"].contains(&extension)
        || value.starts_with('/')
        || value.contains("://")
        || value.contains([' ', ';'])
}

/// Returns the name of the caller's template of `image`, once that exists and is up to date.
pub async fn template_of(team: &Team, image: &str, metadata: &Pairs) -> Result<String, Status> {
    let seconds = metadata
        .get(WAIT_KEY)
        .map_or(Ok(WAIT_SECONDS), |value| value.parse());
    let seconds =
        seconds.map_err(|_| invalid(format_args!("the metadata {WAIT_KEY} must be a number")))?;

    let name = name_of(image);
    let deadline = Instant::now() + Duration::from_secs(seconds.into());
    loop {
        let state = team.caller.agent.latest().await?;
        let current = state
            .versions(&team.caller.user.owner, &name)
            .find(|version| !version.is_lost() && has_tag(version, &name, DEFAULT_TAG));
        let digest = digests::current(&team.caller, image, current.map(|version| version.id)).await;
        let tag = digest.map(|digest| format!("{DIGEST_TAG}{}", digest.replacen(':', "-", 1)));
        if current
            .is_some_and(|version| tag.as_ref().is_none_or(|tag| has_tag(version, &name, tag)))
        {
            return Ok(name);
        }

        let build = join_or_start(team, &state, &name, image, tag.as_deref()).await?;
        drop(state);
        let tags = await_build(team, build, image, deadline).await?;
        // A build that was already running may be of an earlier image.
        if tag.is_none_or(|tag| tags.contains(&tag)) {
            return Ok(name);
        }
    }
}

fn has_tag(version: &Snapshot, name: &str, tag: &str) -> bool {
    version
        .references()
        .any(|reference| reference == (name, tag))
}

/// Returns the tags of the build's result.
async fn await_build(
    team: &Team,
    build: BuildId,
    image: &str,
    deadline: Instant,
) -> Result<Vec<String>, Status> {
    let mut published = team.caller.agent.published();
    let ending = published.wait_for(|now| {
        now.view
            .builds
            .get(&build)
            .is_none_or(|build| build.has_ended())
    });
    drop(timeout_at(deadline, ending).await);

    let state = team.caller.agent.state();
    let hint = format!("see `fpagent template logs {build}`");
    match state
        .builds
        .get(&build)
        .map(|build| (&build.state, &build.spec))
    {
        Some((BuildState::Ready(_), spec)) => Ok(spec.tags.clone()),
        Some((BuildState::Failed { message, .. }, _)) => Err(invalid(format_args!(
            "cannot build a template of the image {image:?}: {message}; {hint}"
        ))),
        _ => Err(Status::unavailable(format!(
            "the template of the image {image:?} is not built yet: try again, or wait longer with the metadata {WAIT_KEY} and \
             request_timeout; {hint}"
        ))),
    }
}

async fn join_or_start(
    team: &Team,
    state: &State,
    name: &str,
    image: &str,
    tag: Option<&str>,
) -> Result<BuildId, Status> {
    let builds = state
        .builds
        .values()
        .filter(|build| build.owner == team.caller.user.owner && build.spec.template == name);
    let latest = builds.max_by_key(|build| build.created_at);

    let (id, tag) = match latest {
        Some(build) if build.state == BuildState::Waiting => {
            (build.id, build.spec.tags.last().map(String::as_str))
        }
        Some(build) if !build.has_ended() || has_just_failed(build, team.caller.agent.now()) => {
            return Ok(build.id);
        }
        _ => {
            remove_other_digests(team, state, name, tag).await?;
            (create(team, state, name, tag, latest).await?, tag)
        }
    };

    // The build must get the image that its tag names, even if the registry changes meanwhile.
    let image = match tag.and_then(|tag| tag.strip_prefix(DIGEST_TAG)) {
        Some(digest) => format!("{image}@{}", digest.replacen('-', ":", 1)),
        None => image.to_owned(),
    };

    let request = StartBuildRequest {
        build: id.to_string(),
        base: Some(Base::Image(image)),
        ..Default::default()
    };
    retry(|| async {
        TemplateServiceClient::new(team.caller.clone())
            .start_build(request.clone())
            .await
    })
    .await?;
    Ok(id)
}

async fn remove_other_digests(
    team: &Team,
    state: &State,
    name: &str,
    kept: Option<&str>,
) -> Result<(), Status> {
    let versions = state.versions(&team.caller.user.owner, name);
    let tags: Vec<String> = versions
        .flat_map(|version| version.references())
        .filter(|(template, tag)| {
            *template == name && tag.starts_with(DIGEST_TAG) && Some(*tag) != kept
        })
        .map(|(_, tag)| tag.to_owned())
        .collect();
    if tags.is_empty() {
        return Ok(());
    }

    let request = DeleteTemplateRequest {
        template: name.to_owned(),
        tags,
        ..Default::default()
    };
    match change!(team.caller, TemplateServiceClient::delete_template, request).await {
        Err(status) if status.code() != Code::NotFound => Err(status),
        _ => Ok(()),
    }
}

fn has_just_failed(build: &Build, now: Millis) -> bool {
    matches!(build.state, BuildState::Failed { .. })
        && build
            .ended_at
            .is_some_and(|ended| now < ended + FAILURE_TIME)
}

async fn create(
    team: &Team,
    state: &State,
    name: &str,
    tag: Option<&str>,
    previous: Option<&Arc<Build>>,
) -> Result<BuildId, Status> {
    // The cluster refuses a known request id with other tags.
    let subject = format!("{name}:{}", tag.unwrap_or(DEFAULT_TAG));
    let request = CreateBuildRequest {
        template: name.to_owned(),
        tags: [DEFAULT_TAG]
            .into_iter()
            .chain(tag)
            .map(str::to_owned)
            .collect(),
        request_id: request_id(state, &team.caller.user.owner, &subject, previous),
        ..Default::default()
    };
    let build = change!(team.caller, TemplateServiceClient::create_build, request).await?;
    build.id.parse().map_err(invalid)
}

/// All gateways that have seen the same `previous` build derive the same request id, and so get the same new build.
///
/// An id that `state` already knows has led to no later build: it was refused, or the record of its build is gone. The cluster
/// would repeat that answer, so the next id takes its place.
fn request_id(state: &State, owner: &str, name: &str, previous: Option<&Arc<Build>>) -> String {
    let first = format!(
        "{}-{}",
        hash(name),
        previous.map_or(BuildId(0), |build| build.id)
    );
    let mut id = first.clone();
    let mut attempt = 0;
    while state.requests.get(owner, &id).is_some() {
        attempt += 1;
        id = format!("{first}-{attempt}");
    }
    id
}

/// The images of a data set differ at the ends of their names.
fn name_of(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or_default();
    let label = last
        .to_ascii_lowercase()
        .replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    format!(
        "image-{}-{}",
        &label[label.len().saturating_sub(36)..],
        hash(image)
    )
}

fn hash(text: &str) -> String {
    let hash = digest(&SHA256, text.as_bytes());
    hash.as_ref()[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(template: &str, metadata: &[(&str, &str)]) -> Option<String> {
        let metadata = metadata
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect();
        requested_image(template, &metadata).map(str::to_owned)
    }

    #[test]
    fn images_are_found_in_the_template_and_in_the_metadata_of_slime() {
        assert_eq!(image("ghcr.io/a/b:1", &[]).unwrap(), "ghcr.io/a/b:1");
        assert_eq!(
            image("base", &[("x.io/image", "swe/task:1")]).unwrap(),
            "swe/task:1"
        );
        assert_eq!(
            image("base", &[("image", "debian"), ("size", "md")]).unwrap(),
            "debian"
        );
    }

    #[test]
    fn a_refused_request_id_is_not_used_again() {
        let mut state = State::new();
        for _ in 0..3 {
            let id = request_id(&state, "ann", "image", None);
            assert_eq!(id, request_id(&state, "ann", "image", None));
            assert!(state.requests.get("ann", &id).is_none());

            let refused = domain::Proposal {
                request: Some(domain::RequestKey {
                    id: id.clone(),
                    body: [0; 32],
                }),
                by: domain::Actor::user("ann"),
                now: 1,
                command: domain::DeleteSnapshot {
                    snapshot: "missing".into(),
                }
                .into(),
            };
            domain::apply(&mut state, &refused).unwrap_err();
            assert!(state.requests.get("ann", &id).is_some());
        }
    }

    #[test]
    fn templates_and_other_metadata_name_no_image() {
        assert_eq!(image("team/app:v2", &[("image", "python:3")]), None);
        assert_eq!(
            image("base", &[("image", "cats/1.png"), ("size", "12")]),
            None
        );
        assert_eq!(
            image("base", &[("baseimage", "python:3"), ("image", "logo")]),
            None
        );
    }
}

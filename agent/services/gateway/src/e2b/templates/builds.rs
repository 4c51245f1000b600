//! Creates and starts builds, and reports their state and log.

use domain::{BuildId, split_tag};
use hyper::StatusCode;
use proto::v1::{
    Build, BuildLogLine, BuildState, CancelBuildRequest, CreateBuildRequest, ReadBuildRequest,
    ReadBuildResponse, template_service_client::TemplateServiceClient,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::{Code, Status};

use super::{lookup, recipe::Recipe};
use crate::{
    agent::retry,
    answer::{self, Answer},
    body::{Query, invalid},
    caller::change,
    e2b::{fields::NoOthers, logs::levels, team::Team},
};

/// Default number of lines in a page of the log.
const PAGE: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewBuild {
    name: Option<String>,
    alias: String,
    tags: Vec<String>,
    cpu_count: u32,
    #[serde(rename = "memoryMB")]
    memory: u32,
    max_cpu_count: Option<u32>,
    #[serde(rename = "maxMemoryMB")]
    max_memory: Option<u32>,
    min_free_disk_mb: u32,
    #[serde(flatten)]
    _others: NoOthers,
}

#[derive(Serialize)]
struct CreatedBuild<'a> {
    #[serde(rename = "templateID")]
    template_id: &'a str,
    #[serde(rename = "buildID")]
    build_id: String,
    public: bool,
    names: [&'a str; 1],
    aliases: [&'a str; 1],
    tags: &'a [String],
}

pub async fn create(team: &Team, new: NewBuild) -> Result<Answer, Status> {
    let name = new.name.unwrap_or(new.alias).to_ascii_lowercase();
    let own_tag = name.split_once(':').map(|(_, tag)| tag.to_owned());
    let request = CreateBuildRequest {
        template: split_tag(&name).0.to_owned(),
        tags: own_tag
            .iter()
            .chain(&new.tags)
            .map(|tag| tag.to_ascii_lowercase())
            .collect(),
        cpus: new.cpu_count,
        memory_bytes: u64::from(new.memory) << 20,
        free_bytes: u64::from(new.min_free_disk_mb) << 20,
        request_id: team.request_id(),
        all_nodes: false,
        nested: false,
        max_cpus: new.max_cpu_count.unwrap_or(0),
        max_memory_bytes: u64::from(new.max_memory.unwrap_or(0)) << 20,
    };
    let build = change!(team.caller, TemplateServiceClient::create_build, request).await?;

    let view = CreatedBuild {
        template_id: &build.template,
        build_id: build.id.parse::<BuildId>().map_err(invalid)?.to_uuid(),
        public: false,
        names: [&build.template],
        aliases: [&build.template],
        tags: &build.tags,
    };
    Ok(answer::json(StatusCode::ACCEPTED, &view))
}

fn own_id(uuid: &str) -> Result<String, Status> {
    let id = BuildId::from_uuid(uuid)
        .ok_or_else(|| Status::not_found(format!("build {uuid:?} was not found")))?;
    Ok(id.to_string())
}

pub async fn start(team: &Team, id: &str, recipe: Recipe) -> Result<Answer, Status> {
    let build = own_id(id)?;
    let started = send_recipe(team, &build, recipe).await;
    if let Err(status) = &started
        && status.code() != Code::PermissionDenied
    {
        // The clients never try again with the same build.
        let _expires_otherwise = client(team)
            .cancel_build(CancelBuildRequest { build })
            .await;
    }
    started.map(|()| answer::json(StatusCode::ACCEPTED, &json!({})))
}

async fn send_recipe(team: &Team, build: &str, mut recipe: Recipe) -> Result<(), Status> {
    if let Some(name) = &mut recipe.from_template {
        let state = team.caller.agent.latest().await?;
        let base = lookup::snapshot(&state, &team.caller.actor(), name)?;
        *name = base.id.to_string();
    }

    let request = recipe.into_request(build.to_owned())?;
    retry(|| async { client(team).start_build(request.clone()).await }).await?;
    Ok(())
}

fn client(team: &Team) -> TemplateServiceClient {
    TemplateServiceClient::new(team.caller.clone())
}

async fn read(team: &Team, id: &str, offset: u32, limit: u32) -> Result<ReadBuildResponse, Status> {
    let request = ReadBuildRequest {
        build: own_id(id)?,
        offset,
        limit,
    };
    let response = retry(|| async { client(team).read_build(request.clone()).await }).await?;
    Ok(response.into_inner())
}

fn level(line: &BuildLogLine) -> &'static str {
    if proto::wording::is_warning(&line.text) {
        "warn"
    } else {
        "info"
    }
}

#[derive(Serialize)]
struct LogEntry<'a> {
    timestamp: String,
    level: &'static str,
    message: &'a str,
}

fn describe(line: &BuildLogLine) -> LogEntry<'_> {
    LogEntry {
        timestamp: line.time.unwrap_or_default().to_string(),
        level: level(line),
        message: &line.text,
    }
}

/// Returns all lines of the log that have one of these levels.
async fn read_all(team: &Team, id: &str, levels: &[&str]) -> Result<Vec<BuildLogLine>, Status> {
    let mut lines = Vec::new();
    loop {
        match read(team, id, lines.len() as u32, 0).await? {
            part if !part.log_problem.is_empty() => {
                return Err(Status::unavailable(part.log_problem));
            }
            part if part.lines.is_empty() => break,
            part => lines.extend(part.lines),
        }
    }

    lines.retain(|line| levels.contains(&level(line)));
    Ok(lines)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BuildStatus<'a> {
    #[serde(rename = "templateID")]
    template_id: &'a str,
    #[serde(rename = "buildID")]
    build_id: &'a str,
    status: &'static str,
    logs: Vec<&'a str>,
    log_entries: Vec<LogEntry<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<FailureReason<'a>>,
}

#[derive(Serialize)]
struct FailureReason<'a> {
    message: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    step: &'a str,
}

fn failure_reason(build: &Build) -> FailureReason<'_> {
    let step = &build.failed_step;
    let message = if step.is_empty() {
        build.error.clone()
    } else {
        format!("{}; see `fpagent template logs {}`", build.error, build.id)
    };
    FailureReason { message, step }
}

pub async fn status(team: &Team, id: &str, query: &Query) -> Result<Answer, Status> {
    let offset = query.parse("logsOffset")?.unwrap_or(0);
    let limit = query.parse("limit")?;
    let mut read = read(team, id, offset, limit.unwrap_or(0)).await?;

    let levels = levels(query)?;
    if !levels.contains(&"info") {
        // The offset counts only the lines that the client gets.
        let all = read_all(team, id, levels).await?.into_iter();
        let limit = limit.map_or(PAGE, |limit| limit as usize);
        read.lines = all.skip(offset as usize).take(limit).collect();
    }

    let build = read.build.unwrap_or_default();
    let status = match build.state() {
        BuildState::Waiting => "waiting",
        BuildState::Running => "building",
        BuildState::Ready => "ready",
        BuildState::Failed | BuildState::Cancelled | BuildState::Unspecified => "error",
    };
    let view = BuildStatus {
        template_id: &build.template,
        build_id: id,
        status,
        logs: read.lines.iter().map(|line| &*line.text).collect(),
        log_entries: read.lines.iter().map(describe).collect(),
        reason: (status == "error").then(|| failure_reason(&build)),
    };
    Ok(answer::json(StatusCode::OK, &view))
}

/// Answers with the lines from the time `cursor` on, or up to it.
pub async fn logs(team: &Team, id: &str, query: &Query) -> Result<Answer, Status> {
    let mut lines = read_all(team, id, levels(query)?).await?;
    let is_backward = query.get("direction") == Some("backward");
    if is_backward {
        lines.reverse();
    }
    if let Some(cursor) = query.parse::<i64>("cursor")? {
        lines.retain(|line| {
            let at = line
                .time
                .map_or(0, |at| at.seconds * 1000 + i64::from(at.nanos / 1_000_000));
            if is_backward {
                at <= cursor
            } else {
                at >= cursor
            }
        });
    }

    let page: Vec<_> = lines
        .iter()
        .take(query.parse("limit")?.unwrap_or(PAGE))
        .map(describe)
        .collect();
    Ok(answer::json(StatusCode::OK, &json!({"logs": page})))
}

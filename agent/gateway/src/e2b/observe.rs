//! The metrics and logs of sandboxes.

use futures::TryStreamExt as _;
use guest::sandbox::What;
use hyper::StatusCode;
use proto::v1::{ReadLogsRequest, vm_service_client::VmServiceClient};
use serde_json::{Map, Value, json};
use tonic::Status;

use super::{
    guest::{Call, parse},
    team::{Team, time},
};
use crate::{
    answer::{self, Answer},
    body::Query,
};

/// Seconds for which a sample stands.
const SAMPLE: u64 = 5;
/// Default and maximum number of lines of a log.
const LINES: usize = 1000;

/// Answers with one current sample. No history is kept.
pub async fn metrics(team: &Team, id: &str, query: &Query) -> Result<Answer, Status> {
    let now = team.caller.agent.now() / 1000;
    let sandbox = team.find(id).await?;
    let wanted = query.parse("start")?.unwrap_or(0)
        ..=query.parse("end")?.unwrap_or(now).saturating_add(SAMPLE);
    if sandbox.is_paused() || !wanted.contains(&now) {
        return Ok(answer::json(StatusCode::OK, &json!([])));
    }
    let measured: Map<_, _> =
        parse(&Call::once(&team.caller, sandbox.vm.id, What::Metrics).await?)?;
    let mut sample = Value::Object(measured);
    sample["timestamp"] = time(now * 1000).into();
    sample["timestampUnix"] = now.into();
    sample["cpuCount"] = sandbox.vm.spec.cpus.into();
    Ok(answer::json(StatusCode::OK, &json!([sample])))
}

/// Answers with the last lines of the console. The console stores no times, so all have that of the sandbox's creation.
pub async fn logs(team: &Team, id: &str, query: &Query) -> Result<Answer, Status> {
    let vm = team.find(id).await?.vm;
    let request = ReadLogsRequest {
        vm: vm.id.to_string(),
        follow: false,
    };
    let parts = VmServiceClient::new(team.caller.clone())
        .read_logs(request)
        .await?
        .into_inner();
    let console = parts
        .map_ok(|part| part.chunk.to_vec())
        .try_concat()
        .await?;
    let is_read = query
        .parse::<u64>("cursor")?
        .or(query.parse("start")?)
        .is_some_and(|from| from > vm.created_at);
    let mut lines: Vec<_> = String::from_utf8_lossy(&console)
        .lines()
        .rev()
        .filter(|line| !is_read && line.contains(query.get("search").unwrap_or_default()))
        .take(query.parse("limit")?.unwrap_or(LINES).min(LINES))
        .map(|line| json!({"timestamp": time(vm.created_at), "level": "info", "message": line, "line": line, "fields": {}}))
        .collect();
    if query.get("direction") != Some("backward") {
        lines.reverse();
    }
    Ok(answer::json(
        StatusCode::OK,
        &json!({"logs": lines, "logEntries": lines}),
    ))
}

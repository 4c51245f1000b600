//! The logs of sandboxes.

use futures::TryStreamExt as _;
use guest::sandbox::Pairs;
use hyper::StatusCode;
use proto::v1::{ReadLogsRequest, vm_service_client::VmServiceClient};
use serde::Serialize;
use serde_json::json;
use tonic::Status;

use super::team::{Team, time};
use crate::{
    answer::{self, Answer},
    body::{Query, invalid},
};

/// Default and maximum number of lines of a log.
const LINES: usize = 1000;

/// The levels of lines, the lowest first.
const LEVELS: [&str; 4] = ["debug", "info", "warn", "error"];

/// The levels that a request asks for: its `level` and all above.
pub fn levels(query: &Query) -> Result<&'static [&'static str], Status> {
    let lowest = query.get("level").unwrap_or("debug");
    let index = LEVELS
        .iter()
        .position(|level| *level == lowest)
        .ok_or_else(|| invalid("level must be debug, info, warn or error"))?;
    Ok(&LEVELS[index..])
}

/// A log under the names of both versions of E2B's API.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Log<'a> {
    logs: &'a [Line<'a>],
    log_entries: &'a [Line<'a>],
}

#[derive(Serialize)]
struct Line<'a> {
    timestamp: String,
    level: &'static str,
    message: &'a str,
    /// The entry as JSON. E2B's command line parses this.
    line: String,
    fields: Pairs,
}

/// Answers with the last lines of the console. The console stores no times. Clients follow a log by them, so
/// each line counts as a millisecond after the sandbox's creation.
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
    let console = String::from_utf8_lossy(&console);

    let cursor = query.parse::<u64>("cursor")?.or(query.parse("start")?);
    let is_backward = query.get("direction") == Some("backward");
    let is_reached = |at: u64| {
        cursor.is_none_or(|cursor| {
            if is_backward {
                at <= cursor
            } else {
                at >= cursor
            }
        })
    };
    let has_lines = levels(query)?.contains(&"info");
    let search = query.get("search").unwrap_or_default();
    let mut found: Vec<_> = (vm.created_at..)
        .zip(console.lines())
        .filter(|(at, line)| has_lines && is_reached(*at) && line.contains(search))
        .collect();

    let limit = query.parse("limit")?.unwrap_or(LINES).min(LINES);
    if cursor.is_none() || is_backward {
        found.drain(..found.len().saturating_sub(limit));
    }
    found.truncate(limit);
    if is_backward {
        found.reverse();
    }

    let lines: Vec<_> = found
        .into_iter()
        .map(|(at, message)| Line {
            timestamp: time(at),
            level: "info",
            message,
            line: json!({"level": "info", "logger": "console", "message": message}).to_string(),
            fields: Pairs::new(),
        })
        .collect();
    let log = Log {
        logs: &lines,
        log_entries: &lines,
    };
    Ok(answer::json(StatusCode::OK, &log))
}

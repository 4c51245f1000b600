//! Converts maps that run in the cluster, and their results.

use common::cluster::{clock::timestamp, vault::OpenVault};
use domain::{Map, MapResult, MapState, State};
use proto::v1;
use trust::authority::Authority;

use crate::services::map::program as map_program;

/// Converts a map to a message.
pub fn map(state: &State, authority: &Authority, map: &Map) -> v1::Map {
    let program = map_program::decrypt(OpenVault::open(state, authority).as_ref(), &map.job);
    let (map_state, reason) = match &map.state {
        MapState::Running => (v1::MapState::Running, String::new()),
        MapState::Finished => (v1::MapState::Finished, String::new()),
        MapState::Cancelled => (v1::MapState::Cancelled, String::new()),
        MapState::Failed { reason } => (v1::MapState::Failed, reason.clone()),
    };
    let first_failure = map.failures().min_by_key(|result| result.index);
    let repeated = map
        .results
        .values()
        .filter(|result| result.attempts > 1)
        .count();

    v1::Map {
        id: map.id.to_string(),
        name: map.name.clone().unwrap_or_default(),
        owner: map.ownership.owner.clone(),
        state: map_state.into(),
        reason,
        source: map.job.source.clone(),
        snapshot: map.snapshot.to_string(),
        argv: program.map(|program| program.argv).unwrap_or_default(),
        count: map.job.count,
        done: map.results.len() as u32,
        failed: map.failures().count() as u32,
        first_failure: first_failure
            .map(|result| format!("{}: {}", result.index, why(result)))
            .unwrap_or_default(),
        repeated: repeated as u32,
        driver: map
            .driver
            .map(|node| state.node_name(node))
            .unwrap_or_default(),
        drives: map.drives,
        waits_for: map.note.clone(),
        reduced: map.reduced.as_deref().map(map_result),
        created_at: Some(timestamp(map.created_at)),
        ended_at: map.ended_at.map(timestamp),
        expires_at: map.kept_until().map(timestamp),
        reduces: map.job.reduce.is_some(),
    }
}

/// Describes a failure.
fn why(result: &MapResult) -> String {
    match (result.exit_code, result.error.as_str()) {
        (Some(code), "") => format!("it ended with {code}"),
        (_, error) => error.to_owned(),
    }
}

/// Converts a result to a message.
pub fn map_result(result: &MapResult) -> v1::MapResult {
    v1::MapResult {
        index: result.index,
        exit_code: result.exit_code.map(u32::from),
        error: result.error.clone(),
        stdout: result.stdout.clone().into(),
        stderr: result.stderr.clone().into(),
        truncated: result.truncated,
        vm: result.vm.clone(),
        node: result.node.clone(),
        attempts: result.attempts,
        took_us: result.took_us,
    }
}

/// Converts a message to a result in the replicated state.
pub fn map_result_of(result: v1::MapResult) -> MapResult {
    MapResult {
        index: result.index,
        exit_code: result
            .exit_code
            .map(|code| u8::try_from(code).unwrap_or(u8::MAX)),
        error: result.error,
        stdout: result.stdout.into(),
        stderr: result.stderr.into(),
        truncated: result.truncated,
        vm: result.vm,
        node: result.node,
        attempts: result.attempts,
        took_us: result.took_us,
    }
}

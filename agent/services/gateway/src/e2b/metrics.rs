//! The metrics of sandboxes. Each guest measures itself, and keeps its own history.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use guest::sandbox::{MAX_SAMPLES, Sample, What};
use hyper::StatusCode;
use serde::Serialize;
use serde_json::json;
use tonic::{Code, Status};

use super::{
    guest::{Call, in_time, parse},
    team::{Team, time},
};
use crate::{
    answer::{self, Answer},
    body::{Query, invalid},
    caller::Caller,
    sandbox::Sandbox,
};

/// A period that ended at most this many seconds ago includes the current sample.
const RECENT: u64 = 5;
/// Maximum number of sandboxes in one request.
const MAX_SANDBOXES: usize = 100;
/// Number of guests that one request measures at the same time.
const AT_ONCE: usize = 25;

/// Answers with the samples of a period, oldest first. A paused sandbox has none, and is not resumed.
pub async fn history(team: &Team, id: &str, query: &Query) -> Result<Answer, Status> {
    let sandbox = team.find(id).await?;
    let start = query.parse("start")?.unwrap_or(0);
    let end = query.parse("end")?.unwrap_or(u64::MAX);
    if start > end {
        return Err(invalid("start is after end"));
    }
    if sandbox.is_paused() {
        return Ok(answer::json(StatusCode::OK, &json!([])));
    }

    let now = team.caller.agent.now() / 1000;
    let call = Call::open(&team.caller, sandbox.vm.id, "root", What::Metrics).await?;
    let (current, mut samples) = in_time(read_history(call, start, end)).await?;
    // The times come from the guest's clock.
    samples.retain(|sample| sample.at < now);
    samples.truncate(MAX_SAMPLES);
    samples.sort_by_key(|sample| sample.at);
    if (start..=end.saturating_add(RECENT)).contains(&now) {
        samples.push(Sample {
            at: now.min(end),
            ..current
        });
    }

    let views: Vec<_> = samples
        .iter()
        .map(|sample| describe(&sandbox, sample))
        .collect();
    Ok(answer::json(StatusCode::OK, &views))
}

/// Returns the current sample, and the recorded ones.
async fn read_history(
    mut call: Call,
    start: u64,
    end: u64,
) -> Result<(Sample, Vec<Sample>), Status> {
    call.tell(&(start..=end)).await?;
    let current = parse(&call.answer().await?)?;
    // The guest agent in an old snapshot keeps no history, and ends the call here.
    let recorded = call
        .next()
        .await?
        .map(|frame| serde_json::from_slice(&frame.1));
    let recorded = recorded
        .transpose()
        .map_err(|error| Status::internal(format!("the guest's history is invalid: {error}")))?;
    Ok((current, recorded.unwrap_or_default()))
}

/// Answers with the current sample of each sandbox in `sandbox_ids` that runs and whose guest answers.
pub async fn of_many(team: &Team, query: &Query) -> Result<Answer, Status> {
    let ids = BTreeSet::from_iter(query.list("sandbox_ids"));
    if !(1..=MAX_SANDBOXES).contains(&ids.len()) {
        return Err(invalid(format!(
            "sandbox_ids must name 1 to {MAX_SANDBOXES} sandboxes"
        )));
    }

    let state = team.caller.agent.latest().await?;
    let calls: Vec<_> = ids
        .into_iter()
        .filter_map(|id| Sandbox::find(&state, id))
        .filter(|sandbox| team.owns(sandbox) && !sandbox.is_paused())
        .map(|sandbox| async move { (in_time(measure(&team.caller, &sandbox)).await, sandbox) })
        .collect();

    let mut results = stream::iter(calls).buffer_unordered(AT_ONCE);
    let mut samples = BTreeMap::new();
    while let Some((measured, sandbox)) = results.next().await {
        match measured {
            Ok(sample) => {
                samples.insert(sandbox.id.clone(), describe(&sandbox, &sample));
            }
            Err(status) if status.code() == Code::PermissionDenied => return Err(status),
            Err(status) => tracing::info!(
                vm = sandbox.vm.name,
                error = status.message(),
                "a sandbox has no metrics"
            ),
        }
    }
    Ok(answer::json(StatusCode::OK, &json!({"sandboxes": samples})))
}

#[derive(Serialize)]
struct CurrentSample {
    ts: u64,
    cpu_count: u32,
    cpu_used_pct: u64,
    mem_total: u64,
    mem_total_mib: u64,
    mem_used: u64,
    mem_used_mib: u64,
    mem_cache: u64,
    disk_total: u64,
    disk_used: u64,
}

/// Answers with the current sample, in the format of the API inside a sandbox.
pub async fn current(caller: &Caller, sandbox: &Sandbox) -> Result<Answer, Status> {
    let sample = measure(caller, sandbox).await?;
    let view = CurrentSample {
        ts: sample.at,
        cpu_count: sandbox.vm.spec.cpus,
        cpu_used_pct: sample.cpu_used_pct,
        mem_total: sample.mem_total,
        mem_total_mib: sample.mem_total >> 20,
        mem_used: sample.mem_used,
        mem_used_mib: sample.mem_used >> 20,
        mem_cache: sample.mem_cache,
        disk_total: sample.disk_total,
        disk_used: sample.disk_used,
    };
    Ok(answer::json(StatusCode::OK, &view))
}

async fn measure(caller: &Caller, sandbox: &Sandbox) -> Result<Sample, Status> {
    let sample: Sample = parse(&Call::once(caller, sandbox.vm.id, What::Metrics).await?)?;
    Ok(Sample {
        at: caller.agent.now() / 1000,
        ..sample
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SampleView {
    #[serde(flatten)]
    sample: Sample,
    timestamp: String,
    cpu_count: u32,
}

fn describe(sandbox: &Sandbox, sample: &Sample) -> SampleView {
    SampleView {
        sample: *sample,
        timestamp: time(sample.at * 1000),
        cpu_count: sandbox.vm.spec.cpus,
    }
}

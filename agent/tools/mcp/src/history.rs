//! The tools that look back and go back. Assistants read the comments of their arguments.

use rmcp::schemars::{self, JsonSchema};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::{
    api::{Api, Error},
    command::{TIMEOUT, run},
};

/// Bytes of differences that an assistant is shown.
const DIFF_BYTES: usize = 50_000;
/// Number of applied changes that an assistant is shown.
const SHOWN_CHANGES: usize = 300;
/// Number of steps that an assistant is shown.
const LOG_STEPS: usize = 100;
/// A fork that its call could not delete ends this many seconds after the command's time limit.
const FORK_SECONDS: u64 = 600;

#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Log {
    /// A VM, a step such as `VM~3`, or `@` and the name of a snapshot.
    source: String,
}

#[derive(Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Diff {
    /// A VM, a step such as `VM~3`, or `@` and the name of a snapshot.
    after: String,
    /// The same for the earlier side. Default: the snapshot or step that `after` comes from.
    before: Option<String>,
    /// Compare only this file or directory: an absolute path.
    path: Option<String>,
    /// Also return the changed lines of text files.
    patch: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Apply {
    /// What has the changes: a VM, a step such as `VM~3`, or `@` and the name of a snapshot.
    source: String,
    /// The absolute path of a directory or a file in the source.
    path: String,
    /// Name of the VM that gets the changes.
    vm: String,
    /// The absolute path in that VM. Default: the same as in the source.
    target_path: Option<String>,
    /// Apply the changes since this snapshot. Default: the one that both come from.
    since: Option<String>,
    /// Apply only the changes of the source's last step.
    #[serde(default)]
    step: bool,
    /// Default: a conflict changes nothing.
    on_conflict: Option<OnConflict>,
    /// Only return the plan.
    #[serde(default)]
    dry_run: bool,
    /// Also apply what Git ignores in the target.
    #[serde(default)]
    include_ignored: bool,
    /// Also apply what an earlier call has brought.
    #[serde(default)]
    again: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum OnConflict {
    Markers,
    Ours,
    Theirs,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SetCheckpoints {
    /// A VM, or `@` and the name of a snapshot for its later forks.
    source: String,
    /// False turns them off. Default: true.
    enabled: Option<bool>,
    /// Number beyond which old ones are thinned out. Default: unchanged, at first 256.
    keep: Option<u32>,
}

#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Undo {
    /// Name of the VM.
    vm: String,
    /// Number of lines of the log to take back. Default: the last step.
    #[serde(skip_serializing_if = "Option::is_none")]
    steps: Option<u32>,
    /// Take back the last undo instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    redo: bool,
    /// Do not save the present state. Needed if the VM has crashed or shut down.
    #[serde(default)]
    discard: bool,
    /// Go back although commands were running then, such as a server. They continue from there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    keep_running: bool,
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct InFork {
    /// A VM, a step such as `VM~3`, or `@` and the name of a snapshot.
    source: String,
    /// Command line for `sh -c`.
    command: String,
    /// Seconds after which the command is ended. Default: 60.
    seconds: Option<u32>,
    /// Let the command use the network as the source may.
    #[serde(default)]
    network: bool,
    /// Let the command write to the source's volumes.
    #[serde(default)]
    writable_volumes: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Bisect {
    #[serde(flatten)]
    test: InFork,
    /// The oldest step to test, such as `VM~40`.
    good: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DryRun {
    #[serde(flatten)]
    program: InFork,
    /// Also return what the command has changed.
    #[serde(default)]
    diff: bool,
}

pub(crate) async fn log(api: &Api, args: Log) -> Result<Value, Error> {
    let mut history = api.call("HistoryService/GetHistory", json!(args)).await?;
    if let Some(Value::Array(steps)) = history.get_mut("steps")
        && steps.len() > LOG_STEPS
    {
        history["omitted"] = steps.split_off(LOG_STEPS).len().into();
    }
    Ok(history)
}

pub(crate) async fn diff(api: &Api, args: Diff) -> Result<Value, Error> {
    let mut shown = Vec::new();
    let mut room = DIFF_BYTES;
    let mut omitted = 0;
    api.stream("HistoryService/Diff", &[json!(args)], &mut |part| {
        for one in part["differences"].as_array().into_iter().flatten() {
            match room.checked_sub(one.to_string().len()) {
                Some(left) => {
                    room = left;
                    shown.push(one.clone());
                }
                None => omitted += 1,
            }
        }
    })
    .await?;
    Ok(json!({"differences": shown, "omitted": omitted}))
}

pub(crate) async fn apply(api: &Api, args: Apply) -> Result<Value, Error> {
    let on_conflict = args.on_conflict.map(|policy| match policy {
        OnConflict::Markers => "ON_CONFLICT_MARKERS",
        OnConflict::Ours => "ON_CONFLICT_TARGET",
        OnConflict::Theirs => "ON_CONFLICT_SOURCE",
    });
    let request = json!({
        "changes": {"source": args.source, "path": args.path, "since": args.since, "step": args.step},
        "vm": args.vm,
        "path": args.target_path.as_ref().unwrap_or(&args.path),
        "options": {"onConflict": on_conflict, "dryRun": args.dry_run, "includeIgnored": args.include_ignored, "again": args.again},
    });

    let mut changes = Vec::new();
    let mut last = json!({});
    api.stream("HistoryService/Apply", &[request], &mut |part| {
        changes.extend(part["changes"].as_array().into_iter().flatten().cloned());
        last = part;
    })
    .await?;

    // Conflicts come first, since the end of a long list is left out.
    changes.sort_by_key(|change| change["action"] != "conflict");
    let omitted = changes.len().saturating_sub(SHOWN_CHANGES);
    changes.truncate(SHOWN_CHANGES);
    Ok(json!({
        "written": last["written"] == true,
        "conflicts": last["conflicts"].as_u64().unwrap_or(0),
        "warnings": last["warnings"],
        "changes": changes,
        "omitted": omitted,
    }))
}

pub(crate) async fn set_checkpoints(api: &Api, args: SetCheckpoints) -> Result<Value, Error> {
    let policy = json!({"enabled": args.enabled.unwrap_or(true), "keep": args.keep});
    let request = json!({"source": args.source, "checkpoints": policy});
    api.call("HistoryService/SetCheckpoints", request).await
}

pub(crate) async fn undo(api: &Api, args: Undo) -> Result<Value, Error> {
    let undone = api.call("HistoryService/Undo", json!(args)).await?;
    Ok(json!({"saved": undone["saved"], "notUndone": undone["warnings"]}))
}

pub(crate) async fn bisect(api: &Api, Bisect { test, good }: Bisect) -> Result<Value, Error> {
    let request = json!({
        "source": test.source,
        "good": good,
        "argv": ["sh", "-c", test.command],
        "timeoutMs": u64::from(test.seconds.unwrap_or(TIMEOUT)) * 1000,
        "network": test.network,
        "writableVolumes": test.writable_volumes,
    });
    api.call("HistoryService/Bisect", request).await
}

pub(crate) async fn dry_run(api: &Api, args: DryRun) -> Result<Value, Error> {
    let program = &args.program;
    let seconds = u64::from(program.seconds.unwrap_or(TIMEOUT)) + FORK_SECONDS;
    let request = json!({
        "source": program.source,
        "count": 1,
        "keep": {"ttlMs": seconds * 1000},
        "egress": (!program.network).then(|| json!({"scope": "EGRESS_SCOPE_NONE"})),
        "readOnlyVolumes": !program.writable_volumes,
        "checkpoints": {"enabled": false},
        "settings": {"forkypig.temporary": "test"},
        "renewsTtl": true,
    });
    let forked = api.call("VmService/Fork", request).await?;
    let fork = &forked["children"][0];

    // A task deletes the fork when this call ends, even if it is cancelled.
    let (finished, ended) = oneshot::channel::<()>();
    let request = json!({"vm": fork["id"], "force": true});
    let owned_api = api.clone();
    let deletion = tokio::spawn(async move {
        let _dropped = ended.await;
        let _else_it_expires = owned_api.call("VmService/DeleteVm", request).await;
    });

    let report = match fork["error"].as_str() {
        Some(error) => Err(Error::Refused(error.to_owned())),
        None => run_and_compare(api, fork["id"].as_str().unwrap_or_default(), &args).await,
    };

    drop(finished);
    let _else_it_expires = deletion.await;
    report
}

async fn run_and_compare(api: &Api, fork: &str, args: &DryRun) -> Result<Value, Error> {
    let argv = ["sh", "-c", &args.program.command];
    let seconds = args.program.seconds.unwrap_or(TIMEOUT);
    let mut report = run(api, fork, &argv, "", b"", seconds).await?.report();

    if args.diff {
        let request = Diff {
            after: fork.to_owned(),
            patch: Some(true),
            ..Diff::default()
        };
        report["diff"] = diff(api, request).await?;
    }
    Ok(report)
}

//! `fpagent checkpoints`, `log`, `diff`, `undo` and `bisect`.

use client::{ask, change, failure::Failure, progress::Progress};
use proto::v1::{
    BisectRequest, ChangeSource, CheckpointPolicy, DiffRequest, GetHistoryRequest,
    SetCheckpointsRequest, UndoRequest, undo_request::Target,
};
use serde_json::json;

use crate::{
    args::history::{BisectArgs, CheckpointsCommand, DiffArgs, UndoArgs},
    context::Context,
    views::{
        history::{StepRow, bisection_text, difference_text, policy_text, test_text},
        vm::VmView,
    },
};

pub(super) async fn checkpoints(
    context: &Context,
    command: CheckpointsCommand,
) -> Result<(), Failure> {
    let request = match command {
        CheckpointsCommand::On {
            source,
            keep,
            max_size,
            change,
        } => SetCheckpointsRequest {
            source,
            checkpoints: Some(CheckpointPolicy {
                enabled: true,
                keep: keep.unwrap_or(0),
                max_bytes: max_size.unwrap_or(0),
            }),
            request_id: change.id(),
        },
        CheckpointsCommand::Off { source, change } => SetCheckpointsRequest {
            source,
            checkpoints: None,
            request_id: change.id(),
        },
    };

    let policy = change!(context.reach()?, history.set_checkpoints, request)?;
    if !context.for_people() {
        return context.data(&policy);
    }
    context.say(policy_text(policy))
}

pub(super) async fn log(context: &Context, source: String) -> Result<(), Failure> {
    let history = ask!(
        context.reach()?,
        history.get_history,
        GetHistoryRequest {
            source: source.clone()
        }
    )?;
    if !context.for_people() {
        return context.data(&json!({
            "items": history.steps,
            "image": history.image,
            "checkpoints": history.checkpoints,
            "checkpointBytes": history.checkpoint_bytes,
            "undone": history.undone,
        }));
    }
    if history.steps.iter().any(|step| !step.command.is_empty()) || history.checkpoints.is_some() {
        context.list(&Vec::from_iter(history.steps.into_iter().map(StepRow)))?;
    } else {
        context.list(&history.steps)?;
    }

    if let Some(policy) = history.checkpoints {
        let used = units::show_size(history.checkpoint_bytes);
        context.say(format_args!("{}; they use {used}", policy_text(policy)))?;
    }

    match &*history.image {
        "" => Ok(()),
        image => context.say(format_args!("from the image {image}")),
    }
}

pub(super) async fn diff(context: &Context, args: DiffArgs) -> Result<(), Failure> {
    let DiffArgs {
        first,
        mut second,
        path,
        patch,
        git,
        include_ignored,
    } = args;
    let path = path
        .or_else(|| second.take_if(|word| word.starts_with('/')))
        .unwrap_or_default();
    let (before, after) = match second {
        Some(second) => (first, second),
        None => (String::new(), first),
    };
    if git {
        let path = if path.is_empty() {
            "/".to_owned()
        } else {
            path
        };
        let changes = ChangeSource {
            source: after,
            path,
            since: before,
            step: false,
        };
        return super::apply::print_patch(context, &changes, include_ignored).await;
    }

    let request = DiffRequest {
        before,
        after,
        path,
        patch,
    };
    print_diff(context, request).await
}

pub(super) async fn print_diff(context: &Context, request: DiffRequest) -> Result<(), Failure> {
    let progress = Progress::spinner("comparing");

    let reach = context.reach()?;
    let mut parts = reach
        .call(async |attempt| attempt.history().diff(request.clone()).await)
        .await?;
    while let Some(part) = parts.message().await? {
        let mut all = part.differences.into_iter();
        progress.aside(|| {
            if context.for_people() {
                all.try_for_each(|one| context.say(difference_text(&one)))
            } else {
                context.stream(all, difference_text)
            }
        })?;
    }
    Ok(())
}

pub(super) async fn undo(context: &Context, args: UndoArgs) -> Result<(), Failure> {
    let target = args
        .target
        .map(|text| text.parse().map_or(Target::Snapshot(text), Target::Steps));
    let request = UndoRequest {
        vm: args.vm,
        target: target.or(args.redo.then_some(Target::Redo(true))),
        discard: args.discard,
        keep_running: args.keep_running,
        request_id: args.change.id(),
    };

    let progress = Progress::spinner(format!("setting {} back", request.vm));
    let undone = change!(context.reach()?, history.undo, request)?;
    drop(progress);

    if !context.for_people() {
        let vm = undone.vm.map(VmView::from);
        return context
            .data(&json!({"vm": vm, "saved": undone.saved, "warnings": undone.warnings}));
    }
    for warning in &undone.warnings {
        eprintln!("fpagent: note: {warning}");
    }

    let vm = &request.vm;
    match undone.saved.as_str() {
        "" => context.say(format_args!("{vm} is back")),
        saved if args.redo => context.say(format_args!(
            "{vm} is back where the undo began; the state that it has left is @{saved}"
        )),
        saved => context.say(format_args!(
            "{vm} is back; `fpagent undo {vm} --redo` returns to @{saved}"
        )),
    }
}

pub(super) async fn bisect(context: &Context, args: BisectArgs) -> Result<(), Failure> {
    let request = BisectRequest {
        source: args.source,
        good: args.good.unwrap_or_default(),
        argv: args.command,
        env: args
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        user: args.user.unwrap_or_default(),
        timeout_ms: context.global.timeout.map_or(0, units::millis),
        jobs: args.jobs.unwrap_or(0),
        network: args.effects.network,
        writable_volumes: args.effects.writable_volumes,
    };

    let reach = context.reach()?;
    let progress = Progress::spinner("bisecting");
    let mut answers = reach
        .call(async |attempt| attempt.history().bisect(request.clone()).await)
        .await?;

    while let Some(answer) = answers.message().await? {
        progress.aside(|| match &answer.test {
            Some(test) => {
                eprintln!("{}", test_text(test));
                Ok(())
            }
            None if context.for_people() => context.say(bisection_text(&answer)),
            None => context.data(&answer),
        })?;
    }
    Ok(())
}

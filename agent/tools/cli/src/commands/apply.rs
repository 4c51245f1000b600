//! `fpagent apply`, and `fpagent diff --git`.

use std::{
    env,
    ffi::OsStr,
    io::{self, BufWriter, IsTerminal as _, Write as _},
    path::PathBuf,
};

use client::{failure::Failure, progress::Progress, reach::Reach};
use proto::v1::{ApplyOptions, ApplyRequest, ApplyResponse, ChangeSource, OnConflict, Reason};

use crate::{
    args::{
        history::ApplyArgs,
        work::{CopySide, Remote},
    },
    context::Context,
    output::printable,
    views::history::{change_text, patch_text},
};

pub(super) async fn run(context: &Context, args: ApplyArgs) -> Result<(), Failure> {
    let options = ApplyOptions {
        on_conflict: on_conflict(args.markers, args.ours, args.theirs).into(),
        dry_run: args.dry_run,
        include_ignored: args.include_ignored,
        again: args.again,
    };

    let (applied, way_back) = match (&args.source, &args.target, &args.undo) {
        (Some(source), Some(target), _) => bring(context, source, target, &args, options).await?,
        (.., Some(directory)) => (apply::undo(directory, records()?, options).await?, None),
        _ => unreachable!("the parser requires a source and a target, or --undo"),
    };

    // A closed pipe must not hide a conflict.
    let printed = if context.for_people() {
        print(context, &applied, way_back)
    } else {
        context.data(&applied)
    };
    outcome(&applied, options).and(printed)
}

/// Applies the changes of `source`. Also returns a note on how to take them back.
async fn bring(
    context: &Context,
    source: &OsStr,
    target: &OsStr,
    args: &ApplyArgs,
    options: ApplyOptions,
) -> Result<(ApplyResponse, Option<String>), Failure> {
    let (source, path) = in_vm(source)?;
    let changes = ChangeSource {
        source,
        path,
        since: args.since.clone().unwrap_or_default(),
        step: args.step,
    };
    let reach = context.reach()?;
    let _progress = Progress::spinner(format!("applying {}", changes.source));

    if let CopySide::Here(path) = CopySide::of(target) {
        // A file or a new directory is written through its parent.
        let directory = if path.is_dir() {
            path.clone()
        } else {
            std::path::absolute(&path)?.with_file_name("")
        };
        let applied = apply::into_directory(&reach, &changes, &path, records()?, options).await?;
        return Ok((
            applied,
            Some(format!(
                "`fpagent apply --undo {}` takes this back",
                directory.display()
            )),
        ));
    }

    let (vm, path) = in_vm(target)?;
    let request = ApplyRequest {
        changes: Some(changes),
        vm,
        path,
        options: Some(options),
        no_snapshot: args.no_snapshot,
    };
    let applied = into_vm(&reach, &request).await?;
    let way_back = (!applied.saved.is_empty()).then(|| {
        format!(
            "`fpagent undo {} @{}` takes this back, for a day",
            request.vm, applied.saved
        )
    });
    Ok((applied, way_back))
}

fn in_vm(text: &OsStr) -> Result<(String, String), Failure> {
    if let CopySide::In {
        remote: Remote::Vm(vm),
        path,
    } = CopySide::of(text)
        && let Ok(path) = String::from_utf8(path)
        && path.starts_with('/')
    {
        return Ok((vm, path));
    }
    Err(Failure::usage(
        format!("{} is not an absolute path in a VM", text.display()),
        "write it as in try-1:/src",
    ))
}

pub(super) fn on_conflict(markers: bool, ours: bool, theirs: bool) -> OnConflict {
    match (markers, ours, theirs) {
        (true, ..) => OnConflict::Markers,
        (_, true, _) => OnConflict::Target,
        (.., true) => OnConflict::Source,
        _ => OnConflict::Unspecified,
    }
}

/// Where this user's computer remembers what was applied to it.
pub(super) fn records() -> Result<PathBuf, Failure> {
    let state = env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let state = state.or_else(|| Some(env::home_dir()?.join(".local/state")));
    let state = state
        .ok_or_else(|| Failure::usage("this user has no home directory", "set XDG_STATE_HOME"))?;
    Ok(state.join("forkypig/applied"))
}

async fn into_vm(reach: &Reach, request: &ApplyRequest) -> Result<ApplyResponse, Failure> {
    let mut parts = reach
        .call(async |attempt| attempt.history().apply(request.clone()).await)
        .await?;
    let mut whole = ApplyResponse::default();
    let explain = |status: tonic::Status| {
        // The agent's own errors have a reason. Without one, the connection broke.
        let failure = Failure::from(status);
        match failure.reason {
            Reason::Unspecified if !request.options.is_some_and(|options| options.dry_run) => {
                failure.and("the target may be partly written: repeat the command")
            }
            _ => failure,
        }
    };
    while let Some(mut part) = parts.message().await.map_err(explain)? {
        whole.changes.append(&mut part.changes);
        whole = ApplyResponse {
            changes: whole.changes,
            ..part
        };
    }
    Ok(whole)
}

fn print(
    context: &Context,
    applied: &ApplyResponse,
    way_back: Option<String>,
) -> Result<(), Failure> {
    let (ignored, shown): (Vec<_>, Vec<_>) = applied
        .changes
        .iter()
        .partition(|change| change.action == "ignored");
    for change in &shown {
        context.say(change_text(change))?;
    }

    let mut notes = applied.warnings.clone();
    if let Some(first) = ignored.first() {
        let more = if ignored.len() > 1 {
            format!(" and {} more", ignored.len() - 1)
        } else {
            String::new()
        };
        notes.push(format!(
            "Git ignores {}{more}; --include-ignored applies that too",
            first.path
        ));
    }
    notes.extend(way_back.filter(|_| applied.written));
    if shown.is_empty() && !applied.base.is_empty() {
        notes.push(format!(
            "there is nothing new to apply since {}",
            applied.base
        ));
    }
    notes.iter().for_each(|text| note(text));
    Ok(())
}

fn note(text: &str) {
    eprintln!("fpagent: note: {}", printable(text));
}

fn outcome(applied: &ApplyResponse, options: ApplyOptions) -> Result<(), Failure> {
    let conflicts = match applied.conflicts {
        0 => return Ok(()),
        1 => "1 path conflicts".to_owned(),
        count => format!("{count} paths conflict"),
    };
    if applied.written {
        return Err(Failure::refused(
            format!("{conflicts}, and the rest was applied"),
            "resolve that in the target",
        ));
    }

    let hint = match options.on_conflict() {
        OnConflict::Unspecified => {
            "pass --markers to resolve that in the target, or --ours or --theirs to prefer a side"
        }
        _ => "resolve that in the target, and repeat the command",
    };
    Err(Failure::refused(
        format!("{conflicts}, and nothing was changed"),
        hint,
    ))
}

pub(super) async fn print_patch(
    context: &Context,
    changes: &ChangeSource,
    include_ignored: bool,
) -> Result<(), Failure> {
    if !context.for_people() {
        return Err(Failure::usage(
            "a patch for Git is neither JSON nor YAML",
            "leave out -o or --git",
        ));
    }

    let reach = context.reach()?;
    let options = apply::PatchOptions::for_directory(".".as_ref(), include_ignored);
    let notes = apply::with_source(&reach, changes, "", async |source| {
        source.open(false).await?;
        if !io::stdout().is_terminal() {
            let mut out = BufWriter::new(io::stdout());
            let notes = apply::write_patch(source, &options, &mut out).await?;
            return Ok(out.flush().and(Ok(notes))?);
        }

        let mut patch = Vec::new();
        let notes = apply::write_patch(source, &options, &mut patch).await?;
        context
            .say(patch_text(&String::from_utf8_lossy(&patch)))
            .and(Ok(notes))
    });
    notes.await?.iter().for_each(|text| note(text));
    Ok(())
}

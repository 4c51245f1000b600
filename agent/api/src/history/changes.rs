//! Finds the base and the source of an apply.

use std::path::{Component, Path, PathBuf};

use domain::{Actor, Millis, SnapshotId, State, VmId};
use proto::v1::{ApplyOptions, ApplyResponse, ChangeSource, DiffRequest, FrozenForks, OnConflict};

use super::side::Side;
use crate::errors::{ApiError, invalid};

/// Number of changes in a message. With the longest paths, it stays below gRPC's usual limit.
const BATCH: usize = 128;

pub struct Resolved {
    /// Names both sides by their ids.
    pub request: DiffRequest,
    /// See [`Side::parted`].
    pub parted: Millis,
    /// All that is known before the forks exist.
    pub forks: FrozenForks,
}

pub fn resolve(
    state: &State,
    by: &Actor,
    changes: &ChangeSource,
    target_vm: &str,
) -> Result<Resolved, ApiError> {
    let mut source = Side::find(state, by, &changes.source)?;
    if changes.step && source.vm.is_some() {
        source = Side::find(state, by, &format!("{}~0", changes.source))?;
    }
    let target = (!target_vm.is_empty())
        .then(|| Side::find(state, by, target_vm))
        .transpose()?;
    let path = normal_path("path", &changes.path)?;
    if changes.step && !changes.since.is_empty() {
        return Err(invalid("since", "cannot be combined with step"));
    }

    let common = target
        .filter(|_| !changes.step)
        .and_then(|target| common_ancestor(&source, &target));
    let (base, mut other_steps) = match (changes.since.as_str(), common) {
        ("", Some(common)) => (format!("@{common}"), Vec::new()),
        ("", None) => {
            let origin = source.origin().ok_or_else(|| {
                invalid("since", "the source comes from no snapshot: name a base")
            })?;
            (format!("@{origin}"), source.skipped_steps())
        }
        (since, _) => (since.to_owned(), Vec::new()),
    };
    let base = Side::find(state, by, &base)?;
    if base.source == source.source {
        let problem = "the source is its own base, as when the target comes from it: name an earlier base, or ask for one step";
        return Err(invalid("since", problem));
    }

    other_steps.extend(base.partial_steps(&source));
    let describe = |step: &proto::v1::Difference| {
        format!(
            "the changes of `{}` are {}: {}",
            step.name, step.change, step.detail
        )
    };
    let warnings = Vec::from_iter(other_steps.iter().map(describe));
    if let Some(first) = warnings.first().filter(|_| changes.step) {
        return Err(invalid(
            "step",
            &format!(
                "cannot be separated from others, because {first}; name a base to accept that"
            ),
        ));
    }

    let id = |side: &Side<'_>| side.source.trim_start_matches('@').to_owned();
    Ok(Resolved {
        parted: base.parted(&source),
        forks: FrozenForks {
            base: id(&base),
            source: id(&source),
            path: path.clone(),
            warnings,
            ..FrozenForks::default()
        },
        request: DiffRequest {
            before: base.source,
            after: source.source,
            path,
            patch: false,
        },
    })
}

/// The newest snapshot that both sides come from.
///
/// A VM's line does not list the snapshots from which others were forked, so the lines need not share that snapshot. They
/// do share the VM of which it was taken. Each side has left that VM at some snapshot, or is the VM itself, and the earlier
/// of these is the ancestor. If the VM was set back meanwhile, this still brings only the fork's own changes.
fn common_ancestor(source: &Side<'_>, target: &Side<'_>) -> Option<SnapshotId> {
    let theirs = departures(target);
    departures(source).into_iter().find_map(|(vm, ours)| {
        let (_, theirs) = theirs.iter().find(|(other, _)| *other == vm)?;
        ours.into_iter().chain(*theirs).min()
    })
}

/// The VMs in a side's past, newest first, each with a snapshot of it. `None` stands for the present.
fn departures(side: &Side<'_>) -> Vec<(VmId, Option<SnapshotId>)> {
    let past = side
        .line
        .snapshots()
        .map(|(_, snapshot)| (snapshot.vm.vm, Some(snapshot.id)));
    side.vm
        .map(|vm| (vm.id, None))
        .into_iter()
        .chain(past)
        .collect()
}

/// Removes repeated and final slashes, so that a path has one record of applies however it is written.
pub fn normal_path(field: &'static str, path: &str) -> Result<String, ApiError> {
    let parts = Path::new(path).components();
    if !path.starts_with('/')
        || path.contains('\0')
        || parts.clone().any(|part| part == Component::ParentDir)
    {
        return Err(invalid(
            field,
            "must begin with /, and have neither .. nor a zero byte",
        ));
    }
    Ok(PathBuf::from_iter(parts).to_string_lossy().into_owned())
}

pub fn check_options(options: ApplyOptions) -> Result<(), ApiError> {
    OnConflict::try_from(options.on_conflict)
        .map(drop)
        .map_err(|_| invalid("on_conflict", "has an unknown value"))
}

/// Divides an answer into messages. The last has all but the changes.
pub fn in_parts(mut whole: ApplyResponse) -> Vec<ApplyResponse> {
    let changes = std::mem::take(&mut whole.changes);
    let parts = changes.chunks(BATCH).map(|changes| ApplyResponse {
        changes: changes.to_vec(),
        ..ApplyResponse::default()
    });
    parts.chain([whole]).collect()
}

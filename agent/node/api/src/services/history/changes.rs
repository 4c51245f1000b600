//! Finds the base and the source of an apply.

use std::path::{Component, Path, PathBuf};

use domain::{Actor, Millis, Snapshot, SnapshotId, State, VmId};
use proto::v1::{
    AncestorVm, ApplyOptions, ApplyResponse, ChangeSource, DiffRequest, FrozenForks, OnConflict,
};

use super::side::{Side, base_reference};
use crate::{
    calls::steps::CommandLines,
    errors::{ApiError, invalid},
};

/// Number of changes in a message. With the longest paths, it stays below gRPC's usual limit.
const BATCH: usize = 128;
/// Number of ancestors whose earlier applies are looked up.
const MAX_ANCESTORS: usize = 16;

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
    lines: &CommandLines,
) -> Result<Resolved, ApiError> {
    // A caller's own line lacks the snapshots of other owners. An older one in their place would be a wrong base.
    let cluster = Actor::cluster();
    let unfiltered = |side: &Side<'_>| Side::find(state, &cluster, &side.source);

    let mut source = Side::find(state, by, &changes.source)?;
    if let Some(vm) = source.vm.filter(|_| changes.step) {
        source = Side::find(state, by, &format!("{}~0", changes.source))?;
        // Otherwise the latest snapshot is not the VM's last step: it is older, or even a step of the VM's parent.
        let is_own = source
            .line
            .snapshots()
            .next()
            .is_some_and(|(_, last)| last.vm.vm == vm.id);
        if !is_own || !vm.spec.checkpoints.is_on() {
            return Err(invalid(
                "step",
                "the source has no checkpoint of its last step: ask for all its changes, or name a snapshot as the source",
            ));
        }
    }
    let past = unfiltered(&source)?;
    let target = (!target_vm.is_empty())
        .then(|| unfiltered(&Side::find(state, by, target_vm)?))
        .transpose()?;
    let path = normal_path("path", &changes.path)?;
    if changes.step && !changes.since.is_empty() {
        return Err(invalid("since", "cannot be combined with step"));
    }

    let mut warnings = volume_warnings(&source, &path)?;
    let common = target.filter(|_| !changes.step && changes.since.is_empty());
    let common = common.and_then(|target| common_ancestor(state, &past, &target, &mut warnings));
    let reference = |id| base_reference(state, by, "since", id);
    let (base, mut other_steps) = match (changes.since.as_str(), common) {
        ("", Some(common)) => (reference(common)?, Vec::new()),
        ("", None) => {
            let forked = fork_origin(&past).filter(|_| source.vm.is_some());
            let origin = forked.or(past.origin()).ok_or_else(|| {
                invalid("since", "the source comes from no snapshot: name a base")
            })?;
            warnings.extend(earlier_work(&past, origin).filter(|_| !changes.step));
            (reference(origin)?, source.skipped_steps(lines))
        }
        (since, _) => (since.to_owned(), Vec::new()),
    };
    let base = Side::find(state, by, &base)?;
    if base.source == source.source {
        let problem = "the source is its own base, as when the target comes from it: name an earlier base, or ask for one step";
        return Err(invalid("since", problem));
    }

    other_steps.extend(base.partial_steps(&source, lines));
    let describe = |step: &proto::v1::Difference| {
        format!(
            "the changes of `{}` are {}: {}",
            step.name, step.change, step.detail
        )
    };
    warnings.extend(other_steps.iter().map(describe));
    if let Some(first) = other_steps.first().filter(|_| changes.step).map(describe) {
        return Err(invalid(
            "step",
            &format!(
                "cannot be separated from others, because {first}; name a base to accept that"
            ),
        ));
    }

    Ok(Resolved {
        parted: base.parted(&source),
        forks: FrozenForks {
            base: base.source.trim_start_matches('@').to_owned(),
            source_vm: departures(&past)
                .first()
                .map(|own| own.vm.to_string())
                .unwrap_or_default(),
            path: path.clone(),
            warnings,
            ancestors: ancestors(&source, &base),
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

/// Snapshots do not contain volumes, so their changes cannot be applied.
fn volume_warnings(source: &Side<'_>, path: &str) -> Result<Vec<String>, ApiError> {
    let mounts = Vec::from_iter(source.spec.attachments.volumes.keys().map(Path::new));
    if mounts
        .iter()
        .any(|mount| Path::new(path).starts_with(mount))
    {
        return Err(invalid(
            "path",
            "is in a volume, which forks share: use `fpagent cp`",
        ));
    }
    let below = mounts.iter().filter(|mount| mount.starts_with(path));
    Ok(below
        .map(|mount| format!("the volume at {} is left out", mount.display()))
        .collect())
}

/// The snapshot of another VM from which a side comes.
fn fork_origin(side: &Side<'_>) -> Option<SnapshotId> {
    let past = departures(side);
    let own = past.first()?.vm;
    Some(past.iter().find(|one| one.vm != own)?.snapshot?.id)
}

/// Points out that a source has done more since its fork than since `base`.
fn earlier_work(source: &Side<'_>, base: SnapshotId) -> Option<String> {
    let origin = fork_origin(source).filter(|origin| *origin != base)?;
    Some(format!(
        "these are only the changes since @{base}; --since @{origin} gives all since the fork"
    ))
}

/// What was applied from these VMs is also in the source.
fn ancestors(source: &Side<'_>, base: &Side<'_>) -> Vec<AncestorVm> {
    let mut past = departures(source);
    past.dedup_by_key(|one| one.vm);
    let forked = past.iter().skip(1).filter_map(|one| one.snapshot);
    let later = forked
        .take_while(|snapshot| format!("@{}", snapshot.id) != base.source)
        .take(MAX_ANCESTORS);
    later
        .map(|snapshot| AncestorVm {
            vm: snapshot.vm.vm.to_string(),
            snapshot: snapshot.id.to_string(),
        })
        .collect()
}

/// The point at which a side has left a VM of its past.
#[derive(Clone, Copy)]
struct Departure<'a> {
    vm: VmId,
    /// `None` if the side is that VM itself.
    snapshot: Option<&'a Snapshot>,
    boot: Option<u64>,
    /// The snapshot from which the VM had last started.
    parent: Option<SnapshotId>,
}

impl<'a> Departure<'a> {
    fn at(snapshot: &'a Snapshot) -> Self {
        Self {
            vm: snapshot.vm.vm,
            snapshot: Some(snapshot),
            boot: snapshot.boot,
            parent: snapshot.parent,
        }
    }

    /// True if it is certain that the VM has come here from its `earlier` snapshot, and was not set back to before that.
    fn follows(mut self, state: &'a State, earlier: &Snapshot) -> bool {
        loop {
            let Some(parent) = self
                .parent
                .filter(|_| self.boot.is_none() || self.boot != earlier.boot)
            else {
                return true;
            };
            match state.snapshots.get(&parent) {
                Some(parent) if parent.vm.vm == self.vm && parent.id >= earlier.id => {
                    self = Self::at(parent)
                }
                _ => return false,
            }
            if parent == earlier.id {
                return true;
            }
        }
    }
}

/// The newest snapshot that both sides come from.
///
/// A VM's line does not list the snapshots from which others were forked, so the lines need not share that snapshot. They
/// do share the VM of which it was taken. Each side has left that VM at some snapshot, or is the VM itself, and the earlier
/// of these is the ancestor, unless the VM was set back between the two.
fn common_ancestor(
    state: &State,
    source: &Side<'_>,
    target: &Side<'_>,
    warnings: &mut Vec<String>,
) -> Option<SnapshotId> {
    let targets = departures(target);
    let (ours, theirs) = departures(source)
        .into_iter()
        .find_map(|ours| Some((ours, *targets.iter().find(|theirs| theirs.vm == ours.vm)?)))?;

    // From the source's own departure, only its own changes come, wherever the target has been.
    let Some(earlier) = theirs
        .snapshot
        .filter(|theirs| ours.snapshot.is_none_or(|ours| theirs.id < ours.id))
    else {
        return ours.snapshot.map(|snapshot| snapshot.id);
    };
    if ours.follows(state, earlier) {
        return Some(earlier.id);
    }

    warnings.push(format!(
        "the source's history was reset or restarted after the target's fork, so the base is older than that fork; \
         --since @{} compares with it",
        earlier.id
    ));
    let is_in_target = |id| {
        targets
            .iter()
            .any(|one| one.snapshot.is_some_and(|snapshot| snapshot.id == id))
    };
    source
        .line
        .snapshots()
        .map(|(_, snapshot)| snapshot.id)
        .find(|id| is_in_target(*id))
}

/// A side's past, newest first.
fn departures<'a>(side: &Side<'a>) -> Vec<Departure<'a>> {
    let present = side.vm.map(|vm| Departure {
        vm: vm.id,
        snapshot: None,
        boot: Some(vm.boot),
        parent: vm.source.snapshot(),
    });
    present
        .into_iter()
        .chain(
            side.line
                .snapshots()
                .map(|(_, snapshot)| Departure::at(snapshot)),
        )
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

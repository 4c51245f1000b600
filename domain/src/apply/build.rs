//! Records the builds of templates. A build ends with its lease, so a lost node or client leaves nothing behind.

use std::sync::Arc;

use super::{life, size, template};
use crate::{
    command::{AdvanceBuild, CreateBuild},
    features::DISK_LAYERS,
    ids::{BuildId, LeaseId, NodeId, SnapshotId},
    kind::ObjectKind,
    model::{Build, BuildState, Life, Millis, Size, Snapshot, State},
    names,
    owners::Actor,
    problem::Problem,
    redundancy::TEMPLATE_COPIES,
    response::{Outcome, Rejection, Response},
};

/// Time for the uploads before a build starts, milliseconds.
pub const UPLOAD_TIME: Millis = 2 * 3_600_000;
/// Time after which a running build ends if its node is silent, milliseconds.
pub const BUILD_LEASE: Millis = 30_000;
/// Maximum number of an owner's builds that have not ended.
const MAX_OPEN: usize = 500;
/// Number of ended builds that are kept for each owner.
const KEPT: usize = 500;
/// Time within which two requests count as simultaneous, milliseconds.
const SAME_TIME: Millis = 5000;

pub(super) fn create(state: &mut State, by: &Actor, now: Millis, command: &CreateBuild) -> Outcome {
    let CreateBuild { id, spec, node } = command.clone();
    template::check(&spec.template, &spec.tags)?;
    if spec.maxima.is_stated() {
        let size = Size {
            cpus: spec.cpus,
            memory_bytes: spec.memory_bytes,
        };
        size::check(size, Some(spec.maxima.or(size)))?;
    }

    let open_builds = builds_of(state, by).filter(|build| !build.has_ended());
    if open_builds.count() >= MAX_OPEN {
        let exceeded = vec![Problem::TooManyBuilds { max: MAX_OPEN }];
        return Err(Rejection::OverQuota {
            owner: by.owner.clone(),
            exceeded,
        });
    }

    let mut ended: Vec<(Millis, BuildId)> = builds_of(state, by)
        .filter_map(|build| Some((build.ended_at?, build.id)))
        .collect();
    life::create(state, by, now, LeaseId(id.0), UPLOAD_TIME)?;
    ended.sort_unstable();
    for (_, old) in ended.iter().rev().skip(KEPT) {
        state.builds.remove(old);
    }

    let build = Build {
        id,
        owner: by.owner.clone(),
        node: node_of_twin(state, by, now, &spec.template).unwrap_or(node),
        spec,
        state: BuildState::Waiting,
        created_at: now,
        ended_at: None,
    };
    state.builds.insert(id, Arc::new(build));
    Ok(Response::Build(id))
}

/// The node of a build of the same template that was requested at the same time, and of which the proposer may not have
/// known. Both must get the same uploads.
fn node_of_twin(state: &State, by: &Actor, now: Millis, template: &str) -> Option<NodeId> {
    if !state.has_feature(DISK_LAYERS) {
        return None;
    }
    let waiting = builds_of(state, by).filter(|build| build.awaits_uploads_for(template));
    let twin = waiting.max_by_key(|build| build.created_at)?;
    (now.saturating_sub(twin.created_at) < SAME_TIME).then_some(twin.node)
}

fn builds_of<'a>(state: &'a State, by: &Actor) -> impl Iterator<Item = &'a Arc<Build>> {
    state
        .builds
        .values()
        .filter(|build| build.owner == by.owner)
}

pub(super) fn advance(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &AdvanceBuild,
) -> Outcome {
    let mut build = Build::clone(names::build(state, by, &command.build)?);
    let id = build.id;
    let lease = build.lease();
    if build.state == command.to || command.to == BuildState::Waiting {
        return Ok(Response::Build(id));
    }
    if build.has_ended() {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Build,
            name: id.to_string(),
            problem: Problem::BuildEnded,
        });
    }

    if let BuildState::Ready(snapshot) = command.to {
        publish(state, now, &build, snapshot)?;
    }

    let ends = command.to != BuildState::Running;
    build.state = command.to.clone();
    build.ended_at = ends.then_some(now);
    state.builds.insert(id, Arc::new(build));
    if ends {
        life::end_lease(state, now, lease);
    } else if let Some(lease) = state.leases.get_mut(&lease) {
        lease.ttl = BUILD_LEASE;
        lease.expires_at = now.saturating_add(BUILD_LEASE);
    }
    Ok(Response::Build(id))
}

/// Makes the result of a build the template. The process that names the result is not trusted.
fn publish(state: &mut State, now: Millis, build: &Build, id: SnapshotId) -> Result<(), Rejection> {
    let found = state.snapshots.get(&id);
    let found =
        found.filter(|one| one.life == Life::Leased(build.lease()) && one.content.is_some());
    let mut snapshot = Snapshot::clone(
        found.ok_or_else(|| names::not_found(ObjectKind::Snapshot, &id.to_string()))?,
    );
    snapshot.clear_names();
    snapshot.template.build = Some(build.id);
    request_copies(state, build, &mut snapshot);
    if let Some(previous) = previous_version(state, build) {
        snapshot.spec.checkpoints = previous.spec.checkpoints;
    }
    template::move_tags(state, now, snapshot, &build.spec.template, &build.spec.tags);
    Ok(())
}

/// Requests as many copies as the template's previous version has. The leader then chooses their nodes.
fn request_copies(state: &State, build: &Build, snapshot: &mut Snapshot) {
    let previous = previous_version(state, build);
    snapshot.template.is_everywhere = !state.has_feature(DISK_LAYERS)
        || build.spec.is_everywhere
        || previous.is_some_and(|previous| previous.template.is_everywhere);
    if snapshot.template.is_everywhere {
        return;
    }

    let inherited = previous.map(|previous| previous.replicas.max(previous.template.max_copies));
    snapshot.template.max_copies = inherited
        .filter(|count| *count > 0)
        .unwrap_or(TEMPLATE_COPIES);
    snapshot.replicas = state.wanted_copies(snapshot);
    snapshot.copies = snapshot.nodes.first().copied().into_iter().collect();
}

/// The newest version from which the build takes a tag, or else the newest of all.
fn previous_version<'a>(state: &'a State, build: &Build) -> Option<&'a Arc<Snapshot>> {
    let spec = &build.spec;
    state
        .versions(&build.owner, &spec.template)
        .max_by_key(|version| {
            version
                .references()
                .any(|reference| template::is_selected(reference, &spec.template, &spec.tags))
        })
}

//! Records the builds of templates. A build ends with its lease, so a lost node or client leaves nothing behind.

use std::sync::Arc;

use super::{life, template};
use crate::{
    command::{AdvanceBuild, CreateBuild},
    ids::{BuildId, LeaseId, SnapshotId},
    kind::ObjectKind,
    model::{Build, BuildState, Life, Millis, Snapshot, State},
    names,
    owners::Actor,
    problem::Problem,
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

pub(super) fn create(state: &mut State, by: &Actor, now: Millis, command: &CreateBuild) -> Outcome {
    let CreateBuild { id, spec, node } = command.clone();
    template::check(&spec.template, &spec.tags)?;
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
        spec,
        node,
        state: BuildState::Waiting,
        created_at: now,
        ended_at: None,
    };
    state.builds.insert(id, Arc::new(build));
    Ok(Response::Build(id))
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
    snapshot.template.is_everywhere = true;
    template::move_tags(state, now, snapshot, &build.spec.template, &build.spec.tags);
    Ok(())
}

//! Makes checkpoints yield: thins them when their owner's quota or their node's disk is needed for something else.

use super::thinning::{self, Scope};
use crate::{
    command::{Command, ThinCheckpoints},
    features::YIELDING_CHECKPOINTS,
    ids::{NodeId, SnapshotId, VmId},
    model::{Millis, State},
    names,
    owners::Actor,
    problem::{Problem, Resource},
    quotas::Usage,
    response::{Outcome, Rejection, Response},
    space::bytes_of,
};

/// After this many rounds, it is cheaper to find out whether thinning can succeed than to try it.
const TRIAL_ROUNDS: u32 = 8;

/// The most that an owner's snapshots may use for a refused command to be accepted.
struct Ceiling {
    owner: String,
    count: u64,
    bytes: u64,
}

impl Ceiling {
    /// `None` unless `refusal` is about the quota for snapshots, and fewer snapshots would avoid it.
    fn of(state: &State, refusal: &Rejection) -> Option<Self> {
        let Rejection::OverQuota { owner, exceeded } = refusal else {
            return None;
        };

        let mut ceiling = Self {
            owner: owner.clone(),
            count: u64::MAX,
            bytes: u64::MAX,
        };
        for problem in exceeded {
            match *problem {
                Problem::OverLimit {
                    resource: Resource::Snapshots,
                    used,
                    allowed,
                    more,
                } => {
                    let excess = used.saturating_add(more).saturating_sub(allowed);
                    ceiling.count = state.snapshots.count_of(owner).checked_sub(excess)?;
                }
                Problem::NoSnapshotSpace { used, allowed } => {
                    let excess = used.saturating_sub(allowed).max(1);
                    ceiling.bytes = state.snapshot_bytes_of(owner).checked_sub(excess)?;
                }
                _ => {}
            }
        }
        (state.has_feature(YIELDING_CHECKPOINTS) && !ceiling.is_met(state)).then_some(ceiling)
    }

    fn is_met(&self, state: &State) -> bool {
        state.snapshots.count_of(&self.owner) <= self.count
            && state.snapshot_bytes_of(&self.owner) <= self.bytes
    }

    /// True if thinning all spare checkpoints would be enough. Visits all snapshots.
    fn can_be_met(&self, state: &State, now: Millis, scope: &Scope<'_>) -> bool {
        let spare = scope.spare(state, now);
        let all = state.snapshots.values().map(|one| &**one);
        let rest: Vec<_> = all
            .filter(|one| one.ownership.owner == self.owner && !spare.contains(&one.id))
            .collect();
        rest.len() as u64 <= self.count && bytes_of(rest.into_iter()) <= self.bytes
    }

    /// Thins the owner's checkpoints apart from `except`. Returns `false` if that is not enough.
    fn meet(&self, state: &mut State, now: Millis, except: Option<SnapshotId>) -> bool {
        let scope = Scope {
            owner: Some(&self.owner),
            node: None,
            except,
        };
        let mut rounds = 0;
        thinning::thin_largest(state, now, &scope, |state| {
            rounds += 1;
            self.is_met(state) || rounds == TRIAL_ROUNDS && !self.can_be_met(state, now, &scope)
        });
        self.is_met(state)
    }
}

/// Runs `attempt`, which carries out `command`. If the quota for snapshots refuses it, thins checkpoints and runs it again.
pub(super) fn with_room(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &Command,
    attempt: impl Fn(&mut State) -> Outcome,
) -> Outcome {
    attempt(state).or_else(|refusal| {
        let named = || match command {
            Command::SaveBeforeUndo(save) => save.target,
            _ => Some(
                names::snapshot(state, by, command.snapshot_name()?)
                    .ok()?
                    .id,
            ),
        };
        let except = matches!(refusal, Rejection::OverQuota { .. })
            .then(named)
            .flatten();
        retry(state, now, except, refusal, attempt)
    })
}

/// Thins checkpoints until `attempt` is no longer refused for their room. After a refusal, all of them are still there.
fn retry<T>(
    state: &mut State,
    now: Millis,
    except: Option<SnapshotId>,
    refusal: Rejection,
    attempt: impl Fn(&mut State) -> Result<T, Rejection>,
) -> Result<T, Rejection> {
    let Some(ceiling) = Ceiling::of(state, &refusal) else {
        return Err(refusal);
    };
    let mut trial = state.clone();
    if !ceiling.meet(&mut trial, now, except) {
        return Err(refusal);
    }

    // An import checks its own size only after the quota has a free place.
    let response =
        attempt(&mut trial).or_else(|next| retry(&mut trial, now, except, next, attempt))?;
    *state = trial;
    Ok(response)
}

/// Checks the quota for one more snapshot, and thins checkpoints if that makes it fit.
pub(super) fn make_room_for_snapshot(
    state: &mut State,
    now: Millis,
    owner: &str,
) -> Result<(), Rejection> {
    let check = |state: &mut State| state.check_quota(owner, Usage::of_snapshot());
    check(state).or_else(|refusal| retry(state, now, None, refusal, check))
}

/// Makes room in a full quota for the checkpoint of a step. Returns `false` if there is none.
///
/// As a last resort, the checkpoint takes the place of an older one of its VM. It may then exceed the quota, but the number
/// of snapshots does not grow.
pub(super) fn make_room_for_step(state: &mut State, now: Millis, id: VmId) -> bool {
    if !state.has_feature(YIELDING_CHECKPOINTS) {
        return false;
    }
    let owner = &state.vms[&id].ownership.owner.clone();

    // Unlike a request, a step cannot be refused, so whatever it thins stays deleted.
    let scope = Scope {
        owner: Some(owner),
        ..Scope::default()
    };
    let has_room = |state: &State| state.check_quota(owner, Usage::of_snapshot()).is_ok();
    thinning::thin_largest(state, now, &scope, has_room);
    has_room(state) || thinning::release_second_newest(state, now, id)
}

/// Never refused: the node measures its disk afterwards.
pub(super) fn free_disk(state: &mut State, now: Millis, command: &ThinCheckpoints) -> Outcome {
    let total = |state: &State| -> u128 {
        state
            .snapshots
            .owners()
            .map(|owner| u128::from(state.snapshot_bytes_of(owner)))
            .sum()
    };
    let goal = total(state).saturating_sub(command.bytes.into());
    thinning::thin_largest(state, now, &on_node(command.node), |state| {
        total(state) <= goal
    });
    Ok(Response::Done)
}

fn on_node(node: NodeId) -> Scope<'static> {
    Scope {
        node: Some(node),
        ..Scope::default()
    }
}

impl State {
    /// The most that [`ThinCheckpoints`] can free on a node, in bytes. Visits all snapshots, unless no checkpoint is spare.
    pub fn spare_checkpoint_bytes(&self, node: NodeId, now: Millis) -> u64 {
        let spare = on_node(node).spare(self, now);
        if spare.is_empty() {
            return 0;
        }
        let held = || {
            self.snapshots
                .values()
                .map(|one| &**one)
                .filter(|one| one.nodes.contains(&node))
        };
        bytes_of(held()).saturating_sub(bytes_of(held().filter(|one| !spare.contains(&one.id))))
    }
}

//! Selects the voters. Pure: called by [`super::membership`] before each step.
//!
//! An odd number of nodes votes, at most five. The leader stays a voter. The others are distributed over the zones, so
//! that, if possible, a majority survives the loss of a zone. Among equal candidates, current voters are preferred. A
//! voter that has been away for a long time is replaced by a learner. The selection is stable: it stays the same while
//! nothing else changes.

use std::collections::{BTreeMap, BTreeSet};

use super::app::Members;

pub(super) type Ids = BTreeSet<u64>;

/// Facts on which the selection is based.
#[derive(Clone, Debug, Default)]
pub(super) struct Situation {
    /// The leader.
    pub(super) me: u64,
    /// Current voters. During a change of voters, the new ones.
    pub(super) voters: Ids,
    /// True during a change of voters.
    pub(super) changing: bool,
    pub(super) learners: Ids,
    /// Nodes that belong to the cluster.
    pub(super) members: Members,
    /// Learners that could vote now.
    pub(super) ready: Ids,
    /// Nodes that have answered recently, including the leader.
    pub(super) live: Ids,
    /// Nodes that have not answered for a long time.
    pub(super) away: Ids,
    /// Learners that were removed from the cluster and may not know it yet.
    pub(super) parting: Ids,
}

/// Returns the intended number of voters: an odd number, at most five. Two voters are worse than one, because the loss
/// of either stops the cluster.
fn wanted(members: &Members) -> usize {
    match members.values().filter(|one| !one.cannot_vote).count() {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => 5,
    }
}

/// Selects the voters from the nodes that can vote. Returns the current voters if no other selection is both better and
/// certain to work.
pub(super) fn choose(now: &Situation) -> Ids {
    // Without a live majority of the current voters, no change can be committed.
    if now.voters.intersection(&now.live).count() * 2 <= now.voters.len() {
        return now.voters.clone();
    }

    let candidates = candidates(now);
    let wanted = wanted(&now.members);
    let most = candidates.len().min(wanted);
    let must_shrink =
        now.voters.iter().any(|id| !candidates.contains(id)) || now.voters.len() > wanted;

    let sizes = (1..=most).rev().filter(|size| !size.is_multiple_of(2));
    for size in sizes {
        // The number of voters decreases only if a voter must leave, never because nodes do not answer.
        if size < now.voters.len() && !must_shrink {
            break;
        }
        if let Some(chosen) = pick(now, &candidates, size) {
            return chosen;
        }
    }
    now.voters.clone()
}

fn candidates(now: &Situation) -> Ids {
    // Even a voter may be unable to vote: a recovery can make an ephemeral node the only one.
    let mut candidates = &now.voters | &now.ready;
    candidates.retain(|id| {
        now.members
            .get(id)
            .is_some_and(|member| !member.cannot_vote)
    });
    candidates
}

/// Selects `size` candidates, one after the other, each the best of the remaining ones. Returns `None` if there would
/// be no live majority among them, because such voters could never commit the change that selects them.
fn pick(now: &Situation, candidates: &Ids, size: usize) -> Option<Ids> {
    let mut chosen = Ids::new();
    let mut in_zone: BTreeMap<&str, usize> = BTreeMap::new();
    let mut silent = 0;
    while chosen.len() < size {
        let may_be_silent = 2 * (silent + 1) < size;
        let best = *candidates
            .difference(&chosen)
            .filter(|id| may_be_silent || now.live.contains(id))
            .min_by_key(|id| Rank {
                is_follower: **id != now.me,
                is_away: now.away.contains(id),
                chosen_in_zone: in_zone.get(zone(now, **id)).copied().unwrap_or(0),
                is_learner: !now.voters.contains(id),
                is_silent: !now.live.contains(id),
                id: **id,
            })?;

        *in_zone.entry(zone(now, best)).or_default() += 1;
        silent += usize::from(!now.live.contains(&best));
        chosen.insert(best);
    }
    Some(chosen)
}

/// Orders candidates: the smallest is the best. Earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_follower: bool,
    is_away: bool,
    chosen_in_zone: usize,
    is_learner: bool,
    is_silent: bool,
    id: u64,
}

fn zone(now: &Situation, id: u64) -> &str {
    now.members.get(&id).map_or("", |member| &member.zone)
}

#[cfg(test)]
#[path = "voters_tests.rs"]
mod tests;

use super::*;
use crate::consensus::app::Member;

fn ids<const N: usize>(ids: [u64; N]) -> Ids {
    Ids::from(ids)
}

/// A situation in which node 1 is the leader and all nodes are live.
fn situation<const V: usize, const L: usize, const M: usize>(
    voters: [u64; V],
    learners: [u64; L],
    members: [u64; M],
) -> Situation {
    Situation {
        me: 1,
        voters: ids(voters),
        learners: ids(learners),
        members: members.map(|id| (id, Member::default())).into(),
        ready: ids(learners),
        live: ids(voters).union(&ids(learners)).copied().collect(),
        ..Situation::default()
    }
}

/// Takes steps until none is left. Returns the final voters and learners.
fn settle(mut now: Situation) -> (Ids, Ids) {
    for _ in 0..20 {
        match next_step(&now) {
            None => return (now.voters, now.learners),
            Some(MembershipStep::Finish(_)) => now.changing = false,
            Some(MembershipStep::AddLearner(id)) => {
                now.learners.insert(id);
                now.ready.insert(id);
                now.live.insert(id);
            }
            Some(MembershipStep::SetVoters(voters)) => {
                let all: Ids = now.voters.union(&now.learners).copied().collect();
                now.learners = all.difference(&voters).copied().collect();
                now.ready = now.learners.intersection(&now.live).copied().collect();
                now.voters = voters;
                now.changing = true;
            }
            Some(MembershipStep::Remove(gone)) => {
                now.learners.retain(|id| !gone.contains(id));
                now.ready.retain(|id| !gone.contains(id));
            }
        }
    }
    panic!("the membership does not settle: {now:?}");
}

#[test]
fn an_odd_number_votes() {
    let alone = || situation([1], [], [1]);
    let with = |members: &[u64]| Situation {
        members: members.iter().map(|id| (*id, Member::default())).collect(),
        ..alone()
    };
    assert_eq!(settle(with(&[])), (ids([1]), ids([])));
    assert_eq!(settle(with(&[1])), (ids([1]), ids([])));
    assert_eq!(settle(with(&[1, 2])), (ids([1]), ids([2])));
    assert_eq!(settle(with(&[1, 2, 3])), (ids([1, 2, 3]), ids([])));
    assert_eq!(settle(with(&[1, 2, 3, 4])), (ids([1, 2, 3]), ids([4])));
    let seven = with(&[1, 2, 3, 4, 5, 6, 7]);
    assert_eq!(settle(seven), (ids([1, 2, 3, 4, 5]), ids([6, 7])));
}

#[test]
fn who_is_gone_is_replaced_or_removed() {
    let replaced = situation([1, 2, 3], [4], [1, 3, 4]);
    assert_eq!(settle(replaced), (ids([1, 3, 4]), ids([])));
    let two_left = situation([1, 2, 3], [], [1, 3]);
    assert_eq!(settle(two_left), (ids([1]), ids([3])));
    let leader_gone = situation([1, 2, 3], [4], [2, 3, 4]);
    assert_eq!(settle(leader_gone), (ids([2, 3, 4]), ids([])));
}

#[test]
fn nobody_votes_who_is_behind_or_away() {
    let behind = Situation {
        ready: ids([2]),
        ..situation([1], [2, 3], [1, 2, 3])
    };
    assert_eq!(next_step(&behind), None);
    let away = Situation {
        live: ids([1, 2]),
        ..situation([1, 2, 3], [4], [1, 2, 3, 4])
    };
    assert_eq!(
        next_step(&away),
        None,
        "a node that does not answer is not removed"
    );
    let shrinking = Situation {
        live: ids([1, 4, 5]),
        ..situation([1, 2, 3, 4, 5], [], [1, 2, 3, 4])
    };
    // Two of the three voters are live. Node 2 does not answer, but keeps its vote because there are not enough other
    // candidates.
    assert_eq!(
        next_step(&shrinking),
        Some(MembershipStep::SetVoters(ids([1, 2, 4])))
    );
    let hopeless = Situation {
        live: ids([1]),
        ..situation([1, 2, 3], [], [2, 3])
    };
    assert_eq!(
        next_step(&hopeless),
        None,
        "nodes 2 and 3 do not answer, and node 1 was removed"
    );
}

#[test]
fn a_change_that_was_begun_is_ended_first() {
    let changing = Situation {
        changing: true,
        ..situation([1, 2, 3], [], [1])
    };
    assert_eq!(
        next_step(&changing),
        Some(MembershipStep::Finish(ids([1, 2, 3])))
    );
}

#[test]
fn a_node_that_was_removed_is_told_before_it_is_left_alone() {
    let parting = Situation {
        parting: ids([3]),
        ..situation([1], [2, 3, 4], [1, 2])
    };
    assert_eq!(next_step(&parting), Some(MembershipStep::Remove(ids([4]))));
    let removed = situation([1], [2, 3], [1, 2]);
    assert_eq!(next_step(&removed), Some(MembershipStep::Remove(ids([3]))));
}

#[test]
fn an_ephemeral_leader_passes_on_its_vote_and_steps_down() {
    let step = |mut now: Situation| {
        now.members.get_mut(&1).unwrap().cannot_vote = true;
        next_step(&now)
    };
    assert_eq!(step(situation([1], [], [1])), None);
    assert_eq!(step(situation([2], [], [1, 2])), None);
    assert_eq!(
        step(situation([1], [2], [1, 2])),
        Some(MembershipStep::SetVoters(ids([2])))
    );
    assert_eq!(
        step(situation([2], [1], [1, 2])),
        Some(MembershipStep::Remove(ids([1])))
    );
}

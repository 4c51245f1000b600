//! Tests for the snapshot that a failover takes after resets and undos.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*, sample::Index};

use super::{checkpoints::world, *};

impl World {
    fn snapshot_of(&mut self, vm: &str) -> SnapshotId {
        self.now += 1;
        let name = format!("s{}", self.now);
        let operation = self.capture(vm, Some(&name));
        self.ready(operation);
        operation.snapshot()
    }

    /// The restore point of `work` if another node had only these snapshots.
    fn point_among(&self, copied: &[SnapshotId]) -> Option<SnapshotId> {
        let mut state = self.state.clone();
        for id in copied {
            Arc::make_mut(state.snapshots.get_mut(id)?).nodes.insert(2);
        }
        state.restore_point(&self.find("work")).map(|one| one.id)
    }
}

#[test]
fn an_undo_does_not_discard_a_snapshot_from_before_its_steps() {
    let mut world = world(8);
    world.step("first");
    let older = world.snapshot_of("work");
    let target = world.step("good");
    let between = world.snapshot_of("work");
    world.step("bad");
    let bad = world.snapshot_of("work");
    world.undo_to(target);

    assert_eq!(world.point_among(&[older, between, bad]), Some(between));
    assert_eq!(world.point_among(&[target, between]), Some(target));
}

#[derive(Debug, Clone)]
enum Action {
    Step,
    /// Takes a snapshot after a step, whose own checkpoint then differs from it.
    Snapshot,
    Reset(Index),
    /// Resets to a snapshot of a fork of a snapshot.
    ResetToFork(Index),
    Delete(Index),
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        Just(Action::Step),
        Just(Action::Snapshot),
        any::<Index>().prop_map(Action::Reset),
        any::<Index>().prop_map(Action::ResetToFork),
        any::<Index>().prop_map(Action::Delete),
    ];
    vec(action, 1..24)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_failover_prefers_the_past_to_what_resets_have_discarded(actions in actions()) {
        let mut world = world(3);
        // The model: the states that led to the VM, and to each snapshot.
        let mut past = Vec::new();
        let mut pasts = BTreeMap::<SnapshotId, Vec<SnapshotId>>::new();
        let mut own = Vec::new();

        for action in actions {
            let mut taken = Vec::new();
            let mut target = None;
            match action {
                Action::Step => taken.push(world.step("step")),
                Action::Snapshot => taken.extend([world.step("step"), world.snapshot_of("work")]),
                _ if own.is_empty() => {}
                Action::Reset(index) => target = Some(*index.get(&own)),
                Action::ResetToFork(index) => {
                    let origin: SnapshotId = *index.get(&own);
                    let name = format!("fork{}", world.id());
                    let fork = world.snapshot_fork(&origin.to_string(), &name);
                    world.carry_out(fork);
                    let foreign = world.snapshot_of(&name);
                    pasts.insert(foreign, pasts[&origin].clone());
                    target = Some(foreign);
                }
                Action::Delete(index) => {
                    let snapshot = index.get(&own).to_string();
                    let _refused_while_needed = world.apply(DeleteSnapshot { snapshot });
                }
            }
            for id in taken {
                past.push(id);
                pasts.insert(id, past.clone());
                own.push(id);
            }
            if let Some(target) = target {
                let reset = world.work_reset(Some(target), None);
                world.carry_out(reset);
                past.clone_from(&pasts[&target]);
            }
            own.retain(|id| world.state.snapshots.contains_key(id));
        }

        let (kept, discarded): (Vec<_>, Vec<_>) = own.iter().partition(|id| past.contains(id));
        for kept in kept {
            for &other in &discarded {
                // A snapshot that directly follows a checkpoint of the past has the same steps.
                let snapshot = &world.state.snapshots[&other];
                let has_same_steps = snapshot.checkpoint.is_none()
                    && past.contains(pasts[&other].iter().rev().nth(1).unwrap());
                if !has_same_steps {
                    prop_assert_eq!(world.point_among(&[kept, other]), Some(kept));
                }
            }
        }
    }
}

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
fn only_older_releases_fail_over_to_what_an_undo_has_discarded() {
    let mut world = world(8);
    world.step("first");
    let older = world.snapshot_of("work");
    let target = world.step("good");
    let between = world.snapshot_of("work");
    world.step("bad");
    let bad = world.snapshot_of("work");
    world.undo_to(target);

    assert_eq!(world.point_among(&[older, between, bad]), Some(older));
    assert_eq!(world.point_among(&[between, bad]), None);
    assert_eq!(world.point_among(&[target, between]), Some(target));

    world.state.features.remove(features::RELEASE_0_8);
    assert_eq!(world.point_among(&[older, between, bad]), Some(between));
    assert_eq!(world.point_among(&[bad]), Some(bad));
}

#[test]
fn the_deletion_of_a_target_does_not_change_what_the_reset_has_discarded() {
    for is_own in [true, false] {
        let mut world = World::upgraded();
        world.running("work");
        world.running("other");
        let earlier = world.snapshot_of("work");
        let target = world.snapshot_of(if is_own { "work" } else { "other" });
        let later = world.snapshot_of("work");
        let reset = world.work_reset(Some(target), None);
        world.carry_out(reset);

        // As after a boot, which no longer needs the target.
        let vm = world.find("work").id;
        world
            .state
            .vms
            .change(&vm, |vm| vm.source = VmSource::Image);
        let snapshot = target.to_string();
        world.ok(DeleteSnapshot { snapshot });
        assert!(!world.state.snapshots.contains_key(&target));

        assert_eq!(
            world.point_among(&[earlier, later]),
            is_own.then_some(earlier)
        );
    }
}

#[test]
fn the_target_of_a_protected_vms_reset_gets_a_copy_whatever_the_setting() {
    let mut world = world(8);
    world.state.second_copies = SecondCopies::Off;
    let target = world.step("good");
    world.step("bad");
    world.undo_to(target);
    let vm = world.find("work");
    let object = Holding::Snapshot(target);
    assert!(!world.state.lacks_second_copy(object, |_| true));
    assert_eq!(world.state.uncopied_reset_target(vm.id), None);

    let before = world.state.clone();
    world.state.vms.change(&vm.id, |vm| vm.ha = Ha::Restore);
    assert!(
        world
            .state
            .snapshots_touched_since(&before)
            .contains(&target)
    );
    assert!(world.state.lacks_second_copy(object, |_| true));
    assert_eq!(world.state.uncopied_reset_target(vm.id), Some(object));

    let image = vm.spec.image;
    world.ok(ReportImage { image, node: 2 });
    world
        .state
        .snapshots
        .get_mut(&target)
        .map(Arc::make_mut)
        .unwrap()
        .nodes
        .insert(2);
    assert_eq!(world.state.uncopied_reset_target(vm.id), None);
    assert_eq!(world.state.restore_point(&vm).unwrap().id, target);
}

/// The earlier suspension has a copy, and would be the fallback without the reset.
#[test]
fn a_removal_and_a_restore_from_the_store_do_not_return_to_a_discarded_state() {
    for is_protected in [false, true] {
        let mut world = world(8);
        world.state.second_copies = SecondCopies::All;
        let target = world.step("good");
        world.step("bad");
        let bad = world.snapshot_of("work");
        world.sleep_and_wake();
        let suspension = world.find("work").source.snapshot().unwrap();
        let vm = world.find("work");
        let image = vm.spec.image;
        world.ok(ReportImage { image, node: 2 });
        for snapshot in [bad, suspension] {
            world.ok(HoldSnapshot { snapshot, node: 2 });
        }
        world.undo_to(target);
        world.sleep_and_wake();
        if is_protected {
            world.state.vms.change(&vm.id, |vm| vm.ha = Ha::Restore);
        }

        let mut rebuilt = world.state.clone();
        for id in [bad, suspension] {
            if let Some(snapshot) = rebuilt.snapshots.get_mut(&id) {
                Arc::make_mut(snapshot).is_in_bucket = true;
            }
        }
        Arc::make_mut(rebuilt.images.get_mut(&image).unwrap()).is_in_bucket = true;
        rebuilt.replace_nodes(world.now, "new", "new:7443").unwrap();
        assert!(!rebuilt.vms.contains_key(&vm.id));

        world.by = Actor::cluster();
        world.ok(DeleteNode {
            node: "n1".into(),
            force: true,
        });
        assert!(!world.state.vms.contains_key(&vm.id));
    }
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
    fn a_failover_takes_the_past_and_nothing_that_resets_have_discarded(actions in actions()) {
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

        for id in own {
            prop_assert_eq!(world.point_among(&[id]), past.contains(&id).then_some(id));
        }
    }
}

#[test]
fn snapshots_for_a_failover_are_no_steps() {
    let mut world = World::upgraded();
    let id = world.running("work");
    let good = world.snapshot_of("work");
    world.ok(ProtectVm {
        vm: "work".into(),
        snapshots: None,
        ha: Some(true),
        candidates: online(1..=2),
    });

    let operation = OperationId(world.id());
    world.ok(TakeScheduled {
        operation,
        vm: id,
        node: world.find("work").node,
        candidates: online(1..=2),
        expires_at: world.now + 60_000,
    });
    world.ready(operation);

    let vm = world.find("work");
    let line = history::Line::of_vm(&world.state, &Actor::cluster(), &vm);
    assert_eq!(
        line.snapshots().next().map(|(back, one)| (back, one.id)),
        Some((0, good))
    );
    let taken = operation.snapshot();
    assert_eq!(world.point_among(&[good, taken]), Some(taken));
}

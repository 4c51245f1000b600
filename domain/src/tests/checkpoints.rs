//! Tests for checkpoints: their numbers, gaps and limits, and undos.

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::history::{Entry, Line};

/// The VM `work`, a fork of `@dev` that keeps `count` checkpoints.
pub(super) fn world(count: u32) -> World {
    let mut world = World::upgraded();
    world.running("seed");
    world.publish_snapshot("seed", "dev");
    world.ok(SetCheckpoints {
        object: ObjectName::Snapshot("dev".into()),
        limits: CheckpointLimits {
            count,
            bytes: u64::MAX,
            is_off: false,
        },
    });
    let fork = world.snapshot_fork("dev", "work");
    world.carry_out(fork);
    world
}

impl World {
    fn begin_step(&mut self, command: &str) -> RecordSteps {
        self.now += 1;
        let vm = self.find("work");
        let record = RecordSteps {
            operation: OperationId(self.id()),
            vm: vm.id,
            boot: vm.boot,
            steps: vec![Step::new(command, Some(0), self.now)],
            ends: Vec::new(),
            obstacle: None,
            expires_at: self.now + 60_000,
        };
        self.ok(record.clone());
        record
    }

    pub(super) fn step(&mut self, command: &str) -> SnapshotId {
        let operation = self.begin_step(command).operation;
        self.ready(operation);
        operation.snapshot()
    }

    fn failed_step(&mut self, command: &str) {
        let record = self.begin_step(command);
        self.ok(RecordSteps {
            obstacle: Some("no leader".into()),
            ..record
        });
    }

    pub(super) fn work_reset(&mut self, to: Option<SnapshotId>, undo: Option<Undo>) -> ResetVm {
        ResetVm {
            operation: OperationId(self.id()),
            vm: "work".into(),
            to: to.map(|id| (id.to_string(), None)),
            paused: false,
            expires_at: 0,
            candidates: Vec::new(),
            boots_disk: false,
            undo,
        }
    }

    /// Saves the state of `work`, and returns the reset that completes the undo.
    pub(super) fn begin_undo(&mut self, target: SnapshotId) -> ResetVm {
        let trail = self.find("work").trail.clone().unwrap_or_default();
        let operation = OperationId(self.id());
        self.ok(SaveBeforeUndo {
            operation,
            vm: "work".into(),
            expires_at: 0,
            target: Some(target),
        });
        self.ready(operation);

        let undo = Undo {
            saved: Some(operation.snapshot()),
            is_redo: trail.undone == Some(target),
            steps_begun: trail.steps_begun,
        };
        self.work_reset(Some(target), Some(undo))
    }

    pub(super) fn undo_to(&mut self, target: SnapshotId) {
        let reset = self.begin_undo(target);
        self.carry_out(reset);
    }

    pub(super) fn sleep_and_wake(&mut self) {
        let operation = OperationId(self.id());
        self.ok(SuspendVm {
            operation,
            vm: "work".into(),
            mode: CaptureMode::Auto,
            expires_at: 0,
            boots_on_resume: false,
            is_rescue: false,
        });
        self.ready(operation);
        self.children(operation, &[(0, "")]);
        let resume = self.work_reset(None, None);
        self.carry_out(resume);
    }

    pub(super) fn back(&self, steps: usize) -> Result<SnapshotId, Rejection> {
        names::snapshot(&self.state, &self.by, &format!("work~{steps}")).map(|found| found.id)
    }

    fn checkpoints(&self) -> usize {
        self.state
            .snapshots
            .values()
            .filter(|one| one.checkpoint.is_some())
            .count()
    }
}

#[test]
fn a_failed_checkpoint_is_a_gap_that_keeps_its_number() {
    let mut world = world(8);
    let first = world.step("first");
    world.failed_step("second");
    world.step("third");

    assert_eq!(world.back(2), Ok(first));
    let refusal = world.back(1).unwrap_err().to_string();
    assert!(
        refusal.contains("(no leader)") && refusal.contains("work~2"),
        "{refusal}"
    );
    assert!(world.back(4).unwrap_err().to_string().contains("work~3"));
}

#[test]
fn a_late_proposal_does_not_capture_a_step_that_was_given_up() {
    let mut world = world(8);
    let record = world.begin_step("first");
    world.ok(RecordSteps {
        obstacle: Some("timeout".into()),
        ..record.clone()
    });

    let before = world.state.clone();
    world.ok(record);
    assert_eq!(world.state, before);
    assert_eq!(world.checkpoints(), 0);
}

#[test]
fn old_checkpoints_are_thinned_out_in_proportion_to_their_age() {
    let mut world = world(32);
    for _ in 0..400 {
        world.step("true");
        assert!(world.checkpoints() <= 32);
    }

    let kept: Vec<_> = (0..=400)
        .filter(|steps| world.back(*steps).is_ok())
        .collect();
    assert!(
        kept.starts_with(&[0, 1, 2, 3, 4]) && kept.ends_with(&[400]),
        "{kept:?}"
    );
    assert!(
        kept.windows(2)
            .all(|pair| pair[1] - pair[0] <= 1 + pair[0] / 2),
        "{kept:?}"
    );
    assert!(world.state.operations.len() < 5);
}

#[test]
fn the_last_step_can_be_undone_after_redos_at_the_limit() {
    for (limit, undos) in [(2, 1), (5, 1), (5, 2), (8, 2)] {
        let mut world = world(limit);
        let steps = Vec::from_iter((0..=limit).map(|_| world.step("true")));
        for _ in 0..undos {
            world.undo_to(world.back(1).unwrap());
        }
        for _ in 0..undos {
            let undone = world.find("work").trail.as_ref().unwrap().undone;
            // The state that the first of two undos has left may have been thinned out.
            if let Some(undone) = undone.filter(|id| world.state.snapshots.contains_key(id)) {
                world.undo_to(undone);
            }
        }

        let (newest, before) = (world.back(0).unwrap(), world.back(1).unwrap());
        assert!(steps.windows(2).any(|pair| pair == [before, newest]));
        world.step("rm work");
        assert_eq!(world.back(1).unwrap(), newest);
    }
}

#[test]
fn the_state_that_a_redo_has_left_stays() {
    let mut world = world(2);
    world.step("first");
    world.step("second");
    world.undo_to(world.back(1).unwrap());

    world.now += 1;
    let undone = world.find("work").trail.as_ref().unwrap().undone.unwrap();
    let redo = world.begin_undo(undone);
    let left = redo.undo.unwrap().saved.unwrap();
    world.carry_out(redo);
    world.step("third");
    assert!(world.state.snapshots.contains_key(&left));
}

#[test]
fn checkpoints_stay_within_their_bytes_and_the_quota() {
    let mut world = world(100);
    let limits = CheckpointLimits {
        count: 100,
        bytes: 2000 * MIB,
        is_off: false,
    };
    world.ok(SetCheckpoints {
        object: ObjectName::Vm("work".into()),
        limits,
    });
    for _ in 0..20 {
        world.step("true");
    }
    // Each has 256 MiB of its own, and the newest is free.
    assert!((7..=8).contains(&world.checkpoints()));

    let quota = Quota {
        snapshots: Some(10),
        ..Quota::default()
    };
    world.state.quotas.insert("ann".into(), quota);
    for name in ["a", "b", "c"] {
        let vm = world.find("work").id;
        world.step(name);
        assert!(
            world.state.used_by("ann").snapshots <= 10
                && world.state.checkpoint_bytes(vm) <= limits.bytes
        );
        world.ok(TagSnapshot {
            snapshot: "work~0".into(),
            name: name.into(),
        });
    }
}

#[test]
fn only_tagged_and_forked_checkpoints_outlive_their_vm() {
    let mut world = world(8);
    let [tagged, _, forked, _] = ["a", "b", "c", "d"].map(|command| world.step(command));
    world.ok(TagSnapshot {
        snapshot: "work~3".into(),
        name: "kept".into(),
    });
    let fork = world.snapshot_fork("work~1", "child");
    world.carry_out(fork);

    world.delete("work");
    assert_eq!(world.checkpoints(), 2);
    assert_eq!(
        names::snapshot(&world.state, &world.by, "child~2")
            .unwrap()
            .id,
        tagged
    );

    world.delete("child");
    assert!(!world.state.snapshots.contains_key(&forked));
}

#[test]
fn another_owner_sees_only_gaps_for_the_steps_of_a_shared_vm() {
    let mut world = world(8);
    world.step("secret");
    world.failed_step("secret");

    let vm = world.find("work");
    let line = Line::of_vm(&world.state, &Actor::user("bob"), &vm);
    assert!(
        matches!(line.entries[..], [(0, Entry::Hidden), (1, Entry::Snapshot(only))] if only.is_named())
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn numbers_follow_the_steps_through_undos_sleeps_and_thinning(actions in vec((0..10_u8, 0..6_usize), 1..60)) {
        check_numbers(&actions);
    }
}

/// Compares `work~N` with a list of all steps after each action.
fn check_numbers(actions: &[(u8, usize)]) {
    let mut world = world(6);
    let mut model = vec![world.back(0).ok()];
    let mut undone = Vec::new();

    for &(action, steps) in actions {
        let left = world.find("work").trail.as_ref().unwrap().undone;
        match (action, world.back(steps), left) {
            (0 | 1, Ok(target), _) => {
                world.undo_to(target);
                undone.push(model.clone());
                model.drain(..steps);
            }
            (2, _, Some(left)) if world.state.snapshots.contains_key(&left) => {
                world.undo_to(left);
                model = undone.pop().unwrap();
            }
            (3, ..) => world.sleep_and_wake(),
            (4, ..) => {
                world.failed_step("false");
                model.insert(0, None);
            }
            _ => model.insert(0, Some(world.step("true"))),
        }

        for (steps, expected) in model.iter().enumerate() {
            assert_eq!(
                world.back(steps).ok(),
                expected.filter(|id| world.state.snapshots.contains_key(id))
            );
        }
        // The others are the template, and the VM's source.
        assert!(world.state.snapshots.len() <= 6 + 2);
    }

    assert_eq!(
        codec::decode_state(&codec::encode_state(&world.state)).unwrap(),
        world.state
    );
    world.delete("work");
    assert_eq!(world.state.snapshots.len(), 1);
}

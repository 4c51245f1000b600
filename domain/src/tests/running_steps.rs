//! Tests for steps that are running, and for what counts as a step without checkpoints.

use super::{checkpoints::world, *};

impl World {
    fn announcement(&mut self, command: &str) -> BeginStep {
        BeginStep {
            vm: self.find("work").id,
            step: RunningStep::new(StepId(self.id()), command, self.now, 1),
        }
    }

    fn announce(&mut self, command: &str) -> StepId {
        let begin = self.announcement(command);
        self.ok(begin.clone());
        begin.step.id
    }

    fn report_end(&mut self, end: StepEnd) -> OperationId {
        let vm = self.find("work");
        let operation = OperationId(self.id());
        self.ok(RecordSteps {
            operation,
            vm: vm.id,
            boot: vm.boot,
            steps: Vec::new(),
            ends: vec![end],
            obstacle: None,
            expires_at: self.now + 60_000,
        });
        operation
    }

    fn overlapping(&self, snapshot: SnapshotId) -> Vec<&str> {
        let steps = self.state.snapshots[&snapshot].overlapping();
        steps.map(|step| step.command.as_str()).collect()
    }

    fn undone(&self) -> Option<SnapshotId> {
        self.find("work").trail.as_ref()?.undone
    }
}

fn exited(id: StepId) -> StepEnd {
    StepEnd::Announced {
        id,
        exit_code: Some(0),
        ended_at: 1,
    }
}

#[test]
fn a_step_is_the_newest_from_its_beginning_and_gets_one_line() {
    let mut world = world(8);
    let before = world.step("before");
    let id = world.announce("slow");
    assert!(
        world
            .back(0)
            .unwrap_err()
            .to_string()
            .contains("still running")
    );
    assert_eq!(world.back(1), Ok(before));

    let checkpoint = world.report_end(exited(id));
    world.ready(checkpoint);
    world.report_end(exited(id));
    let refused = world.announce("refused");
    world.report_end(StepEnd::Withdrawn { id: refused });
    assert_eq!(
        [world.back(0), world.back(1)],
        [Ok(checkpoint.snapshot()), Ok(before)]
    );
}

#[test]
fn a_checkpoint_knows_the_steps_that_ran_or_began_during_its_capture() {
    let mut world = world(8);
    let [slow, short] = ["slow", "short"].map(|command| world.announce(command));
    let checkpoint = world.report_end(exited(short));
    world.announce("late");
    world.ready(checkpoint);
    assert_eq!(world.overlapping(checkpoint.snapshot()), ["slow", "late"]);
    assert_eq!(world.back(0), Ok(checkpoint.snapshot()));

    // Both continue in the restored guest.
    let last = world.report_end(exited(slow));
    world.ready(last);
    world.undo_to(checkpoint.snapshot());
    assert_eq!(world.find("work").running_steps().len(), 2);
}

#[test]
fn running_steps_are_bounded_in_a_vm_and_in_its_checkpoints() {
    let mut world = world(8);
    let vm = world.find("work").id;
    world.announce("a command that is rather long");
    world.state.vms.change(&vm, |vm| {
        let running = &mut Arc::make_mut(vm.trail.as_mut().unwrap()).running;
        running.resize(MAX_RUNNING_STEPS, running[0].clone());
    });

    let begin = world.announcement("one more");
    assert!(world.refused(begin).to_string().contains("already runs"));
    let checkpoint = world.step("true");
    let commands = world.overlapping(checkpoint);
    assert_eq!(commands.len(), MAX_RUNNING_STEPS);
    assert_eq!(
        commands[7..9],
        ["a command that is rather long", "a command that is ra…"]
    );
}

#[test]
fn an_undo_loses_no_step_that_begins_during_it() {
    let mut world = world(8);
    let target = world.step("first");
    world.step("second");

    let reset = world.begin_undo(target);
    world.announce("third");
    assert!(
        world
            .refused(reset)
            .to_string()
            .contains("nothing was undone")
    );
    assert_eq!(world.undone(), None);

    let reset = world.begin_undo(target);
    world.ok(reset);
    let begin = world.announcement("fourth");
    assert!(world.refused(begin).to_string().contains("is being reset"));
}

#[test]
fn an_undo_keeps_the_disk_and_one_that_discards_leaves_no_redo() {
    let mut world = world(8);
    let target = world.step("first");
    let vm = world.find("work").id;
    world.state.vms.change(&vm, |vm| vm.spec.disk_bytes *= 2);
    let disk_bytes = world.find("work").spec.disk_bytes;
    world.step("second");

    world.undo_to(target);
    assert_eq!(world.find("work").spec.disk_bytes, disk_bytes);
    assert!(world.undone().is_some());

    let undo = Undo {
        saved: None,
        is_redo: false,
        steps_begun: 0,
    };
    let reset = world.work_reset(Some(target), Some(undo));
    world.carry_out(reset);
    assert_eq!(world.undone(), None);
}

#[test]
fn without_checkpoints_a_suspension_is_not_a_step() {
    let mut world = world(0);
    let origin = world.back(0);
    world.sleep_and_wake();
    assert_eq!(world.back(0), origin);

    world.publish_snapshot("work", "good");
    world.sleep_and_wake();
    world.sleep_and_wake();
    let good = names::snapshot(&world.state, &world.by, "good").map(|found| found.id);
    assert_eq!([world.back(0), world.back(1)], [good, origin]);
}

#[test]
fn an_at_sign_selects_the_snapshot_that_has_the_name_of_a_vm() {
    let mut world = world(8);
    world.publish_snapshot("work", "work");
    let latest = world.step("true");

    let find = |text| names::snapshot(&world.state, &world.by, text).unwrap().id;
    assert_eq!(find("@work~0"), find("@work"));
    assert_eq!(find("work~0"), latest);
}

#[test]
fn a_step_overlaps_with_all_but_its_own_marks() {
    let mut world = world(8);
    let [script, other] = ["script", "other"].map(|command| world.announce(command));
    let mark = world.report_end(StepEnd::Unannounced {
        id: StepId(1),
        step: Step::new("(mark)", None, 1),
        marked_by: vec![script],
    });
    world.ready(mark);
    assert_eq!(world.overlapping(mark.snapshot()), ["other"]);

    let later = world.report_end(exited(other));
    assert_eq!(world.overlapping(later.snapshot()), ["script"]);
}

#[test]
fn a_redo_that_takes_steps_back_can_be_taken_back_itself() {
    let mut world = world(2);
    let target = world.step("first");
    let second = world.step("second");
    world.undo_to(target);

    let mut left = second;
    for _ in 0..3 {
        let id = world.announce("new work");
        let checkpoint = world.report_end(exited(id));
        world.ready(checkpoint);
        world.undo_to(world.undone().unwrap());
        assert_eq!(world.back(0), Ok(left));
        left = checkpoint.snapshot();
    }
    world.undo_to(world.undone().unwrap());
    assert_eq!((world.back(0), world.undone()), (Ok(left), None));
}

#[test]
fn a_second_redo_does_not_drop_the_steps_between_two_undos() {
    let mut world = world(8);
    let target = world.step("first");
    world.step("second");
    world.undo_to(target);

    let id = world.announce("new work");
    let checkpoint = world.report_end(exited(id));
    world.ready(checkpoint);
    world.undo_to(target);
    world.undo_to(world.undone().unwrap());
    assert_eq!(world.back(0), Ok(checkpoint.snapshot()));
    assert_eq!(world.undone(), None);
}

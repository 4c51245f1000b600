//! Tests of sleep, public ports and the time-outs of sandboxes.

use super::*;

fn set(vm: &str, change: ServingChange) -> SetServing {
    SetServing {
        vm: vm.into(),
        change,
    }
}

impl World {
    pub(super) fn resumed(&mut self, vm: &str) {
        let command = self.reset_command(vm, None);
        let operation = self.begun(command);
        self.children(operation, &[(0, "")]);
    }
}

#[test]
fn a_vm_that_sleeps_often_keeps_one_suspension_and_its_named_snapshots() {
    let (mut world, _, named) = World::with_snapshot();
    world.state.version = version::SECOND;
    for _ in 0..3 {
        let moment = world.suspended("a");
        let kept: Vec<_> = world.state.snapshots.values().map(|one| one.id).collect();
        assert_eq!(kept, [named, moment]);
        world.resumed("a");
    }
}

#[test]
fn the_timeout_of_a_sandbox_counts_only_while_it_runs() {
    let mut world = World::new();
    let mut command = world.vm("a");
    Arc::make_mut(&mut command.serving).sandbox = Some(Sandbox {
        timeout: 60_000,
        ..Sandbox::default()
    });
    world.ok(command);
    assert_eq!(world.find("a").life, Life::Until(world.now + 60_000));
    world.report(world.find("a").id, Phase::Running);

    world.suspended("a");
    let paused_at = world.now;
    assert_eq!(world.find("a").life, Life::Unbounded);
    world.now += 100_000;
    world.ok(set("a", ServingChange::Retention(Some(500_000))));
    assert_eq!(world.find("a").life, Life::Until(paused_at + 500_000));

    world.resumed("a");
    assert_eq!(world.find("a").life, Life::Until(world.now + 60_000));
    world.now += 60_000;
    world.ok(Expire);
    assert!(world.state.vms.is_empty());
}

#[test]
fn forks_do_not_inherit_public_ports() {
    let mut world = World::new();
    let parent = world.running("a");
    world.ok(set("a", ServingChange::Expose(80)));
    let child = world.fork("a", 1, None).child(0);
    assert!(world.state.is_exposed(parent, 80) && !world.state.is_exposed(child, 80));
    world.ok(set("a", ServingChange::Hide(80)));
    assert_eq!(*world.state.vms[&parent].serving, Serving::default());
    world.wrong_state(set("a", ServingChange::Timeout(1_000)));
    world.invalid(set("a", ServingChange::SleepAfter(Some(1))));
}

#[test]
fn use_moves_the_end_of_a_renewed_lifetime_until_a_user_sets_another() {
    let mut world = World::upgraded();
    let vm = world.running("a");
    let end = Life::Until(world.now + 60_000);
    world.state.vms.change(&vm, |vm| {
        vm.life = end;
        Arc::make_mut(&mut vm.serving).renewed_ttl = Some(60_000);
    });

    world.now += 50_000;
    world.ok(set("a", ServingChange::Used));
    assert_eq!(world.find("a").life, Life::Until(world.now + 60_000));
    world.now += 50_000;
    world.fork("a", 1, None);
    assert_eq!(world.find("a").life, Life::Until(world.now + 60_000));

    let life = Life::Until(world.now + 5_000);
    let object = ObjectName::Vm("a".into());
    world.ok(SetLife { object, life });
    world.ok(set("a", ServingChange::Used));
    assert_eq!(world.find("a").life, life);
}

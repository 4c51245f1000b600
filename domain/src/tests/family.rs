//! Tests for families: VMs whose guests may fork themselves, up to a limit.

use super::*;

impl World {
    /// Creates a running VM whose family may have `most` VMs made by guests.
    fn founder(&mut self, name: &str, most: u32) -> VmId {
        let mut command = self.vm(name);
        command.spec.self_fork = most;
        self.ok(command);
        let id = self.find(name).id;
        self.report(id, Phase::Running);
        id
    }

    /// A guest's request to fork its own VM.
    fn guests_fork(&mut self, vm: &str, count: u32) -> Fork {
        let mut command = self.fork_command(ForkSource::Vm(vm.into()), count, None);
        command.by_guest = true;
        command
    }

    /// Forks a VM at its guest's request. The children run.
    fn forked_itself(&mut self, vm: &str, count: u32) {
        let command = self.guests_fork(vm, count);
        let operation = self.begun(command);
        self.ready(operation);
        let results: Vec<_> = (0..count).map(|index| (index, "")).collect();
        self.children(operation, &results);
    }

    /// The reason why a family has no room for more forks.
    fn no_room(&mut self, vm: &str, count: u32) -> String {
        let command = self.guests_fork(vm, count);
        match self.refused(command) {
            Rejection::NoCapacity { reasons, .. } => texts(&reasons).join(";"),
            other => panic!("{other}"),
        }
    }
}

#[test]
fn a_family_is_its_founders_whole_line() {
    let mut world = World::new();
    let founder = world.founder("a", 39);
    world.forked_itself("a", 3);
    for child in ["a-1", "a-2", "a-3"] {
        world.forked_itself(child, 3);
        for grandchild in 1..=3 {
            world.forked_itself(&format!("{child}-{grandchild}"), 3);
        }
    }
    let of_guests = world.state.vms.values().filter(|vm| vm.by_guest);
    assert_eq!(of_guests.count(), 3 + 9 + 27);
    let last = world.find("a-3-3-3");
    assert_eq!((last.family, last.spec.self_fork), (Some(founder), 39));
    assert_eq!(last.place, Some(Place { index: 2, count: 3 }));

    // The limit applies to the whole family, whichever member asks.
    for vm in ["a", "a-1", "a-2-2", "a-3-3-3"] {
        let why = world.no_room(vm, 1);
        assert!(why.contains("39 VMs, 39 of theirs"), "{why}");
    }
}

#[test]
fn what_ended_or_is_gone_gives_its_place_back() {
    let mut world = World::new();
    world.founder("a", 3);
    world.no_room("a", 4);
    world.forked_itself("a", 3);
    world.no_room("a-1", 1);

    world.delete("a-1");
    world.no_room("a", 2);
    world.forked_itself("a", 1);
    world.no_room("a", 1);
    let ended = world.find("a-2").id;
    for phase in [Phase::Failed, Phase::Stopped] {
        world.report(ended, phase);
        let command = world.guests_fork("a", 1);
        let operation = world.begun(command);
        // A fork that is still in progress counts.
        world.no_room("a", 1);
        world.ok(FailOperation {
            operation,
            reason: "x".into(),
            cancelled: false,
            cause: None,
        });
    }
    // The family continues without its first VM.
    world.delete("a");
    world.forked_itself("a-3", 1);
    let why = world.no_room("a-3", 1);
    assert!(why.contains("\"a-3\""), "{why}");
}

#[test]
fn what_users_fork_takes_no_place_and_is_of_the_family() {
    let mut world = World::new();
    let founder = world.founder("a", 1);
    let operation = world.fork("a", 5, None);
    world.ready(operation);
    world.children(operation, &[(0, ""), (1, ""), (2, ""), (3, ""), (4, "")]);
    let child = world.find("a-5");
    assert_eq!((child.family, child.by_guest), (Some(founder), false));
    world.forked_itself("a-5", 1);
    world.no_room("a-4", 1);
}

#[test]
fn forks_of_a_members_snapshot_are_of_its_family() {
    let mut world = World::new();
    let founder = world.founder("a", 1);
    let operation = world.capture("a", Some("gold"));
    world.ready(operation);
    world.forked_itself("a", 1);
    world.delete("a");
    let source = ForkSource::Snapshot {
        snapshot: "gold".into(),
        vm: None,
    };
    let command = world.fork_command(source.clone(), 1, Some("b"));
    let forked = world.begun(command);
    world.children(forked, &[(0, "")]);
    assert_eq!(world.find("b").family, Some(founder));
    world.no_room("b", 1);

    // A guest may fork its running VM, but not a snapshot of it.
    let mut command = world.fork_command(source, 1, None);
    command.by_guest = true;
    assert_eq!(world.invalid(command), "source");
}

#[test]
fn a_guest_without_the_right_is_refused() {
    let mut world = World::new();
    world.running("a");
    assert_eq!(world.find("a").family, None);
    let command = world.guests_fork("a", 1);
    assert!(world.wrong_state(command).contains("--allow-self-fork"));
    // The permission to fork does not replace the requirements for every fork.
    let founder = world.founder("b", 9);
    world.report(founder, Phase::Paused);
    world.forked_itself("b", 1);
    world.report(founder, Phase::Failed);
    let command = world.guests_fork("b", 1);
    assert!(world.wrong_state(command).contains("not running"));
}

#[test]
fn a_reset_vm_has_its_new_specs_family() {
    let mut world = World::new();
    let founder = world.founder("a", 2);
    let operation = world.capture("a", Some("gold"));
    world.ready(operation);
    let mut command = world.vm("b");
    command.node = Some("n1".into());
    world.ok(command);
    let id = world.find("b").id;
    world.report(id, Phase::Running);
    let reset = ResetVm {
        operation: OperationId(world.id()),
        vm: "b".into(),
        to: Some(("gold".into(), None)),
        paused: false,
        expires_at: world.now + 60_000,
        boots_disk: false,
        candidates: Vec::new(),
        undo: None,
    };
    let operation = world.begun(reset);
    world.children(operation, &[(0, "")]);
    let vm = world.find("b");
    assert_eq!((vm.spec.self_fork, vm.family), (2, Some(founder)));
}

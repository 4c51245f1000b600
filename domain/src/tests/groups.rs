//! Tests for groups: membership and forks.

use super::*;

impl World {
    /// The command that creates a VM in a group.
    fn of_group(&mut self, name: &str, group: &str) -> CreateVm {
        let mut command = self.vm(name);
        command.group = Some(group.to_owned());
        // Small enough for sixteen VMs on a node.
        command.spec.memory_bytes = 64 * MIB;
        command
    }

    /// Creates a running member.
    fn member(&mut self, name: &str, group: &str) -> VmId {
        let command = self.of_group(name, group);
        self.ok(command);
        let id = self.find(name).id;
        self.report(id, Phase::Running);
        id
    }

    pub(super) fn group_fork(&mut self, group: &str, count: u32, name: Option<&str>) -> ForkGroup {
        ForkGroup {
            operation: OperationId(self.id()),
            group: group.into(),
            count,
            name: name.map(Into::into),
            mode: CaptureMode::Auto,
            life: Life::Unbounded,
            candidates: online(self.state.nodes.keys().copied()),
            expires_at: self.now + 60_000,
        }
    }

    /// Starts a group fork and returns its operations.
    pub(super) fn fork_group(
        &mut self,
        group: &str,
        count: u32,
        name: Option<&str>,
    ) -> Vec<OperationId> {
        let command = self.group_fork(group, count, name);
        let first = self.begun(command);
        // Skips the ids that the group fork's operations use. Real ids are never that close.
        for _ in 0..MAX_MEMBERS {
            self.id();
        }
        self.state.parts_of_group(Some(first))
    }

    /// Reports the captures of all members.
    fn all_ready(&mut self, parts: &[OperationId]) {
        self.ok(GroupCaptured {
            captured: parts.iter().map(|id| (*id, content(*id))).collect(),
        });
    }

    fn group_of(&self, name: &str) -> InGroup {
        self.find(name).group.clone().unwrap()
    }

    fn states(&self, parts: &[OperationId]) -> Vec<OperationState> {
        let state = |id| self.state.operations[id].state.clone();
        parts.iter().map(state).collect()
    }
}

#[test]
fn members_live_together_and_have_numbers_of_their_own() {
    let mut world = World::new();
    let mut on_second = world.of_group("db", "app");
    on_second.node = Some("n2".into());
    world.ok(on_second);
    // Without the group, the planner would choose node 1.
    let web = world.member("web", "app");
    let db = world.find("db");
    assert_eq!(world.state.vms[&web].node, db.node);
    assert_eq!(db.node, 2);
    let group = |number| InGroup {
        id: db.id,
        name: "app".into(),
        number,
    };
    assert_eq!(
        (world.group_of("db"), world.group_of("web")),
        (group(1), group(2))
    );

    let mut elsewhere = world.of_group("x", "app");
    elsewhere.node = Some("n1".into());
    match world.refused(elsewhere) {
        Rejection::InvalidField { field, problem } => {
            assert_eq!(field, "node");
            assert!(problem.to_string().contains("n2"), "{problem}");
        }
        other => panic!("{other}"),
    }

    // A free member number is used again. The group continues without its first member.
    world.delete("db");
    world.member("queue", "app");
    assert_eq!(world.group_of("queue"), group(1));
    for name in ["web", "queue"] {
        world.delete(name);
    }
    world.member("new", "app");
    assert_ne!(world.group_of("new").id, db.id, "it is a new group");
}

#[test]
fn a_group_has_so_many_members() {
    let mut world = World::new();
    for number in 1..=MAX_MEMBERS {
        world.member(&format!("m{number}"), "app");
    }
    let more = world.of_group("more", "app");
    match world.refused(more) {
        Rejection::WrongState { kind, problem, .. } => {
            assert_eq!(kind, ObjectKind::Group);
            assert!(problem.to_string().contains("16"), "{problem}");
        }
        other => panic!("{other}"),
    }
    let parts = world.fork_group("app", 2, None);
    assert_eq!(parts.len(), MAX_MEMBERS as usize);
}

#[test]
fn a_fork_makes_whole_copies() {
    let mut world = World::new();
    world.member("db", "app");
    world.member("web", "app");
    // A number is skipped if any of the new names is taken.
    world.running("web-1");
    let parts = world.fork_group("app", 2, None);
    assert_eq!(parts.len(), 2);
    let (db, web) = (world.find("db-2"), world.find("web-2"));
    assert_eq!(db.group.as_ref().unwrap().name, "app-2");
    assert_eq!(
        (
            world.group_of("db-2").number,
            world.group_of("web-2").number
        ),
        (1, 2)
    );
    assert_eq!(world.group_of("db-2").id, db.id);
    assert_eq!(world.group_of("web-2").id, db.id);
    assert_eq!(world.group_of("web-3").name, "app-3");
    assert_eq!((db.node, web.node), (1, 1));

    // The capture of a single member is not accepted.
    world.wrong_state(SnapshotReady {
        operation: parts[0],
        content: content(parts[0]),
    });
    let one = vec![(parts[0], content(parts[0]))];
    world.refused(GroupCaptured { captured: one });
    world.all_ready(&parts);
    world.ok(ReportGroup {
        results: vec![(parts[0], vec![(0, result("")), (1, result("no memory"))])],
    });
    assert!(
        world
            .states(&parts)
            .iter()
            .all(|state| *state == OperationState::Open)
    );
    world.ok(ReportGroup {
        results: vec![(parts[1], vec![(0, result("")), (1, result("no memory"))])],
    });
    let complete = |state: &OperationState| *state == OperationState::Complete;
    assert!(world.states(&parts).iter().all(complete));
    assert_eq!(world.find("db-2").phase, Phase::Running);
    assert_eq!(world.find("web-3").phase, Phase::Failed);

    // A copy can be forked too. With a requested name, the names of all new members start with it.
    let again = world.fork_group("app-2", 1, Some("try"));
    let name = |operation: &OperationId| world.state.vms[&operation.child(0)].name.clone();
    assert_eq!(
        again.iter().map(name).collect::<Vec<_>>(),
        ["try-db-2", "try-web-2"]
    );
    assert_eq!(world.group_of("try-db-2").name, "try");
    // The fork of a single member has no group.
    let alone = world.fork("web", 1, Some("alone"));
    assert_eq!(world.state.vms[&alone.child(0)].group, None);
}

#[test]
fn a_fork_fails_as_a_whole() {
    let mut world = World::new();
    world.member("db", "app");
    let web = world.member("web", "app");
    let parts = world.fork_group("app", 2, None);
    world.ok(FailOperation {
        operation: parts[1],
        reason: "member web could not be captured".into(),
        cancelled: false,
        cause: None,
    });
    let failed = |state: &OperationState| matches!(state, OperationState::Failed { .. });
    assert!(world.states(&parts).iter().all(failed));
    assert_eq!(world.state.vms.len(), 2, "nothing of the copy is left");
    assert!(world.state.snapshots.is_empty());

    let parts = world.fork_group("app", 1, None);
    world.ok(CancelOperation {
        operation: parts[1].to_string(),
    });
    let asked = |id: &OperationId| world.state.operations[id].cancel_requested;
    assert!(parts.iter().all(asked));
    world.ok(FailOperation {
        operation: parts[0],
        reason: "it was cancelled".into(),
        cancelled: true,
        cause: None,
    });

    world.report(web, Phase::Stopped);
    let stopped = world.group_fork("app", 1, None);
    world.wrong_state(stopped);
    assert_eq!(world.state.vms.len(), 2);
}

#[test]
fn what_has_no_room_is_refused_as_a_whole() {
    let mut world = World::new();
    world.member("db", "app");
    world.member("web", "app");
    let mut many = world.group_fork("app", 100, None);
    // Enough room for the forks of one member, but not of both.
    many.candidates = vec![Candidate {
        node: 1,
        room: Some(Room {
            memory_mib: 2_500,
            disk_mib: 1_000_000,
        }),
    }];
    match world.refused(many) {
        Rejection::NoCapacity { wanted, .. } => assert_eq!(wanted, 100),
        other => panic!("{other}"),
    }
    world.ok(SetQuota {
        owner: world.by.owner.clone(),
        quota: Quota {
            vms: Some(5),
            ..Quota::default()
        },
    });
    let two = world.group_fork("app", 2, None);
    assert!(matches!(world.refused(two), Rejection::OverQuota { .. }));
    world.fork_group("app", 1, None);
}

#[test]
fn names_that_are_taken_are_refused() {
    let mut world = World::new();
    world.member("db", "app");
    world.member("web", "app");
    world.member("x", "try");
    let taken = |rejection| match rejection {
        Rejection::NameTaken { kind, name } => (kind, name),
        other => panic!("{other}"),
    };
    let group = world.group_fork("app", 1, Some("try"));
    assert_eq!(
        taken(world.refused(group)),
        (ObjectKind::Group, "try".into())
    );
    world.running("new-web");
    let vm = world.group_fork("app", 1, Some("new"));
    assert_eq!(taken(world.refused(vm)), (ObjectKind::Vm, "new-web".into()));
    // Two members of different copies would get the same name.
    world.member("db-1", "app");
    world.member("web-1", "app");
    world.delete("db");
    world.delete("web");
    world.fork_group("app", 1, None);
    assert_eq!(world.group_of("db-1-1").name, "app-1");
}

#[test]
fn what_parts_a_member_from_the_others_is_refused() {
    let mut world = World::new();
    world.member("db", "app");
    world.member("web", "app");
    let operation = OperationId(world.id());
    let moved = world.refused(MoveVm {
        operation,
        vm: "db".into(),
        node: None,
        candidates: online([1, 2]),
        expires_at: 99,
    });
    assert!(moved.to_string().contains("group \"app\""), "{moved}");

    let captured = world.capture("web", Some("then"));
    world.ready(captured);
    let reset = |vm: &str, operation| ResetVm {
        operation,
        vm: vm.into(),
        to: Some(("then".into(), None)),
        paused: false,
        expires_at: 99,
        boots_disk: false,
        candidates: Vec::new(),
        undo: None,
    };
    let id = OperationId(world.id());
    let other = world.refused(reset("db", id));
    assert!(other.to_string().contains("member 1"), "{other}");
    let id = OperationId(world.id());
    world.ok(reset("web", id));
}

#[test]
fn a_group_is_its_owners() {
    let mut world = World::new();
    world.by = Actor::admin("ann");
    world.member("db", "app");
    world.by = Actor::user("bob");
    let not_there = |rejection: Rejection| {
        matches!(
            rejection,
            Rejection::NotFound {
                kind: ObjectKind::Group,
                ..
            }
        )
    };
    let fork = world.group_fork("app", 1, None);
    assert!(not_there(world.refused(fork)));
    let fork = world.group_fork("ann/app", 1, None);
    assert!(not_there(world.refused(fork)));
    assert!(not_there(world.refused(DeleteGroup {
        group: "app".into(),
        force: true,
    })));
    // For an administrator, a name without an owner also finds groups of other owners.
    world.by = Actor::admin("carol");
    let parts = world.fork_group("app", 1, None);
    let copy = &world.state.vms[&parts[0].child(0)];
    assert_eq!(copy.ownership.owner, "carol");
    world.ok(DeleteGroup {
        group: "ann/app".into(),
        force: true,
    });
    let left: Vec<&str> = world
        .state
        .vms
        .values()
        .map(|vm| vm.name.as_str())
        .collect();
    assert_eq!(left, ["db-1"]);
}

#[test]
fn a_quota_counts_all_members_as_asked_for() {
    let mut world = World::upgraded();
    world.member("db", "app");
    world.member("web", "app");
    world.ok(SetQuota {
        owner: world.by.owner.clone(),
        quota: Quota {
            vms: Some(3),
            ..Quota::default()
        },
    });
    let copy = world.group_fork("app", 1, None);
    let refusal = world.refused(copy).to_string();
    assert!(
        refusal.contains("2 of 3 VMs are used, and 2 more"),
        "{refusal}"
    );
}

//! Tests for nodes whose VMs are suspended while the host restarts.

use super::*;

impl World {
    fn rest(&mut self, node: &str) {
        self.ok(DrainNode {
            node: node.into(),
            voters: vec![1, 2, 3],
            silent: Vec::new(),
            force: false,
            rest: true,
            deadline: None,
        });
    }

    fn suspend(&mut self, vm: &str) {
        let operation = OperationId(self.id());
        self.ok(SuspendVm {
            operation,
            vm: vm.into(),
            mode: CaptureMode::Auto,
            expires_at: self.now + 60_000,
            boots_on_resume: false,
            is_rescue: false,
        });
        self.ready(operation);
        self.children(operation, &[(0, "")]);
    }

    fn is_drained(&self) -> bool {
        self.state.is_drained(&self.state.nodes[&1])
    }
}

fn world() -> World {
    let mut world = World::new();
    world.ok(CordonNode {
        node: "n2".into(),
        schedulable: false,
    });
    for vm in ["a", "b", "c"] {
        world.running(vm);
    }
    world
}

#[test]
fn what_is_suspended_for_that_is_known_until_it_goes_on() {
    let mut world = world();
    world.suspend("c");
    world.power("b", PowerAction::Pause).unwrap();
    let b = world.find("b").id;
    world.report(b, Phase::Paused);
    world.rest("n1");
    assert!(!world.state.nodes[&1].schedulable && !world.is_drained());
    world.suspend("a");
    assert!(!world.is_drained());
    world.suspend("b");
    assert!(world.is_drained());
    let from = |world: &World| ["a", "b", "c"].map(|vm| world.find(vm).rests_from);
    let (running, paused) = (Some(Power::Running), Some(Power::Paused));
    assert_eq!(from(&world), [running, paused, None]);

    world.ok(WakeNode {
        node: 1,
        departure: None,
    });
    assert!(world.state.nodes[&1].schedulable && world.state.nodes[&1].drain.is_none());
    assert_eq!(from(&world), [running, paused, None]);
    // A user acts before the node resumes its VMs.
    world.power("b", PowerAction::Stop).unwrap();
    let operation = OperationId(world.id());
    world.ok(ResetVm {
        operation,
        vm: "a".into(),
        to: None,
        paused: false,
        expires_at: world.now + 60_000,
        boots_disk: false,
        candidates: Vec::new(),
        undo: None,
    });
    world.children(operation, &[(0, "")]);
    assert_eq!(from(&world), [None, None, None]);
}

#[test]
fn it_is_as_it_was_before_and_a_drain_is_not_woken() {
    let mut world = world();
    let cordon = |schedulable| CordonNode {
        node: "n1".into(),
        schedulable,
    };
    let wake = WakeNode {
        node: 1,
        departure: None,
    };
    world.ok(cordon(false));
    world.rest("n1");
    world.rest("n1");
    world.ok(wake.clone());
    assert!(!world.state.nodes[&1].schedulable && world.state.nodes[&1].drain.is_none());
    world.ok(cordon(true));
    world.drain("n1");
    world.ok(wake.clone());
    assert!(world.state.nodes[&1].drain.is_some());
    world.rest("n1");
    world.ok(cordon(true));
    world.ok(wake);
    assert!(world.state.nodes[&1].schedulable);
}

/// Each sequence of an operator's requests, followed by a reboot of the host. `Some(schedulable)` if no drain remains.
#[test]
fn a_reboot_never_undoes_a_cordon_or_a_drain() {
    let cases = [
        ("leave", Some(true)),
        ("leave leave", Some(true)),
        ("rest leave", Some(true)),
        ("cordon leave", Some(false)),
        ("leave cordon", Some(false)),
        ("leave cordon leave", Some(false)),
        ("rest cordon", Some(false)),
        ("drain leave", None),
        ("leave drain", None),
        ("drain leave cordon", None),
    ];
    for (requests, expected) in cases {
        let mut world = world();
        world.state.version = version::THIRD;
        let needed = ["ephemeral-nodes", features::RETURNING_NODES];
        world.state.features.extend(needed.map(str::to_owned));

        for request in requests.split(' ') {
            world.now += 1;
            let node = "n1".to_owned();
            if request == "cordon" {
                world.ok(CordonNode {
                    node,
                    schedulable: false,
                });
                continue;
            }
            world.ok(DrainNode {
                node,
                voters: Vec::new(),
                silent: Vec::new(),
                force: true,
                rest: request == "rest",
                deadline: (request == "leave").then_some(world.now + 1_000),
            });
        }

        // The end of an earlier departure arrives late.
        let drain = world.state.nodes[&1].drain.clone().unwrap();
        world.ok(WakeNode {
            node: 1,
            departure: Some(drain.since - 1),
        });
        assert_eq!(
            world.state.nodes[&1].drain.as_ref(),
            Some(&drain),
            "{requests}"
        );

        let departure = (drain.how == DrainHow::Move).then_some(drain.since);
        world.ok(WakeNode { node: 1, departure });
        let node = &world.state.nodes[&1];
        assert_eq!(
            node.drain.is_none().then_some(node.schedulable),
            expected,
            "{requests}"
        );
    }
}

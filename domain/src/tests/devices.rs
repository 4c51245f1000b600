//! Tests for assigning devices to VMs.

use proptest::prelude::*;

use super::*;
use crate::codec::{decode_state, encode_state};

fn gpu() -> HostDevice {
    HostDevice {
        address: "0000:01:00.0".into(),
        ids: "10de:0001".into(),
        class: 0x03_0200,
        group: Some(1),
        is_ready: true,
        ..HostDevice::default()
    }
}

/// Both nodes have one released GPU.
fn world() -> World {
    let mut world = World::new();
    world.state.version = 2;
    for node in [1, 2] {
        world.ok(ReportDevices {
            node,
            all: vec![gpu()],
        });
        world.ok(ReleaseDevice {
            node: node.to_string(),
            address: "01:00.0".into(),
            name: "large".into(),
        });
    }
    world
}

fn create(world: &mut World, name: &str, word: &str, waits: bool) -> Outcome {
    let mut command = world.vm(name);
    (command.attach.devices, command.attach.waits_for_devices) = (Some(vec![word.into()]), waits);
    command.spec.machine = MachineModel::Q35;
    world.apply(command)
}

fn start_move(world: &mut World, vm: &str) -> Outcome {
    let (operation, expires_at) = (OperationId(world.id()), world.now + 60_000);
    world.apply(MoveVm {
        operation,
        vm: vm.into(),
        node: None,
        candidates: online([1, 2]),
        expires_at,
    })
}

/// The name of the VM that has the device of each node.
fn holders(world: &World) -> Vec<&str> {
    let all = world.state.all_released().map(|(_, released)| released);
    all.map(|one| one.vm.map_or("", |vm| &world.state.vms[&vm].name))
        .collect()
}

#[test]
fn the_oldest_waiting_vm_gets_the_next_device_on_any_node() {
    let mut world = world();
    create(&mut world, "a", "gpu", false).unwrap();
    create(&mut world, "b", "10DE:0001", false).unwrap();
    assert!(
        create(&mut world, "c", "large", false)
            .unwrap_err()
            .to_string()
            .contains("--device-wait")
    );
    assert!(
        create(&mut world, "c", "nvme", true)
            .unwrap_err()
            .to_string()
            .contains("device ls")
    );
    for name in ["c", "d"] {
        create(&mut world, name, "large", true).unwrap();
    }
    assert_eq!((holders(&world), world.find("c").node), (vec!["a", "b"], 1));
    world.report(world.find("b").id, Phase::Failed);
    assert_eq!((holders(&world), world.find("c").node), (vec!["a", "c"], 2));
    assert!(
        world
            .power("b", PowerAction::Start)
            .unwrap_err()
            .to_string()
            .contains("not free")
    );
    world.wrong_state(ReclaimDevice {
        node: "n1".into(),
        address: gpu().address,
    });
    world.delete("a");
    assert_eq!(holders(&world), ["d", "c"]);
}

#[test]
fn forks_and_moves_take_the_device_of_another_node() {
    let mut world = world();
    create(&mut world, "a", "gpu", false).unwrap();
    world.report(world.find("a").id, Phase::Running);
    let fork = world.fork("a", 1, Some("child"));
    world.ready(fork);
    world.children(fork, &[(0, "")]);
    assert_eq!(holders(&world), ["a", "child"]);
    assert!(matches!(
        start_move(&mut world, "a"),
        Err(Rejection::NoCapacity { .. })
    ));
    world.delete("child");
    start_move(&mut world, "a").unwrap();
    assert_eq!(holders(&world), ["a", "a"]);
}

#[test]
fn another_model_at_a_released_address_is_not_released() {
    let mut world = world();
    for node in [1, 2] {
        world.ok(ReportDevices {
            node,
            all: vec![HostDevice {
                ids: "1002:0002".into(),
                ..gpu()
            }],
        });
    }
    assert!(create(&mut world, "a", "gpu", false).is_err());
    world.ok(ReportDevices {
        node: 2,
        all: vec![gpu()],
    });
    create(&mut world, "a", "gpu", false).unwrap();
    assert_eq!(holders(&world), ["", "a"]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// `World` also checks the invariants after each command.
    #[test]
    fn only_vms_that_may_wait_lack_devices(steps in prop::collection::vec((0..9, "[abc]"), 40)) {
        let mut world = world();
        for (step, name) in steps {
            let id = world.state.vms.all_named(&name).next().map(|vm| (vm.id, vm.may_run()));
            match (step, id) {
                (_, None) => drop(create(&mut world, &name, "gpu", step % 2 == 0)),
                (0..3, Some((id, true))) => world.report(id, Phase::Running),
                (3, Some((id, _))) => world.report(id, Phase::Failed),
                (4, _) => world.delete(&name),
                (5, _) => drop(start_move(&mut world, &name)),
                (6, _) => {
                    let fork = world.fork_command(ForkSource::Vm(name), 1, None);
                    drop(world.apply(fork));
                }
                _ => drop(world.power(&name, PowerAction::Start)),
            }
            let state = &world.state;
            for vm in state.vms.values().filter(|vm| state.lacks_devices(vm)) {
                prop_assert!(vm.spec.attachments.devices.waits && state.free_on(vm.node).is_empty());
            }
        }
        prop_assert_eq!(decode_state(&encode_state(&world.state)).unwrap(), world.state);
    }
}

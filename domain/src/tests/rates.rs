//! Tests for the rate limits of VMs and owners.

use super::*;

fn operations(limit: u64) -> RateSettings {
    RateSettings {
        disk_operations: Some(limit),
        ..RateSettings::default()
    }
}

fn for_vm(rates: RateSettings) -> ResizeVm {
    ResizeVm {
        vm: "a".into(),
        rates,
        ..ResizeVm::default()
    }
}

fn for_owner(rates: RateSettings) -> SetQuota {
    SetQuota {
        owner: "ann".into(),
        quota: Quota {
            rates,
            ..Quota::default()
        },
    }
}

fn limit_of(world: &World, vm: &str) -> u64 {
    world.state.rates_of(&world.find(vm)).disk_operations
}

#[test]
fn an_owner_can_lower_the_default_but_not_lift_it() {
    let mut world = World::upgraded();
    world.running("a");

    for (command, expected) in [
        (Command::from(for_vm(operations(900))), 900),
        (for_owner(operations(500)).into(), 500),
        (for_vm(operations(100)).into(), 100),
        (for_vm(operations(0)).into(), 500),
        (for_owner(RateSettings::default()).into(), 500),
    ] {
        world.ok(command);
        assert_eq!(limit_of(&world, "a"), expected);
    }
    world.refused_with(for_vm(operations(501)), "the owner's limit is 500");

    world.ok(for_owner(operations(0)));
    world.ok(for_vm(operations(501)));
    assert_eq!(limit_of(&world, "a"), 501);
}

#[test]
fn forks_inherit_limits_and_a_change_during_a_reset_stays() {
    let mut world = World::upgraded();
    world.running("a");
    world.ok(for_vm(operations(100)));
    world.publish_snapshot("a", "s");

    let mut fork = world.snapshot_fork("s", "b");
    fork.rates.network_bytes = Some(MIB);
    world.carry_out(fork);
    assert_eq!(
        world.find("b").spec.rates,
        Rates {
            disk_operations: 100,
            disk_bytes: 0,
            network_bytes: MIB
        }
    );

    let reset = world.reset_command("a", Some("s"));
    let operation = world.begun(reset);
    world.ok(for_vm(operations(50)));
    world.children(operation, &[(0, "")]);
    assert_eq!(limit_of(&world, "a"), 50);
}

#[test]
fn limits_out_of_range_are_refused_everywhere() {
    let mut world = World::upgraded();
    world.running("a");
    world.publish_snapshot("a", "s");

    for rates in [operations(9), operations(u64::MAX)] {
        let mut create = world.vm("b");
        create.spec.rates = rates.into();
        let fork = Fork {
            rates,
            ..world.snapshot_fork("s", "b")
        };

        for command in [
            Command::from(create),
            fork.into(),
            for_vm(rates).into(),
            for_owner(rates).into(),
        ] {
            assert_eq!(world.invalid(command), "rates.diskOperations");
        }
    }
}

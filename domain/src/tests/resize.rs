//! Tests for growing the disks of VMs.

use super::*;
use crate::version::SECOND;

fn resize(disk_bytes: u64) -> ResizeVm {
    ResizeVm {
        vm: "a".into(),
        disk_bytes,
        ..Default::default()
    }
}

#[test]
fn a_disk_only_grows_and_only_within_the_quota() {
    let mut world = World::new();
    world.by = Actor::admin("ann");
    world.running("a");
    world.ok(SetQuota {
        owner: "ann".into(),
        quota: Quota {
            disk_bytes: Some(128 * MIB),
            ..Quota::default()
        },
    });
    for wrong in [0, 32 * MIB, 64 * MIB + 1, 1 << 60] {
        world.invalid(resize(wrong));
    }
    let refused = world.refused(resize(129 * MIB));
    assert!(matches!(refused, Rejection::OverQuota { .. }), "{refused}");
    for _ in 0..2 {
        world.ok(resize(128 * MIB));
        assert_eq!(world.state.used_by("ann").disk_bytes, 128 * MIB);
    }
}

#[test]
fn captured_paused_and_suspended_vms_are_not_resized() {
    let mut world = World::new();
    world.running("a");
    let operation = world.capture("a", Some("s"));
    assert!(world.wrong_state(resize(128 * MIB)).contains("captured"));
    world.ready(operation);
    world.power("a", PowerAction::Pause).unwrap();
    assert!(world.wrong_state(resize(128 * MIB)).contains("paused"));
    world.suspended("a");
    assert!(world.wrong_state(resize(128 * MIB)).contains("suspended"));
    world.power("a", PowerAction::Stop).unwrap();
    world.ok(resize(128 * MIB));
}

#[test]
fn a_reset_restores_a_smaller_disk_but_no_larger_one() {
    let (mut world, _, _) = World::with_snapshot();
    for node in [1, 2] {
        world.report_capacity(
            node,
            Capacity {
                newest_version: SECOND,
                ..capacity()
            },
        );
    }
    world.ok(RaiseVersion { to: SECOND });
    world.ok(resize(128 * MIB));
    let operation = world.capture("a", Some("large"));
    world.ready(operation);
    let command = world.reset_command("a", Some("s"));
    let operation = world.begun(command);
    world.wrong_state(resize(256 * MIB));
    world.children(operation, &[(0, "")]);
    assert_eq!(world.find("a").spec.disk_bytes, 64 * MIB);

    let command = world.reset_command("a", Some("large"));
    let refused = world.refused(command.clone()).to_string();
    assert!(refused.contains("vm resize"), "{refused}");
    world.ok(resize(128 * MIB));
    world.begun(command);
}

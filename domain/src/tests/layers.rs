//! Tests for the application layers of VMs.

use super::*;

/// A running VM `a`, and the layers `v0` to `v31`.
fn world() -> World {
    let mut world = World::new();
    world.state.version = 2;
    for number in 0..=MAX_APP_LAYERS {
        let mut import = world.image(&format!("v{number}"));
        import.is_layer = true;
        world.ok(import);
    }
    world.running("a");
    world
}

fn mount(path: &str, layers: &str) -> SetLayers {
    let layers = layers.split_whitespace().map(str::to_owned).collect();
    SetLayers {
        vm: "a".into(),
        to: vec![MountRequest {
            path: path.into(),
            layers,
            is_read_only: false,
        }],
    }
}

/// The report of a guest that has the VM's present mounts, and still uses these slots.
fn mounted(world: &World, used: &[u32]) -> ReportLayers {
    let vm = world.find("a");
    let mounts = vm.spec.attachments.layers.mounts.clone();
    ReportLayers {
        vm: vm.id,
        boot: vm.boot,
        mounts,
        used: used.into(),
        problem: String::new(),
    }
}

#[test]
fn a_replaced_layer_stays_until_the_guest_has_given_it_up() {
    let mut world = world();
    let delete = DeleteImage { image: "v1".into() };
    world.ok(mount("/app", "v1"));
    let outdated = mounted(&world, &[]);
    world.ok(mount("/app", "v2"));
    for report in [outdated, mounted(&world, &[1])] {
        world.ok(report);
        assert!(matches!(
            world.refused(delete.clone()),
            Rejection::InUse {
                kind: ObjectKind::Layer,
                ..
            }
        ));
    }
    world.ok(mounted(&world, &[]));
    world.ok(delete);
    world.capture("a", Some("s"));
    assert!(world.wrong_state(mount("/app", "v3")).contains("captured"));
    let stored = codec::encode_state(&world.state);
    assert_eq!(codec::decode_state(&stored).unwrap(), world.state);
}

#[test]
fn slots_are_limited_and_used_again() {
    let mut world = world();
    for number in 1..=MAX_APP_LAYERS {
        world.ok(mount("/app", &format!("v{number}")));
    }
    world.invalid(mount("/app", "v0"));
    world.ok(mounted(&world, &[]));
    world.ok(mount("/app", "v0"));
}

#[test]
fn unusable_paths_and_layers_are_refused() {
    let mut world = world();
    world.ok(mount("/srv/app", "v1"));
    for path in [
        "",
        "/",
        "app",
        "/a/../b",
        "/a//b",
        "/proc/1",
        "/var",
        "/srv",
        "/srv/app/data",
    ] {
        world.invalid(mount(path, "v2"));
    }
    world.invalid(mount("/other", "v1 v1"));
    world.invalid(mount("/other", ""));
    assert!(matches!(
        world.refused(mount("/other", "tiny")),
        Rejection::NotFound {
            kind: ObjectKind::Layer,
            ..
        }
    ));
    world.ok(mount("/srv/apple", "v1 v2"));
}

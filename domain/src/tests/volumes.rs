//! Tests for the records of volumes: names, limits, locations, moves and deletion.

use super::*;

impl World {
    /// The command that creates a volume of 100 MiB.
    pub(super) fn volume_command(&mut self, name: &str) -> CreateVolume {
        CreateVolume {
            id: VolumeId(self.id()),
            name: name.into(),
            limit_bytes: 100 * MIB,
            labels: Labels::new(),
            placing: VolumePlacing::Anywhere,
            candidates: online([1, 2]),
        }
    }

    pub(super) fn volume(&mut self, name: &str) -> VolumeId {
        let command = self.volume_command(name);
        let id = command.id;
        self.ok(command);
        id
    }

    fn host_folder(&mut self, path: &str) -> CreateVolume {
        CreateVolume {
            placing: VolumePlacing::Host {
                node: "n2".into(),
                path: path.into(),
                is_read_only: true,
            },
            limit_bytes: 0,
            ..self.volume_command("host")
        }
    }
}

fn resize(volume: &str, limit_bytes: u64) -> ResizeVolume {
    ResizeVolume {
        volume: volume.into(),
        limit_bytes,
    }
}

fn delete(volume: &str, force: bool) -> DeleteVolume {
    DeleteVolume {
        volume: volume.into(),
        force,
    }
}

fn with_free_mib(disks: [u32; 2]) -> Vec<Candidate> {
    let rooms = disks.map(|disk_mib| {
        Some(Room {
            memory_mib: 0,
            disk_mib,
        })
    });
    (1..)
        .zip(rooms)
        .map(|(node, room)| Candidate { node, room })
        .collect()
}

#[test]
fn names_belong_to_an_owner_and_follow_the_rule_of_e2b() {
    let mut world = World::upgraded();
    world.volume("My_data-1");
    for name in ["", "a/b", "..", "a:ro", &"x".repeat(129)] {
        let command = world.volume_command(name);
        assert_eq!(world.invalid(command), "name");
    }

    let again = world.volume_command("My_data-1");
    world.refused_with(again.clone(), "already exists");

    world.by = Actor::admin("bob");
    world.refused_with(delete("My_data-1", true), "there is no volume");
    world.ok(resize("ann/My_data-1", MIB));

    world.by = Actor::user("bob");
    world.refused_with(delete("ann/My_data-1", true), "there is no volume");
    world.ok(again);
}

#[test]
fn quotas_count_volumes_and_their_limits() {
    let mut world = World::upgraded();
    let quota = Quota {
        volumes: Some(2),
        volume_bytes: Some(250 * MIB),
        ..Quota::default()
    };
    world.ok(SetQuota {
        owner: "ann".into(),
        quota,
    });
    let id = world.volume("a");
    world.volume("b");

    let third = world.volume_command("c");
    world.refused_with(third, "2 of 2 volumes");
    world.refused_with(resize("a", 151 * MIB), "200 MiB of 250 MiB of volume space");
    world.ok(resize("a", 150 * MIB));

    world.ok(ReportVolumeUsage {
        used: vec![(id, 20 * MIB)],
    });
    world.refused_with(resize("a", 19 * MIB), "20 MiB that the volume uses");
    world.refused_with(resize("b", 0), "must be 1 MiB to");
    world.ok(resize("a", 20 * MIB));

    // The report of what was written just before.
    world.ok(ReportVolumeUsage {
        used: vec![(id, 140 * MIB)],
    });
    assert_eq!(world.state.volume_bytes_of("ann"), 240 * MIB);
}

#[test]
fn a_new_volume_goes_to_the_shared_folder_or_where_most_space_remains() {
    let mut world = World::upgraded();
    for (name, node) in [("a", 2), ("b", 2), ("c", 1)] {
        let command = CreateVolume {
            candidates: with_free_mib([1_000, 1_150]),
            ..world.volume_command(name)
        };
        world.ok(command.clone());
        assert_eq!(
            world.state.volumes[&command.id].node(),
            Some(node),
            "{name}"
        );
    }

    let refused = world
        .state
        .node_for_volume(&with_free_mib([5, 0]), 6 * MIB)
        .unwrap_err();
    assert!(
        refused.to_string().contains("n1 has 5 MiB of disk left"),
        "{refused}"
    );

    world.ok(ReportVolumeFolder {
        node: 2,
        folder: Some(7),
    });
    let shared = world.volume("shared");
    assert_eq!(
        world.state.volumes[&shared].location,
        VolumeLocation::Shared { folder: 7 }
    );
}

#[test]
fn only_administrators_offer_host_folders_and_change_their_limits() {
    let mut world = World::upgraded();
    let command = world.host_folder("/srv/data");
    world.refused_with(command.clone(), "only an administrator");

    world.by = Actor::admin("ann");
    for path in ["", "/", "data", "/srv/../etc"] {
        let wrong = world.host_folder(path);
        assert_eq!(world.invalid(wrong), "hostPath");
    }
    world.ok(command.clone());
    assert_eq!(
        world.state.volumes[&command.id].access_of(&world.by),
        Some(VolumeAccess::ReadOnly)
    );

    world.by = Actor::user("ann");
    world.refused_with(resize("host", MIB), "only an administrator");

    world.drain("n2");
    assert!(
        world.state.is_drained(&world.state.nodes[&2]),
        "a host folder stays"
    );
}

#[test]
fn a_drain_waits_for_the_move_and_an_abandoned_move_cannot_arrive() {
    let mut world = World::upgraded();
    world.volume("on-n1");
    let volume = world.volume("on-n2");
    let attempt = |to, moves| MoveVolume {
        volume,
        from: 2,
        to,
        moves,
    };

    world.drain("n2");
    assert!(!world.state.is_drained(&world.state.nodes[&2]));

    world.ok(attempt(2, 0));
    world.refused_with(attempt(1, 0), "given up");

    world.ok(attempt(1, 1));
    world.ok(attempt(1, 1));
    world.refused_with(attempt(2, 1), "was moved");
    assert!(world.state.is_drained(&world.state.nodes[&2]));
    world.refused_with(
        MoveVolume {
            from: 1,
            ..attempt(2, 2)
        },
        "n2 is being drained",
    );
}

#[test]
fn a_volume_is_listed_as_lost_after_the_removal_of_its_node() {
    let mut world = World::upgraded();
    world.volume("on-n1");
    let id = world.volume("data");
    let command = world.vm_with("a", &["/data=data"]);
    world.run(command);

    world.refused_with(
        DeleteNode {
            node: "n2".into(),
            force: false,
        },
        "volume data",
    );
    world.ok(DeleteNode {
        node: "n2".into(),
        force: true,
    });
    assert_eq!(world.state.volume_access(&world.find("a"), id), None);

    let command = world.vm_with("b", &["/data=data"]);
    world.refused_with(command, "is lost");
    world.ok(delete("data", true));

    let events = world
        .state
        .events
        .iter()
        .filter(|(_, event)| event.subject == Subject::Volume(id));
    let kinds: Vec<_> = events.map(|(_, event)| event.kind.word()).collect();
    assert_eq!(kinds, ["volume.created", "volume.lost", "volume.deleted"]);
}

#[test]
fn a_deleted_volume_is_gone_for_vms_and_snapshots_even_if_its_name_returns() {
    let mut world = World::upgraded();
    let id = world.volume("data");
    let command = world.vm_with("a", &["/data=data"]);
    world.run(command);
    world.publish_snapshot("a", "s");

    world.refused_with(delete("data", false), "VM a");
    world.ok(delete("data", true));
    assert_eq!(
        world.state.tombstones[&ObjectId::Volume(id)].nodes,
        [1, 2].into()
    );

    world.volume("data");
    let fork = world.snapshot_fork("s", "b");
    world.carry_out(fork);
    for vm in world.state.vms.values() {
        assert_eq!(vm.spec.present_volumes().count(), 0);
        assert_eq!(world.state.missing_volume_paths(vm), ["/data"]);
    }
    world.ok(delete("data", false));
}

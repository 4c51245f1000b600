//! Random commands about volumes, sizes and rate limits. Only the newest format can store them.

use super::*;
use crate::tests::volume_mounts::requests;

fn volume_id() -> impl Strategy<Value = VolumeId> {
    (1..5u128).prop_map(VolumeId)
}

fn size() -> impl Strategy<Value = Size> {
    (0..4u32, 0..6u64).prop_map(|(cpus, steps)| Size {
        cpus,
        memory_bytes: steps * 256 * MIB,
    })
}

fn rates() -> impl Strategy<Value = RateSettings> {
    option::weighted(0.3, 0..40u64).prop_map(|disk_operations| RateSettings {
        disk_operations,
        ..RateSettings::default()
    })
}

fn mounts() -> impl Strategy<Value = VolumeRequests> {
    let mount = select(
        &[
            "/a=a",
            "/a=ann/a:ro",
            "/a=",
            "/b=ann/b",
            "/b=ann/b:ro",
            "/b/c=c",
        ][..],
    );
    (vec(mount, 0..3), prop::bool::weighted(0.2)).prop_map(|(mounts, drops_inherited)| {
        VolumeRequests {
            drops_inherited,
            ..requests(&mounts)
        }
    })
}

fn create_volume() -> impl Strategy<Value = Command> {
    let placing = prop_oneof![
        Just(VolumePlacing::Anywhere),
        node().prop_map(VolumePlacing::On),
        (node(), any::<bool>()).prop_map(|(node, is_read_only)| VolumePlacing::Host {
            node,
            path: "/srv".into(),
            is_read_only
        }),
    ];
    (volume_id(), name(), 0..4u64, placing, candidates()).prop_map(
        |(id, name, mib, placing, candidates)| {
            CreateVolume {
                id,
                name,
                limit_bytes: mib * MIB,
                labels: Labels::new(),
                placing,
                candidates,
            }
            .into()
        },
    )
}

fn share_volume() -> impl Strategy<Value = Command> {
    (name(), option::of(owner()), any::<(bool, bool)>()).prop_map(
        |(name, with, (stop, is_writable))| {
            Share {
                object: ObjectName::Volume(name),
                with,
                stop,
                is_writable,
            }
            .into()
        },
    )
}

fn volume_reports() -> impl Strategy<Value = Command> {
    prop_oneof![
        volume_id().prop_map(|volume| VolumeCreated { volume }.into()),
        vec((volume_id(), 0..3 * MIB), 0..3).prop_map(|used| ReportVolumeUsage { used }.into()),
        (1..4u64, option::of(1..3u128)).prop_map(|(node, folder)| ReportVolumeFolder {
            node,
            folder
        }
        .into()),
        (volume_id(), 1..3u64, 1..4u64, 0..2u64).prop_map(|(volume, from, to, moves)| MoveVolume {
            volume,
            from,
            to,
            moves
        }
        .into()),
    ]
}

fn resize_vm() -> impl Strategy<Value = Command> {
    (
        vm(),
        0..3u64,
        size(),
        option::weighted(0.2, size()),
        rates(),
    )
        .prop_map(|(vm, steps, size, maxima, rates)| {
            ResizeVm {
                vm,
                disk_bytes: steps * 64 * MIB,
                size,
                maxima: maxima.unwrap_or_default(),
                rates,
            }
            .into()
        })
}

/// Older commands with the fields that these features add.
fn with_new_fields() -> impl Strategy<Value = Command> {
    let command = prop_oneof![2 => create_vm(), 4 => fork(), 1 => quotas()];
    (command, mounts(), size(), rates(), 0..4u64).prop_map(
        |(mut command, volumes, size, rates, count)| {
            match &mut command {
                Command::CreateVm(create) => {
                    create.attach.volumes = volumes;
                    create.spec.maxima = Some(create.spec.size().default_maxima());
                    create.spec.rates = rates.into();
                }
                Command::Fork(fork) => {
                    fork.attach.volumes = volumes;
                    fork.size = size;
                    fork.rates = rates;
                }
                Command::SetQuota(set) => {
                    set.quota.volumes = Some(count);
                    set.quota.rates = rates;
                }
                _ => {}
            }
            command
        },
    )
}

/// These commands, mixed with all others.
pub(super) fn commands() -> impl Strategy<Value = Command> {
    prop_oneof![
        30 => command(),
        3 => create_volume(),
        3 => share_volume(),
        3 => volume_reports(),
        1 => (name(), 0..4u64).prop_map(|(volume, mib)| ResizeVolume { volume, limit_bytes: mib * MIB }.into()),
        1 => (name(), any::<bool>()).prop_map(|(volume, force)| DeleteVolume { volume, force }.into()),
        4 => resize_vm(),
        8 => with_new_fields(),
    ]
}

/// Ann's volumes `a` and `b`, her resizable VM `a` with the first, and its public snapshot `a`.
pub(super) fn start() -> State {
    let mut world = World::upgraded();
    for (id, name) in [(1, "a"), (2, "b")] {
        let command = CreateVolume {
            id: VolumeId(id),
            ..world.volume_command(name)
        };
        world.ok(command);
    }

    let mut command = CreateVm {
        id: VmId(1),
        ..world.vm_with("a", &["/a=a"])
    };
    command.spec.maxima = Some(command.spec.size().default_maxima());
    world.run(command);
    world.publish_snapshot("a", "a");
    world.state
}

/// Describes a mount that a VM has gained although its owner had no such right, or although the VM existed before.
pub(super) fn wrong_mount(before: &State, after: &State) -> Option<String> {
    for vm in after.vms.values() {
        for (path, mount) in vm.spec.present_volumes() {
            let needed = if mount.is_read_only {
                VolumeAccess::ReadOnly
            } else {
                VolumeAccess::ReadWrite
            };
            let is_allowed = match before.vms.get(&vm.id) {
                Some(earlier) => earlier.spec.attachments.volumes.get(path) == Some(mount),
                None => {
                    before.volumes[&mount.volume].access_of(&Actor::user(&vm.ownership.owner))
                        >= Some(needed)
                }
            };
            if !is_allowed {
                return Some(format!("{} has {mount:?} at {path}", vm.name));
            }
        }
    }
    None
}

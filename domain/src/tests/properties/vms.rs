//! Random commands about images and VMs.

use super::*;

pub(super) fn import_image() -> impl Strategy<Value = Command> {
    (1..4u128, image_name(), 0..3u64, any::<bool>()).prop_map(|(id, name, node, kernel)| {
        ImportImage {
            id: ImageId(id),
            name,
            kernel: kernel.then_some(Blob {
                sha256: [1; 32],
                size_bytes: 1,
            }),
            initrd: None,
            disk: Some(DiskBlob {
                blob: Blob {
                    sha256: [2; 32],
                    size_bytes: 1,
                },
                virtual_bytes: MIB,
                lower: Vec::new(),
            }),
            cmdline: String::new(),
            ready_line: None,
            boot_timeout_ms: 1,
            guest_agent: GuestAgent::default(),
            firmware: None,
            node,
            is_layer: false,
            hardware: Default::default(),
        }
        .into()
    })
}

fn network() -> impl Strategy<Value = Network> {
    use Network::*;
    select(&[None, User { egress: true }, User { egress: false }][..])
}

fn restart_policy() -> impl Strategy<Value = RestartPolicy> {
    use RestartPolicy::*;
    select(&[Never, OnFailure, Always][..])
}

pub(super) fn create_vm() -> impl Strategy<Value = Command> {
    let group = option::weighted(0.4, name());
    let reach = (
        network(),
        vec(0..5u16, 0..3),
        0..4u32,
        life(),
        any::<bool>(),
        group,
    );
    (
        vm_id(),
        name(),
        option::weighted(0.2, node()),
        (constraints(), candidates(), vm_labels()),
        0..5u64,
        restart_policy(),
        reach,
    )
        .prop_map(
            |(id, name, node, (constraints, candidates, labels), memory, restart, reach)| {
                let (network, publish, self_fork, life, ha, group) = reach;
                CreateVm {
                    node,
                    constraints,
                    candidates,
                    labels,
                    life,
                    ha: ha && group.is_none(),
                    group,
                    spec: VmSpec {
                        memory_bytes: memory * 1024 * MIB + 256 * MIB,
                        restart,
                        network,
                        publish,
                        self_fork,
                        ..VmSpec::default()
                    },
                    ..CreateVm::new(id, &name, "tiny")
                }
                .into()
            },
        )
}

pub(super) fn power_action() -> impl Strategy<Value = PowerAction> {
    use PowerAction::*;
    select(&[Start, Stop, ForceStop, Pause, Resume, Restart][..])
}

fn phase() -> impl Strategy<Value = Phase> {
    select(
        &[
            Phase::Running,
            Phase::Running,
            Phase::Paused,
            Phase::Stopped,
            Phase::Failed,
            Phase::Suspended,
            Phase::Restarting,
        ][..],
    )
}

fn ending() -> impl Strategy<Value = Option<Ending>> {
    let cause = select(&[EndCause::Panic, EndCause::Stopped, EndCause::Exited][..]);
    option::of((cause, 0..9u64).prop_map(|(cause, at)| Ending {
        exit_code: (cause == EndCause::Exited).then_some(at as i32),
        cause,
        detail: "it ended".into(),
        at,
    }))
}

pub(super) fn reports() -> impl Strategy<Value = Command> {
    let ending = (ending(), 0..3u32, option::of(0..9u64));
    let report = (vm_id(), 1..4u64, phase(), ending).prop_map(
        |(vm, boot, phase, (ending, restarts, next_start))| VmReport {
            ending,
            restarts,
            next_start,
            ..report(vm, boot, phase)
        },
    );
    (1..3u64, vec(report, 1..4)).prop_map(|(node, reports)| ReportVms { node, reports }.into())
}

pub(super) fn lost_hosts() -> impl Strategy<Value = Command> {
    let protect = (vm(), option::of(any::<bool>()));
    let restore = (1..3u64, 1..4u64);
    prop_oneof![
        1 => protect.prop_map(|(vm, ha)| ProtectVm {
            vm,
            snapshots: None,
            ha,
            candidates: online([1, 2]),
        }.into()),
        1 => (1..3u64, vec(vm_id(), 0..3)).prop_map(|(node, vms)| GuardVms { node, vms }.into()),
        2 => restore.prop_map(|(node, last)| RestoreVms {
            node,
            silent_for: 1,
            candidates: online(1..=last),
        }.into()),
    ]
}

pub(super) fn moves() -> impl Strategy<Value = Command> {
    let begin = (operation(), vm(), option::weighted(0.3, node()));
    let begin = begin.prop_map(|(operation, vm, node)| {
        MoveVm {
            operation,
            vm,
            node,
            candidates: online([1, 2]),
            expires_at: 9,
        }
        .into()
    });
    let arrive = (operation(), 1..3u64, any::<bool>());
    let arrive = arrive.prop_map(|(operation, node, runs)| {
        Arrive {
            operation,
            node,
            content: runs.then(|| content(operation)),
            disk: Some(vec![7]),
        }
        .into()
    });
    let stay = (1..3u64, vm_id()).prop_map(|(node, vm)| {
        StayOnNode {
            node,
            vm,
            reason: "no room".into(),
        }
        .into()
    });
    let drain = (
        node(),
        vec(1..4u64, 0..4),
        vec(1..4u64, 0..3),
        any::<bool>(),
        any::<bool>(),
    );
    let drain = drain.prop_map(|(node, voters, silent, force, rest)| {
        DrainNode {
            node,
            voters,
            silent,
            force,
            rest,
            deadline: None,
        }
        .into()
    });
    let wake = (1..4u64).prop_map(|node| {
        WakeNode {
            node,
            departure: None,
        }
        .into()
    });
    prop_oneof![
        3 => begin,
        4 => arrive,
        1 => drain,
        1 => wake,
        1 => stay,
    ]
}

pub(super) fn schedules() -> impl Strategy<Value = Command> {
    let schedule = (9_999..10_002u64, 0..3u32, 1..3u32);
    let schedule = schedule.prop_map(|(every, keep, replicas)| Schedule {
        every,
        keep,
        replicas,
    });
    let protect = (vm(), option::weighted(0.9, schedule), 1..3u64);
    let take = (operation(), vm_id(), 1..3u64);
    prop_oneof![
        1 => protect.prop_map(|(vm, schedule, last)| ProtectVm {
            vm,
            snapshots: Some(schedule.map_or(ScheduleChange::Stop, ScheduleChange::Follow)),
            ha: None,
            candidates: online(1..=last),
        }.into()),
        1 => take.prop_map(|(operation, vm, node)| TakeScheduled {
            operation,
            vm,
            node,
            candidates: online([1, 2]),
            expires_at: 9,
        }.into()),
    ]
}

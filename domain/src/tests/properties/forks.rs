//! Random commands about forks, groups and resets.

use super::*;

pub(super) fn fork() -> impl Strategy<Value = Command> {
    let source = prop_oneof![
        vm().prop_map(ForkSource::Vm),
        (snapshot(), option::of(vm()))
            .prop_map(|(snapshot, vm)| ForkSource::Snapshot { snapshot, vm }),
    ];
    (
        operation(),
        source,
        0..4u32,
        option::of(name()),
        any::<(bool, bool)>(),
        prop_oneof![
            Just(Placing::WithSource),
            Just(Placing::Spread),
            Just(Placing::Near),
            (1..3u64).prop_map(|node| Placing::On(node.to_string())),
        ],
        (constraints(), candidates(), vm_labels(), life()),
    )
        .prop_map(
            |(operation, source, count, name, (paused, by_guest), placing, given)| {
                let (constraints, candidates, labels, life) = given;
                Fork {
                    operation,
                    source,
                    count,
                    name,
                    mode: CaptureMode::Auto,
                    paused,
                    labels,
                    settings: Labels::from([("k".into(), String::new())]),
                    by_guest,
                    boots_disk: false,
                    has_secrets: paused,
                    secrets: Default::default(),
                    placing,
                    constraints,
                    candidates,
                    life,
                    expires_at: 9,
                    attach: Default::default(),
                    serving: Default::default(),
                    egress: None,
                    size: Default::default(),
                    disk_bytes: 0,
                    rates: Default::default(),
                    resizes_template: false,
                    checkpoints: None,
                }
                .into()
            },
        )
}

pub(super) fn groups() -> impl Strategy<Value = Command> {
    let fork = (
        operation(),
        name(),
        0..3u32,
        option::weighted(0.3, name()),
        candidates(),
        life(),
    );
    let fork = fork.prop_map(|(operation, group, count, name, candidates, life)| {
        ForkGroup {
            operation,
            group,
            count,
            name,
            mode: CaptureMode::Auto,
            life,
            candidates,
            expires_at: 9,
        }
        .into()
    });
    let parts = || (operation(), 0..4u32);
    let captured = parts().prop_map(|(first, count)| {
        let ids = (0..count).map(|index| first.part(index));
        GroupCaptured {
            captured: ids.map(|id| (id, content(id))).collect(),
        }
        .into()
    });
    let error = select(&["", "", "failed"][..]);
    let report = (parts(), 1..3u32, error).prop_map(|((first, count), children, error)| {
        let results = (0..children).map(|index| {
            let result = ChildResult {
                error: error.into(),
                ..ChildResult::default()
            };
            (index, result)
        });
        let results: Vec<_> = results.collect();
        let ids = (0..count).map(|index| first.part(index));
        ReportGroup {
            results: ids.map(|id| (id, results.clone())).collect(),
        }
        .into()
    });
    let delete = (name(), any::<bool>());
    prop_oneof![
        4 => fork,
        4 => captured,
        4 => report,
        1 => delete.prop_map(|(group, force)| DeleteGroup { group, force }.into()),
    ]
}

pub(super) fn reset_vm() -> impl Strategy<Value = Command> {
    let to = option::weighted(0.7, (snapshot(), option::weighted(0.2, vm())));
    (operation(), vm(), to, any::<bool>()).prop_map(|(operation, vm, to, paused)| {
        ResetVm {
            operation,
            vm,
            to,
            paused,
            expires_at: 9,
            boots_disk: false,
            candidates: Vec::new(),
            undo: None,
        }
        .into()
    })
}

pub(super) fn child_results() -> impl Strategy<Value = Command> {
    let result = (0..4u32, select(&["", "", "failed"][..]), any::<bool>()).prop_map(
        |(index, error, lost_process)| {
            (
                index,
                ChildResult {
                    running_us: 1,
                    ready_us: 1,
                    error: error.into(),
                    lost_process,
                    failed_steps: vec!["clock: refused".into()],
                    cause: None,
                },
            )
        },
    );
    (operation(), vec(result, 1..5))
        .prop_map(|(operation, results)| ReportChildren { operation, results }.into())
}

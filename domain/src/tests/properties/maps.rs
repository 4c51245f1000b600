//! Random commands about maps.

use super::*;

fn map_result() -> impl Strategy<Value = MapResult> {
    let code = option::of(select(&[0, 0, 3][..]));
    (0..4u32, code, 0..3usize, any::<bool>()).prop_map(|(index, exit_code, large, truncated)| {
        MapResult {
            index,
            exit_code,
            stdout: vec![b'x'; large * (MAP_ITEM_OUTPUT - 1)],
            truncated,
            ..MapResult::default()
        }
    })
}

pub(super) fn maps() -> impl Strategy<Value = Command> {
    let source = prop_oneof![
        2 => vm().prop_map(ForkSource::Vm),
        1 => snapshot().prop_map(|snapshot| ForkSource::Snapshot { snapshot, vm: None }),
    ];
    let job = (
        0..4u32,
        option::of(Just("wc".to_owned())),
        vec(Just(vec![b'a']), 0..3),
    );
    let start = (
        map_id(),
        option::of(name()),
        source,
        job,
        operation(),
        1..4u64,
        1..4u64,
    );
    let start = start.prop_map(
        |(id, name, source, (count, reduce, inputs), operation, node, last)| {
            StartMap {
                id,
                name,
                asker: None,
                source,
                job: MapJob {
                    count,
                    reduce,
                    inputs,
                    ..map_job()
                },
                operation,
                node,
                candidates: online(1..=last),
                kept_for: 20,
                expires_at: 9,
            }
            .into()
        },
    );
    let epoch = || 1..5u64;
    let named = || prop_oneof![map_id().prop_map(|id| id.to_string()), name()];
    prop_oneof![
        4 => start,
        2 => (map_id(), epoch(), 1..4u64).prop_map(|(map, epoch, last)| PlaceMap {
            map,
            epoch,
            candidates: online(1..=last),
        }.into()),
        4 => (map_id(), 1..3u64, epoch(), lease_id()).prop_map(|(map, node, epoch, lease)| TakeMap {
            map,
            node,
            epoch,
            lease,
        }.into()),
        6 => (map_id(), epoch(), vec(map_result(), 0..4)).prop_map(|(map, epoch, results)| ReportMap {
            map,
            epoch,
            results,
            note: "waits".into(),
        }.into()),
        2 => (map_id(), epoch(), option::of(Just("x".to_owned())), option::of(map_result())).prop_map(
            |(map, epoch, failure, reduced)| EndMap { map, epoch, failure, reduced }.into()
        ),
        1 => named().prop_map(|map| CancelMap { map }.into()),
        1 => (named(), any::<bool>()).prop_map(|(map, force)| DeleteMap { map, force }.into()),
    ]
}

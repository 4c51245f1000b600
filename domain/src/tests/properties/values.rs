//! Random values for the fields of commands. There are only few names and ids, so that commands often refer to existing
//! objects.

use super::*;

/// The name of a new or existing object. Sometimes invalid.
pub(super) fn name() -> impl Strategy<Value = String> {
    let text = prop_oneof![
        10 => select(&["a", "b", "c", "a-1", "a-2"][..]),
        1 => select(&["Bad", "", "n1", "tiny"][..]),
    ];
    text.prop_map(str::to_owned)
}

/// A node's name or number.
pub(super) fn node() -> impl Strategy<Value = String> {
    select(&["n1", "n2", "1", "2", "3", "a"][..]).prop_map(str::to_owned)
}

pub(super) fn image_name() -> impl Strategy<Value = String> {
    select(&["tiny", "tiny", "tiny", "a", "Bad"][..]).prop_map(str::to_owned)
}

pub(super) fn operation() -> impl Strategy<Value = OperationId> {
    (1..5u128).prop_map(|n| OperationId(n * DERIVED_IDS))
}

pub(super) fn vm_id() -> impl Strategy<Value = VmId> {
    prop_oneof![
        (1..6u128).prop_map(VmId),
        (operation(), 0..4u32).prop_map(|(id, index)| id.child(index))
    ]
}

pub(super) fn snapshot_id() -> impl Strategy<Value = SnapshotId> {
    operation().prop_map(OperationId::snapshot)
}

/// A VM's name or id.
pub(super) fn vm() -> impl Strategy<Value = String> {
    prop_oneof![3 => name(), 1 => vm_id().prop_map(|id| id.to_string())]
}

/// A snapshot's id or name.
pub(super) fn snapshot() -> impl Strategy<Value = String> {
    prop_oneof![3 => snapshot_id().prop_map(|id| id.to_string()), 1 => name()]
}

pub(super) fn owner() -> impl Strategy<Value = String> {
    select(&["admin", "ann", "bob"][..]).prop_map(str::to_owned)
}

pub(super) fn lease_id() -> impl Strategy<Value = LeaseId> {
    (1..4u128).prop_map(LeaseId)
}

pub(super) fn life() -> impl Strategy<Value = Life> {
    prop_oneof![
        3 => Just(Life::Unbounded),
        1 => (1..100u64).prop_map(Life::Until),
        1 => lease_id().prop_map(Life::Leased),
    ]
}

pub(super) fn map_id() -> impl Strategy<Value = MapId> {
    (1..4u128).prop_map(MapId)
}

/// A single label, so that constraints sometimes match.
pub(super) fn vm_labels() -> impl Strategy<Value = Labels> {
    option::of(Just(("k".to_owned(), "v".to_owned()))).prop_map(|label| label.into_iter().collect())
}

pub(super) fn constraints() -> impl Strategy<Value = Constraints> {
    let zone = option::weighted(0.1, Just((ZONE.to_owned(), "west".to_owned())));
    let apart = select(&["a", "k=v", "k=w"][..]).prop_map(str::to_owned);
    (zone, vec(apart, 0..2)).prop_map(|(zone, apart_from)| Constraints {
        node_labels: zone.into_iter().collect(),
        apart_from,
    })
}

/// Nodes with much room, with little room, and without a report.
pub(super) fn candidates() -> impl Strategy<Value = Vec<Candidate>> {
    let room = (0..2000u32, 0..4u32).prop_map(|(memory_mib, disk_mib)| Room {
        memory_mib,
        disk_mib,
    });
    let candidate = (1..4u64, option::of(room));
    vec(
        candidate.prop_map(|(node, room)| Candidate { node, room }),
        0..5,
    )
}

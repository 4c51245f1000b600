//! Decides how many forks of which snapshots to prepare. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{collections::BTreeMap, sync::Arc};

use domain::{NodeId, Snapshot, SnapshotId, State};

/// Number of recent forks of a snapshot from which on some are prepared without a request.
const AGAIN: u32 = 2;
/// Maximum number of forks that are prepared for such a snapshot.
const MOST: u32 = 4;

/// Memory that a paused fork takes, in bytes.
const MEMBER_BYTES: u64 = 24 << 20;

/// Number of members for which there is memory. `free` is the free memory and `reserve` the memory that must stay free,
/// in bytes; `there` is the current number of members. When memory is short, only as many members are discarded as
/// necessary.
pub fn room(free: u64, reserve: u64, there: u32) -> u32 {
    match free.checked_sub(reserve) {
        Some(spare) => there.saturating_add(saturated(spare / MEMBER_BYTES)),
        None => there.saturating_sub(saturated((reserve - free).div_ceil(MEMBER_BYTES))),
    }
}

fn saturated(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Number of forks to prepare for each snapshot on this node. `recent` is the number of recent forks of each snapshot,
/// `automatic` the maximum number of forks prepared without a request, and `room` the number for which there is memory.
pub fn wanted(
    state: &State,
    node: NodeId,
    recent: &BTreeMap<SnapshotId, u32>,
    automatic: u32,
    room: u32,
) -> BTreeMap<SnapshotId, u32> {
    let is_here =
        |snapshot: &&Arc<Snapshot>| snapshot.content.is_some() && snapshot.nodes.contains(&node);
    let mut counts = BTreeMap::new();

    let mut room = room;
    for snapshot in state.snapshots.managed().filter(is_here) {
        allot(&mut counts, snapshot.id, snapshot.warm, &mut room);
    }

    let mut left = automatic.min(room);
    let recently_forked = recent.keys().filter_map(|id| state.snapshots.get(id));
    for snapshot in recently_forked.filter(is_here) {
        let forked = recent.get(&snapshot.id).copied().unwrap_or_default();
        if forked >= AGAIN {
            let count = MOST.min(forked).saturating_sub(snapshot.warm);
            allot(&mut counts, snapshot.id, count, &mut left);
        }
    }
    counts
}

/// Gives a snapshot up to `count` more forks, and takes them from `room`.
fn allot(counts: &mut BTreeMap<SnapshotId, u32>, snapshot: SnapshotId, count: u32, room: &mut u32) {
    let count = count.min(*room);
    *room -= count;
    if count > 0 {
        *counts.entry(snapshot).or_insert(0) += count;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use domain::{
        Accelerator, CaptureReport, Captured, Content, ImageId, OperationId, Ownership, Safety,
        Snapshot, VmId, VmSpec,
    };
    use proptest::prelude::*;

    use super::*;

    fn state(warm: &[u32]) -> State {
        let mut state = State::default();
        for (number, warm) in warm.iter().enumerate() {
            let snapshot = snapshot(id(number), *warm);
            state.snapshots.insert(snapshot.id, Arc::new(snapshot));
        }
        state
    }

    fn snapshot(id: SnapshotId, warm: u32) -> Snapshot {
        let content = Content {
            processor: String::new(),
            base: id.0,
            stream: id.0,
            layers: vec![],
            accelerator: Accelerator::Tcg,
            cpu_model: String::new(),
            cpu_features: Default::default(),
            qemu_version: String::new(),
            machine: String::new(),
            devices: vec![],
            agent: false,
            base_bytes: 0,
            stream_bytes: 0,
            stream_checksum: 0,
            safety: Safety::Memory,
            layer_bytes: 0,
            files: Default::default(),
            report: CaptureReport::default(),
        };
        Snapshot {
            id,
            name: None,
            ownership: Ownership::of("ann"),
            vm: Captured {
                vm: VmId(1),
                name: "a".into(),
                owner: "ann".into(),
            },
            parent: None,
            nodes: [1].into(),
            spec: VmSpec {
                image: ImageId(1),
                memory_bytes: 1 << 28,
                ..VmSpec::default()
            },
            family: None,
            member: None,
            lineage: VmId(1),
            operation: OperationId(id.0),
            content: Some(content),
            lost: String::new(),
            warm,
            replicas: 0,
            copies: Default::default(),
            is_in_bucket: false,
            is_scheduled: false,
            template: Default::default(),
            note: Default::default(),
            boot: None,
            imported: Default::default(),
            unsynced: None,
            was_sandbox: None,
            last_reset: None,
            life: Default::default(),
            created_at: 0,
            checkpoint: None,
            trail: None,
        }
    }

    fn id(number: usize) -> SnapshotId {
        OperationId((number as u128 + 1) << 16).snapshot()
    }

    #[test]
    fn what_was_asked_for_comes_first() {
        let state = state(&[3, 0]);
        let recent = BTreeMap::from([(id(0), 9), (id(1), 2)]);
        let plan = |automatic, room| wanted(&state, 1, &recent, automatic, room);
        assert_eq!(plan(8, 100), BTreeMap::from([(id(0), 4), (id(1), 2)]));
        assert_eq!(plan(0, 100), BTreeMap::from([(id(0), 3)]));
        assert_eq!(plan(8, 2), BTreeMap::from([(id(0), 2)]));
        assert!(
            wanted(&state, 2, &recent, 8, 100).is_empty(),
            "not on this node"
        );
        assert!(plan(8, 0).is_empty());
    }

    proptest! {
        /// Whatever is prepared or discarded, the free memory then ends just above the reserve, and the result is
        /// stable.
        #[test]
        fn room_settles(free in 0..1_u64 << 36, reserve in 0..1_u64 << 36, there in 0..2_000_u32) {
            let fits = room(free, reserve, there);
            let freed = (i64::from(there) - i64::from(fits)) * MEMBER_BYTES as i64;
            let free = (free as i64 + freed) as u64;
            prop_assert!(fits == 0 || free >= reserve);
            prop_assert!(fits == 0 || free - reserve < MEMBER_BYTES);
            prop_assert_eq!(room(free, reserve, fits), fits);
        }

        #[test]
        fn the_bounds_hold(
            warm in proptest::collection::vec(0..20_u32, 0..6),
            forked in proptest::collection::vec(0..9_u32, 6),
            automatic in 0..10_u32,
            room in 0..60_u32,
        ) {
            let state = state(&warm);
            let recent = forked.iter().enumerate().map(|(number, count)| (id(number), *count)).collect();
            let plan = wanted(&state, 1, &recent, automatic, room);
            prop_assert!(plan.values().sum::<u32>() <= room);
            let beyond: u32 = plan.iter().map(|(id, count)| count.saturating_sub(state.snapshots[id].warm)).sum();
            prop_assert!(beyond <= automatic);
            prop_assert!(plan.values().all(|count| *count > 0));
            if warm.iter().sum::<u32>() <= room {
                for snapshot in state.snapshots.values() {
                    prop_assert!(plan.get(&snapshot.id).copied().unwrap_or_default() >= snapshot.warm);
                }
            }
        }
    }
}

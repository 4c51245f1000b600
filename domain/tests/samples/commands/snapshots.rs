//! Samples of commands about snapshots.

use domain::*;

use super::candidates;
use crate::samples::content;

pub fn commands(operation: OperationId) -> Vec<(&'static str, Command)> {
    vec![
        (
            "tag",
            TagSnapshot {
                snapshot: "01ABC".into(),
                name: "gold".into(),
            }
            .into(),
        ),
        (
            "warm",
            WarmSnapshot {
                snapshot: "gold".into(),
                vm: Some("a".into()),
                count: 10,
            }
            .into(),
        ),
        (
            "replicate-snapshot",
            ReplicateSnapshot {
                snapshot: "gold".into(),
                vm: Some("a".into()),
                replicas: 2,
                is_everywhere: false,
                candidates: candidates(),
            }
            .into(),
        ),
        (
            "take-scheduled",
            TakeScheduled {
                operation,
                vm: VmId(0x41),
                node: 2,
                candidates: candidates(),
                expires_at: 9_000,
            }
            .into(),
        ),
        (
            "place-copies",
            PlaceCopies {
                candidates: candidates(),
                lost: vec![2],
            }
            .into(),
        ),
        (
            "delete-snapshot",
            DeleteSnapshot {
                snapshot: "a@gold".into(),
            }
            .into(),
        ),
        (
            "lost-snapshot",
            LostSnapshot {
                snapshot: SnapshotId(0x51),
                node: 1,
                reason: "its host was restarted".into(),
            }
            .into(),
        ),
        (
            "hold-snapshot",
            HoldSnapshot {
                snapshot: SnapshotId(0x51),
                node: 2,
            }
            .into(),
        ),
        (
            "secure-snapshot",
            SecureSnapshot {
                snapshot: SnapshotId(0x51),
                node: 1,
                checksums: Checksums {
                    base: 7,
                    memory: vec![],
                    layers: vec![u32::MAX, 0],
                },
            }
            .into(),
        ),
        (
            "snapshot-ready",
            SnapshotReady {
                operation,
                content: content(),
            }
            .into(),
        ),
    ]
}

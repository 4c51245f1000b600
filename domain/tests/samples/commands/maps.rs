//! Samples of commands about maps.

use domain::*;

use crate::samples::{map_asker, map_job, map_result};

pub fn commands(operation: OperationId) -> Vec<(&'static str, Command)> {
    vec![
        (
            "start-map",
            StartMap {
                id: MapId(0x71),
                name: Some("nightly".into()),
                asker: Some(map_asker()),
                source: ForkSource::Vm("a".into()),
                job: map_job(),
                operation,
                node: 1,
                candidates: vec![Candidate {
                    node: 1,
                    room: None,
                }],
                kept_for: 86_400_000,
                expires_at: 1_700_000_060_000,
            }
            .into(),
        ),
        (
            "place-map",
            PlaceMap {
                map: MapId(0x71),
                epoch: 1,
                candidates: Vec::new(),
            }
            .into(),
        ),
        (
            "take-map",
            TakeMap {
                map: MapId(0x71),
                node: 1,
                epoch: 1,
                lease: LeaseId(0x62),
            }
            .into(),
        ),
        (
            "report-map",
            ReportMap {
                map: MapId(0x71),
                epoch: 2,
                results: vec![map_result()],
                note: "there is no room".into(),
            }
            .into(),
        ),
        (
            "end-map",
            EndMap {
                map: MapId(0x71),
                epoch: 2,
                failure: Some("its moment is gone".into()),
                reduced: Some(map_result()),
            }
            .into(),
        ),
        (
            "cancel-map",
            CancelMap {
                map: "nightly".into(),
            }
            .into(),
        ),
        (
            "delete-map",
            DeleteMap {
                map: "nightly".into(),
                force: true,
            }
            .into(),
        ),
    ]
}

//! Tests of what is printed about operations.

use proto::v1;
use serde_json::json;

use super::{TIME, check_json};
use crate::{output::Row as _, views::operation::OperationView};

#[test]
fn an_operation_is_printed() {
    let operation = OperationView::from(v1::Operation {
        phases: vec![v1::OperationPhase {
            node: "host-b".to_owned(),
            name: "load".to_owned(),
            duration_ms: 1.26,
            current: true,
            note: String::new(),
        }],
        id: "01O".into(),
        kind: v1::OperationKind::Fork.into(),
        state: v1::OperationState::Open.into(),
        source: "01B".into(),
        snapshot: "01C".into(),
        vms: vec!["01D".into()],
        node: "host-b".into(),
        created_at: Some(TIME),
        ended_at: None,
        error: String::new(),
        cancel_requested: false,
        done: 1,
        total: 2,
        owner: "ann".into(),
        transfers: vec![v1::Transfer {
            node: "host-c".into(),
            done_bytes: 3 << 20,
            total_bytes: 4 << 20,
            moved_bytes: 1000,
        }],
        to: String::new(),
        pause_ms: 0.0,
        purpose: "diff".into(),
    });
    check_json(
        &operation,
        &json!({
            "id": "01O", "owner": "ann", "kind": "fork", "state": "open", "source": "01B", "snapshot": "01C", "vms": ["01D"],
            "node": "host-b", "createdAt": "2023-11-14T22:13:20.250Z", "endedAt": null, "error": "",
            "cancelRequested": false, "done": 1, "total": 2,
            "transfers": [{"node": "host-c", "doneBytes": 3_145_728, "totalBytes": 4_194_304, "movedBytes": 1000}],
            "to": "", "purpose": "diff", "pauseMs": 0.0,
        "phases": [{"node": "host-b", "name": "load", "durationMs": 1.3, "current": true}],
        }),
    );
    let cells = operation.cells(false);
    assert!(
        cells.contains(&"host-c fetches 3M of 4M".to_owned()),
        "{cells:?}"
    );
}

//! Tests of what is printed about the cluster's status, checks of hosts, and join tokens.

use proto::v1;
use serde_json::json;

use super::{TIME, check_json};
use crate::views::cluster::StatusView;

#[test]
fn status_checks_and_tokens_are_printed() {
    let status = StatusView::from(v1::GetStatusResponse {
        cluster_id: "01X".into(),
        incarnation: "01Y".into(),
        leader: "host-a".into(),
        quorum: false,
        term: 3,
        version: 1,
        applied_index: 9,
        problems: vec!["host-b is offline".into()],
        memory: Some(v1::HostMemory {
            total_bytes: 4,
            available_bytes: 3,
            pressure: v1::MemoryPressure::Some.into(),
            processes: 2,
            ..Default::default()
        }),
        ..Default::default()
    });
    check_json(
        &status,
        &json!({
            "clusterId": "01X", "incarnation": "01Y", "node": null, "leader": "host-a", "quorum": false, "term": 3, "appliedIndex": 9, "queuedRequests": 0, "queueLimit": 0, "nodes": [],
            "vms": 0, "snapshots": 0, "images": 0, "problems": ["host-b is offline"], "warnings": [], "startedAt": null, "stateDigest": "",
            "memory": {"totalBytes": 4, "availableBytes": 3, "pressure": "some", "processes": 2,
                       "guests": {"privateBytes": 0, "sharedBytes": 0, "mergedBytes": 0, "mergeProfitBytes": 0},
                       "merging": {"setting": "", "running": false, "reason": "", "scannerSeconds": 0.0, "scannerPercent": 0.0}},
            "version": 1, "features": [],
        }),
    );
    assert!(
        status
            .lines()
            .contains(&("problem", "host-b is offline".to_owned()))
    );
    let check_view = v1::HostCheck {
        name: "qemu".into(),
        result: 3,
        ..Default::default()
    };
    check_json(
        &check_view,
        &json!({"name": "qemu", "result": "failed", "found": "", "hint": ""}),
    );
    let token = v1::CreateTokenResponse {
        token: "fpjoin1.x".into(),
        id: "01T".into(),
        expires_at: Some(TIME),
    };
    check_json(
        &token,
        &json!({"token": "fpjoin1.x", "id": "01T", "expiresAt": "2023-11-14T22:13:20.250Z"}),
    );
}

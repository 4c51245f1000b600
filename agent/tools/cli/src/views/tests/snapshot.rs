//! Tests of what is printed about snapshots.

use proto::v1;
use serde_json::json;

use super::check_json;
use crate::{output, views::snapshot::SnapshotView};

#[test]
fn a_snapshot_is_printed() {
    let capture = v1::CaptureReport {
        pause_ms: 4.500_4,
        rounds: 2,
        mode: v1::CaptureMode::Live.into(),
        ..Default::default()
    };
    let snapshot = SnapshotView::from(v1::Snapshot {
        build: String::new(),
        unsuitable_nodes: Vec::new(),
        tags: Vec::new(),
        id: "01C".into(),
        name: "golden".into(),
        vm: "01B".into(),
        vm_name: "demo".into(),
        parent: String::new(),
        nodes: vec!["host-b".into()],
        state: v1::SnapshotState::Ready.into(),
        safety: v1::SnapshotSafety::Memory.into(),
        created_at: None,
        expires_at: None,
        lease: "01L".into(),
        base_bytes: 1,
        stream_bytes: 2,
        layer_bytes: 3,
        added_bytes: 5,
        freed_bytes: 4,
        dependents: vec!["demo-1".into()],
        image: "tiny".into(),
        qemu_version: "10.0.2".into(),
        capture: Some(capture),
        warm: 2,
        ready: 1,
        replicas: 2,
        all_nodes: false,
        in_store: false,
        single_copy: true,
        loadable_from_store: false,
        scheduled: true,
        copies_on_disk: 1,
        copies: vec!["host-b".into(), "host-c".into()],
        reason: String::new(),
        owner: "ann".into(),
        sharing: None,
        vm_hidden: false,
        cpus: 1,
        memory_bytes: 6,
        max_cpus: 2,
        max_memory_bytes: 7,
        has_screen: false,
    });
    check_json(
        &snapshot,
        &json!({
            "id": "01C", "name": "golden", "owner": "ann", "vmHidden": false, "vm": "01B", "vmName": "demo", "parent": "", "nodes": ["host-b"], "state": "ready", "reason": "",
            "safety": "memory", "createdAt": null, "expiresAt": null, "lease": "01L", "baseBytes": 1, "streamBytes": 2, "layerBytes": 3,
            "addedBytes": 5, "freedBytes": 4, "dependents": ["demo-1"], "image": "tiny", "qemuVersion": "10.0.2",
            "capture": {"pauseMs": 4.5, "agentPauseMs": 0.0, "aheadMs": 0.0, "stopMs": 0.0, "diskMs": 0.0, "devicesMs": 0.0,
                        "scanMs": 0.0, "copyMs": 0.0, "contMs": 0.0, "writeMs": 0.0, "rounds": 2, "aheadBytes": 0,
                        "pausedBytes": 0, "newBase": false, "mode": "live", "note": ""},
            "warm": 2, "ready": 1, "replicas": 2, "copiesOnDisk": 1, "scheduled": true, "copies": ["host-b", "host-c"],
            "allNodes": false, "inStore": false, "singleCopy": true,
            "cpus": 1, "memoryBytes": 6, "maxCpus": 2, "maxMemoryBytes": 7,
        }),
    );
}

#[test]
fn a_table_fits_a_terminal_and_keeps_what_identifies_a_row() {
    let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    for (name, identifier) in [("my-template", "my-template"), ("", id)] {
        let snapshot = SnapshotView::from(v1::Snapshot {
            id: id.into(),
            name: name.into(),
            vm_name: "my-template-built".into(),
            nodes: vec!["a-long-host-name".into(); 3],
            ..Default::default()
        });

        let mut text = Vec::new();
        let hidden = output::fitted(&mut text, &[snapshot], 80).unwrap();
        let text = String::from_utf8(text).unwrap();

        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(
            text.contains(identifier) && hidden.contains(&"NODES"),
            "{text}"
        );
    }
}

//! Tests of what is printed about VMs.

use proto::v1;
use serde_json::json;

use super::{TIME, check_json};
use crate::{
    output::{self, Row as _},
    views::vm::VmView,
};

#[test]
fn a_vm_is_printed() {
    let vm = VmView::from(v1::Vm {
        fork_ms: 0.0,
        cpu_seconds: 0.0,
        sandbox: None,
        id: "01A".into(),
        name: "demo-1".into(),
        node: "host-b".into(),
        state: v1::VmState::Failed.into(),
        reason: "QEMU was killed".into(),
        image: "tiny".into(),
        parent: "01B".into(),
        parent_name: "demo".into(),
        snapshot: "01C".into(),
        pid: 42,
        memory_bytes: 1 << 28,
        cpus: 1,
        disk_bytes: 1 << 31,
        accelerator: v1::Accelerator::Tcg.into(),
        cpu_model: "max".into(),
        machine: "microvm".into(),
        labels: Default::default(),
        created_at: Some(TIME),
        expires_at: Some(TIME),
        lease: String::new(),
        generation: 4,
        power: v1::PowerState::Running.into(),
        warnings: vec!["no user of its own".into()],
        group: "app".into(),
        group_number: 2,
        group_address: "10.87.0.2".into(),
        limits: Some(v1::Limits {
            cpu_percent: 150,
            memory_bytes: 1 << 29,
            pids: 0,
        }),
        memory_use: Some(v1::MemoryUse {
            private_bytes: 3,
            shared_bytes: 2,
            merged_bytes: 1,
            merge_profit_bytes: -1,
        }),
        restart: v1::RestartPolicy::OnFailure.into(),
        ending: Some(v1::Ending {
            cause: v1::EndCause::OutOfMemory.into(),
            detail: "it was killed".into(),
            at: Some(TIME),
            exit_code: None,
        }),
        restarts: 2,
        next_start_at: Some(TIME),
        network: Some(v1::Network {
            kind: v1::NetworkKind::User.into(),
            no_egress: true,
            egress: None,
        }),
        publish: vec![22, 80],
        self_fork: 9,
        unready: v1::Unready::Hold.into(),
        settings: [("role".to_owned(), "db".to_owned())].into(),
        index: 0,
        count: 3,
        failed_steps: vec!["clock: refused".into()],
        guest: Some(v1::GuestInfo {
            agent: v1::GuestAgent::Forkypig.into(),
            agent_version: "0.1.0".into(),
            os: "tiny".into(),
            kernel: "6.12".into(),
            hostname: "demo-1".into(),
            addresses: vec!["10.0.2.15".into()],
            memory_bytes: 9,
            available_bytes: 8,
            oom_kills: 1,
            oom_victims: vec!["dd (7)".into()],
        }),
        ports: vec![v1::PublishedPort {
            guest_port: 80,
            address: "10.0.0.2".into(),
            port: 40_001,
        }],
        family: "01B".into(),
        by_guest: true,
        snapshots: Some(v1::SnapshotSchedule {
            every_ms: 300_000,
            keep: 3,
            replicas: 2,
            next_at: None,
        }),
        on_host_loss: v1::OnHostLoss::Restore.into(),
        restore_point: "01D".into(),
        restore_point_at: Some(TIME),
        restored: Some(v1::Restored {
            from: "host-a".into(),
            snapshot: "01C".into(),
            captured_at: Some(TIME),
            heard_at: Some(TIME),
            restored_at: Some(TIME),
            lost_ms: 12_000,
        }),
        owner: "ann".into(),
        sharing: Some(v1::Sharing {
            everyone: false,
            owners: vec!["bob".into()],
        }),
        parent_hidden: false,
        devices: Default::default(),
        layers: Default::default(),
        wanted_devices: Default::default(),
        ..v1::Vm::default()
    });
    // In two parts, because one would exceed the macro's recursion limit.
    let mut expected = json!({
        "id": "01A", "name": "demo-1", "node": "host-b", "state": "failed", "reason": "QEMU was killed", "image": "tiny",
        "parent": "01B", "parentName": "demo", "snapshot": "01C", "pid": 42, "memoryBytes": 268_435_456, "cpus": 1,
        "diskBytes": 2_147_483_648_u64, "accelerator": "tcg", "cpuModel": "max", "machine": "microvm", "labels": {},
        "createdAt": "2023-11-14T22:13:20.250Z", "expiresAt": "2023-11-14T22:13:20.250Z", "lease": "", "generation": 4, "power": "running",
        "warnings": ["no user of its own"],
        "limits": {"cpuPercent": 150, "memoryBytes": 536_870_912, "pids": 0},
        "memoryUse": {"privateBytes": 3, "sharedBytes": 2, "mergedBytes": 1, "mergeProfitBytes": -1},
        "restart": "on-failure",
        "ending": {"cause": "out-of-memory", "detail": "it was killed", "at": "2023-11-14T22:13:20.250Z", "exitCode": null},
        "restarts": 2, "nextStartAt": "2023-11-14T22:13:20.250Z",
    });
    let guest = json!({
        "network": {"kind": "user", "noEgress": true}, "publish": [22, 80], "selfFork": 9, "unready": "hold",
        "settings": {"role": "db"}, "index": 0, "count": 3, "failedSteps": ["clock: refused"],
        "guest": {"agent": "forkypig", "agentVersion": "0.1.0", "os": "tiny", "kernel": "6.12", "hostname": "demo-1",
                  "addresses": ["10.0.2.15"], "memoryBytes": 9, "availableBytes": 8,
                  "oomKills": 1, "oomVictims": ["dd (7)"]},
        "ports": [{"guestPort": 80, "address": "10.0.0.2", "port": 40_001}],
        "family": "01B", "byGuest": true, "snapshots": {"everyMs": 300_000, "keep": 3, "replicas": 2, "nextAt": null},
        "group": "app", "groupNumber": 2, "groupAddress": "10.87.0.2",
        "owner": "ann", "sharing": {"everyone": false, "owners": ["bob"]}, "parentHidden": false,
        "ha": "restore", "restorePoint": "01D", "restorePointAt": "2023-11-14T22:13:20.250Z",
        "restored": {"from": "host-a", "snapshot": "01C", "capturedAt": "2023-11-14T22:13:20.250Z", "heardAt": "2023-11-14T22:13:20.250Z", "restoredAt": "2023-11-14T22:13:20.250Z", "lostMs": 12_000},
    });
    let fields = expected.as_object_mut().unwrap();
    fields.extend(guest.as_object().unwrap().clone());
    check_json(&vm, &expected);
    let wide = vm.cells(true);
    for cell in [
        "user,no-egress,22,80",
        "restored after the loss of host-a; 12 s were lost",
        "0 of 3",
        "role=db",
        "clock: refused",
    ] {
        assert!(
            wide.iter().any(|found| found.contains(cell)),
            "{cell} in {wide:?}"
        );
    }
}

#[test]
fn the_summary_has_maxima_rate_limits_and_volumes() {
    let vm = VmView::from(v1::Vm {
        max_cpus: 4,
        max_memory_bytes: 4 << 30,
        rates: Some(v1::Rates {
            disk_operations: Some(500),
            disk_bytes: None,
            network_bytes: Some(10 << 20),
        }),
        volumes: vec![v1::VolumeMount {
            path: "/data".into(),
            volume: "samples".into(),
            read_only: true,
        }],
        ..Default::default()
    });

    let mut text = Vec::new();
    output::summary(&mut text, &vm).unwrap();
    let text = String::from_utf8(text).unwrap();

    for fact in [
        "4 CPUs, 4G\n",
        "disk 500 IOPS, network 10M/s\n",
        "/data=samples:ro\n",
    ] {
        assert!(text.contains(fact), "{text}");
    }
}

#[test]
fn an_exit_code_is_printed() {
    let vm = VmView::from(v1::Vm {
        ending: Some(v1::Ending {
            cause: v1::EndCause::Exited.into(),
            exit_code: Some(3),
            ..Default::default()
        }),
        ..Default::default()
    });
    assert_eq!(vm.ending.as_ref().unwrap().exit_code, Some(3));
    assert!(vm.cells(true).contains(&"exited 3".to_owned()));
}

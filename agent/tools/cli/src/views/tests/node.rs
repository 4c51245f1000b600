//! Tests of what is printed about nodes.

use proto::v1;
use serde_json::json;

use super::{TIME, check_json};
use crate::views::node::{NodeView, removal_lines};

#[test]
fn a_removed_node_is_printed() {
    let removed = v1::DeleteNodeResponse {
        id: 3,
        name: "host-c".into(),
        vms: vec!["web".into(), "db".into()],
        snapshots: vec![],
        images: vec!["tiny".into()],
        rolled_back_vms: vec!["app".into()],
        volumes: vec!["work".into()],
    };
    assert_eq!(
        removal_lines(&removed),
        [
            "host-c was removed from the cluster.",
            "  given up: VMs web, db",
            "  given up: images tiny",
            "  given up: volumes work",
            "  suspended in their last state that has a copy: VMs app",
        ]
    );
    check_json(
        &removed,
        &json!({
            "id": 3, "name": "host-c", "vms": ["web", "db"], "snapshots": [], "images": ["tiny"],
            "rolledBackVms": ["app"], "volumes": ["work"],
        }),
    );
}

#[test]
fn a_node_is_printed() {
    let capacity = v1::NodeCapacity {
        features: Vec::new(),
        cpus: 2,
        memory_bytes: 1 << 34,
        qemu_version: "10.0.2".into(),
        accelerators: vec!["tcg".into()],
        agent_version: "0.1.0".into(),
        newest_version: 1,
        processor: "a processor".into(),
        problems: vec![],
    };
    let node = NodeView::from(v1::Node {
        queued_requests: 0,
        id: 2,
        name: "host-b".into(),
        address: "10.0.0.2:7400".into(),
        state: v1::NodeState::Online.into(),
        schedulable: true,
        role: v1::NodeRole::Voter.into(),
        leader: false,
        labels: [("rack".to_owned(), "7".to_owned())].into(),
        created_at: Some(TIME),
        capacity: Some(capacity),
        vms: 3,
        room: Some(v1::NodeRoom {
            free_memory_bytes: 1 << 33,
            free_disk_bytes: 1 << 35,
            promised_memory_bytes: 1 << 32,
        }),
        drain: Some(v1::NodeDrain {
            since: Some(TIME),
            moving: vec!["a".into()],
            stays: vec![v1::StayingVm {
                vm: "b".into(),
                reason: "no room".into(),
            }],
            snapshots: vec!["gold".into()],
            images: vec!["tiny".into()],
            suspends: false,
            copy_problem: String::new(),
            volumes: vec!["work".into()],
            host_volumes: vec!["models".into()],
            volume_problem: String::new(),
            done: false,
        }),
        ephemeral: false,
    });
    check_json(
        &node,
        &json!({
            "id": 2, "name": "host-b", "address": "10.0.0.2:7400", "state": "online", "schedulable": true,
            "role": "voter", "leader": false, "labels": {"rack": "7"}, "createdAt": "2023-11-14T22:13:20.250Z", "vms": 3,
            "capacity": {"cpus": 2, "memoryBytes": 17_179_869_184_u64, "qemuVersion": "10.0.2", "accelerators": ["tcg"],
                         "agentVersion": "0.1.0", "newestVersion": 1, "processor": "a processor", "problems": []},
            "queuedRequests": 0, "room": {"freeMemoryBytes": 8_589_934_592_u64, "freeDiskBytes": 34_359_738_368_u64, "promisedMemoryBytes": 4_294_967_296_u64},
            "ephemeral": false,
            "drain": {"since": "2023-11-14T22:13:20.250Z", "moving": ["a"], "stays": [{"vm": "b", "reason": "no room"}],
                      "snapshots": ["gold"], "images": ["tiny"], "copyProblem": "", "done": false, "suspends": false,
                      "volumes": ["work"], "hostVolumes": ["models"], "volumeProblem": ""},
        }),
    );
}

//! Placement of VMs and forks on three hosts: by labels, apart from other VMs, spread over zones, and the errors when
//! no host fits.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt as _};

use harness::{
    cluster::{Cluster, TIMEOUT},
    lineage::fork,
    wait_for,
};
use serde_json::Value;

/// Starts three nodes and a guest `web` on the first.
fn cluster() -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_minimal(3)?;
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node1",
    ];
    cluster
        .node(2)
        .fp(&[&create[..], &["--wait"]].concat())?
        .success()?;
    Ok(cluster)
}

/// Counts a fork's children by node.
fn places(fork: &Value) -> BTreeMap<&str, usize> {
    let mut places = BTreeMap::new();
    for child in fork["children"].as_array().into_iter().flatten() {
        let node = child["node"].as_str().unwrap_or_default();
        *places.entry(node).or_default() += 1;
    }
    places
}

fn label(cluster: &Cluster, node: &str, label: &str) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&["node", "label", node, label])?
        .success()
}

#[test]
fn vms_are_placed_by_their_constraints() -> anyhow::Result<()> {
    let cluster = cluster()?;
    label(&cluster, "node2", "disk=ssd")?;
    let create = ["vm", "create", "db", "--image", "minimal"];
    let apart = ["--where", "disk=ssd", "--apart-from", "web", "--wait"];
    let created = cluster.node(3).json(&[&create[..], &apart].concat())?;
    assert_eq!(created["node"], "node2");

    let near = fork(&cluster, 3, &["web", "-n", "2", "--apart-from", "db"])?;
    assert_eq!(places(&near), [("node1", 2)].into());
    let spread = ["web", "-n", "4", "--spread", "--apart-from", "db"];
    let spread = fork(&cluster, 2, &spread)?;
    assert_eq!(places(&spread), [("node1", 2), ("node3", 2)].into());
    let far = fork(&cluster, 1, &["web", "-n", "2", "--where", "disk=ssd"])?;
    assert_eq!(places(&far), [("node2", 2)].into());

    // The children are divided equally between the zones.
    for (node, zone) in [("node1", "east"), ("node2", "east"), ("node3", "west")] {
        label(&cluster, node, &format!("zone={zone}"))?;
    }
    let zones = fork(&cluster, 2, &["web", "-n", "4", "--spread"])?;
    assert_eq!(
        places(&zones),
        [("node1", 1), ("node2", 1), ("node3", 2)].into()
    );

    // With `--apart-from` their own label, at most one of these VMs is placed on each node, also by later forks.
    let single = [
        "fork",
        "web",
        "--label",
        "app=one",
        "--apart-from",
        "app=one",
    ];
    let single = |count: &str| {
        cluster
            .node(3)
            .fp(&[&single[..], &["-n", count, "--spread"]].concat())
    };
    single("2")?.success()?;
    single("2")?.refused(&[
        "cannot place 1 of 2: ",
        " takes one",
        " has a VM with app=one",
    ])?;
    single("1")?.success()?;
    single("1")?.refused(&["cannot place 1 of 1: node1 has a VM with app=one, node2"])?;

    let nowhere = ["fork", "web", "--where", "disk=tape"];
    cluster.node(1).fp(&nowhere)?.refused(&[
        "cannot place 1 of 1: node1 has no label disk=tape, node2 has no label disk=tape, node3",
    ])?;
    let unknown = ["fork", "web", "--spread", "--apart-from", "nobody"];
    cluster.node(1).fp(&unknown)?.refused(&["no VM \"nobody\""])
}

#[test]
fn a_lack_of_memory_is_reported_with_numbers() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    cluster.node_mut(2).terminate()?;
    cluster
        .node_mut(2)
        .set_options(&["--reserve-memory", "64T"]);
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_answers()?;
    cluster.wait_online(3)?;
    let to_second = ["fork", "web", "-n", "3", "--node", "node2"];
    let said = [
        "cannot place 3 of 3: node2 memory 3 short (16 MiB each; 0 MiB are free beyond what is kept back, or memory is short)",
        "--reserve-memory",
    ];
    for node in 1..=3 {
        wait_for("node2's free memory to be known", TIMEOUT, || {
            let shown = cluster.node(node).json(&["node", "show", "node2"])?;
            let free = &shown["room"]["freeMemoryBytes"];
            Ok((*free == 0).then_some(()))
        })?;
    }
    for node in 1..=3 {
        cluster.node(node).fp(&to_second)?.refused(&said)?;
    }
    // Other forks use the nodes that have room.
    let spread = fork(&cluster, 3, &["web", "-n", "4", "--spread"])?;
    assert_eq!(places(&spread), [("node1", 2), ("node3", 2)].into());
    cluster
        .node(1)
        .fp(&["node", "cordon", "node3"])?
        .success()?;
    let apart = ["fork", "web", "-n", "2", "--spread", "--apart-from", "web"];
    cluster.node(2).fp(&apart)?.refused(&[
        "cannot place 2 of 2: node2 memory 2 short",
        "node1 has VM web, node3 is cordoned",
    ])?;
    let create = [
        "vm",
        "create",
        "big",
        "--image",
        "minimal",
        "--apart-from",
        "web",
    ];
    cluster
        .node(1)
        .fp(&create)?
        .refused(&["cannot place 1 of 1: node2 memory 1 short (320 MiB each; "])?;
    // Refused requests created no VMs.
    let listed = cluster.node(1).json(&["vm", "ls"])?;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(5));
    Ok(())
}

#[test]
fn a_host_with_another_qemu_is_not_used() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    let other = cluster.folder().join("other-qemu");
    let script = "#!/bin/sh\n[ \"$1\" = --version ] && exec echo 'QEMU emulator version 99.1.0'\nexec qemu-system-x86_64 \"$@\"\n";
    fs::write(&other, script)?;
    fs::set_permissions(&other, fs::Permissions::from_mode(0o755))?;
    cluster
        .node_mut(2)
        .restart_with(&["--qemu", &other.display().to_string()])?;
    cluster.wait_online(3)?;
    wait_for("node2's QEMU version to be known", TIMEOUT, || {
        let said = cluster.node(3).fp(&["fork", "web", "--node", "node2"])?;
        Ok(said.err.contains("99.1.0").then_some(()))
    })?;
    let said = ["node2 has QEMU 99.1.0, and QEMU ", " captured it"];
    let far = ["fork", "web", "-n", "2", "--node", "node2"];
    cluster.node(1).fp(&far)?.refused(&said)?;
    let moved = ["vm", "move", "web", "--node", "node2"];
    cluster.node(2).fp(&moved)?.refused(&said)?;
    // Nodes with a suitable QEMU have enough room for other forks.
    let spread = fork(&cluster, 2, &["web", "-n", "4", "--spread"])?;
    assert_eq!(places(&spread), [("node1", 2), ("node3", 2)].into());
    let moved = cluster.node(2).json(&["vm", "move", "web"])?;
    assert_eq!(moved["vm"]["node"], "node3");
    // Now no node is suitable.
    for node in ["node1", "node3"] {
        cluster.node(1).fp(&["node", "cordon", node])?.success()?;
    }
    let near = ["fork", "web", "-n", "3", "--spread"];
    cluster.node(1).fp(&near)?.refused(&[
        "cannot place 3 of 3",
        said[0],
        "node1 is cordoned",
        "node3 is cordoned",
    ])
}

//! Copies of snapshots on several hosts: made in the background, replaced when a host is lost, and usable for forks.

use std::collections::BTreeSet;

use harness::{
    cluster::{Cluster, TIMEOUT},
    copies, wait_for,
};
use serde_json::Value;

fn names(listed: &Value) -> BTreeSet<&str> {
    let names = listed.as_array().into_iter().flatten();
    names.filter_map(Value::as_str).collect()
}

#[test]
fn copies_of_snapshots_are_made_replaced_and_forked() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    for node in 1..=3 {
        cluster
            .node_mut(node)
            .restart_with(&["--lost-after", "5s"])?;
        cluster.wait_online(3)?;
    }
    cluster.import_minimal("fp.pulse")?;
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node1",
    ];
    cluster.node(2).fp(&create)?.success()?;
    cluster.wait_vm(2, "web", "running")?;
    cluster.wait_pulses("web", 2)?;

    // If the requested number of copies is impossible, no snapshot is created.
    let node = cluster.node(2);
    node.fp(&["node", "cordon", "node2"])?.success()?;
    let capture = ["snapshot", "create", "web", "gold", "--wait", "--replicas"];
    node.fp(&[&capture[..], &["3"]].concat())?.refused(&[
        "cannot keep 3 copies: 2 of 3 nodes can hold one; node2 is cordoned",
        "fewer copies",
    ])?;
    let listed = node.json(&["snapshot", "ls"])?;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(0));
    let made = node.json(&[&capture[..], &["2"]].concat())?;
    assert_eq!(
        (&made["safety"], &made["copiesOnDisk"], &made["replicas"]),
        (&"replicated".into(), &2.into(), &2.into()),
        "{made}"
    );
    assert_eq!(names(&made["nodes"]), BTreeSet::from(["node1", "node3"]));
    node.fp(&["node", "uncordon", "node2"])?.success()?;
    let table = node.fp(&["snapshot", "ls"])?.out;
    assert!(table.contains("replicated  2/2"), "{table}");
    // Change the number of copies later.
    let more = ["snapshot", "replicate", "web@gold", "--replicas"];
    node.fp(&[&more[..], &["4"]].concat())?
        .refused(&["cannot keep 4 copies: 3 of 3 nodes can hold one"])?;
    let other = node.json(&["snapshot", "create", "web", "silver"])?;
    assert_eq!(other["replicas"], 0);
    let silver = [
        "snapshot",
        "replicate",
        "silver",
        "--replicas",
        "3",
        "--wait",
    ];
    let silver = node.json(&silver)?;
    assert_eq!(names(&silver["nodes"]).len(), 3, "{silver}");
    copies::agree(&cluster)?;

    // Copies on a lost host are made again on another host.
    cluster.node_mut(3).kill()?;
    let replaced = wait_for("a new copy in place of the lost one", TIMEOUT, || {
        let shown = cluster.node(2).json(&["snapshot", "show", "@gold"])?;
        let copies = names(&shown["copies"]) == BTreeSet::from(["node1", "node2"]);
        Ok((copies && shown["safety"] == "replicated").then_some(shown))
    })?;
    assert_eq!(names(&replaced["nodes"]).len(), 3, "{replaced}");
    // If no other node can take the copy, the lost host stays assigned.
    let shown = cluster.node(2).json(&["snapshot", "show", "@silver"])?;
    assert_eq!(names(&shown["copies"]).len(), 3, "{shown}");
    cluster.node_mut(3).start()?;
    cluster.node_mut(3).wait_answers()?;
    cluster.wait_online(3)?;
    copies::agree(&cluster)?;

    // The host that captured the snapshot is lost, too.
    cluster.node_mut(1).kill()?;
    wait_for("a leader to report the lost host", TIMEOUT, || {
        let listed = cluster.node(3).fp(&["node", "ls", "-o", "json"])?.json();
        let states = listed
            .ok()
            .map(|list| [0, 1, 2].map(|node| list["items"][node]["state"].clone()));
        Ok(states.filter(|states| *states == ["offline", "online", "online"]))
    })?;
    let fork = ["fork", "@gold", "--name", "again", "--node", "node2"];
    cluster.node(3).fp(&fork)?.success()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_pulses("again", 2)
}

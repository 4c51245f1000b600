//! Requests that wait for room, and the phases of operations.

use std::thread;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    memory::NO_FREE_MEMORY,
    wait_for,
};

const CREATE: [&str; 7] = [
    "vm", "create", "--image", "minimal", "--node", "node1", "--wait",
];

/// Sends `request` through node2 with a queue, and calls `make_room` once node1 sees it waiting.
fn queued(
    cluster: &mut Cluster,
    request: &[&str],
    make_room: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let address = cluster.node(2).address();
    let request = [request, &["--queue", "90s"]].concat();
    thread::scope(|scope| {
        let client = scope.spawn(|| fpagent::run(Some(&address), &request));
        wait_queue(cluster, 1)?;
        make_room(cluster)?;
        client
            .join()
            .ok()
            .context("the client panicked")??
            .success()
    })?;
    wait_queue(cluster, 0)
}

fn wait_queue(cluster: &Cluster, length: u32) -> anyhow::Result<()> {
    wait_for(&format!("{length} queued requests"), TIMEOUT, || {
        Ok((cluster.node(1).json(&["status"])?["queuedRequests"] == length).then_some(()))
    })
}

#[test]
fn requests_wait_for_room_only_if_they_ask_and_can_ever_fit() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(2)?;
    let fork = ["fork", "parent", "--name", "child", "--request-id", "once"];
    for request in [&[&CREATE[..], &["parent"]].concat()[..], &fork] {
        cluster
            .node(1)
            .fp(&["node", "cordon", "node1"])?
            .success()?;
        queued(&mut cluster, request, |cluster| {
            cluster
                .node(1)
                .fp(&["node", "uncordon", "node1"])?
                .success()
        })?;
    }

    let node = cluster.node(1);
    node.fp(&["vm", "suspend", "child"])?.success()?;
    node.fp(&["node", "cordon", "node1"])?.success()?;
    node.fp(&[&fork[..], &["--queue", "90s"]].concat())?
        .success()?;
    node.fp(&["fork", "parent"])?.refused(&["cordoned"])?;
    node.fp(&["fork", "parent", "--queue", "1s"])?
        .refused(&["no capacity for", "cordoned"])?;
    node.fp(&["fork", "parent", "--where", "gpu=yes", "--queue", "50m"])?
        .refused(&["cannot place", "gpu"])?;

    // Otherwise the VM would resume there.
    node.fp(&["node", "cordon", "node2"])?.success()?;
    cluster.node_mut(1).restart_with(&NO_FREE_MEMORY)?;
    cluster.wait_online(2)?;
    queued(&mut cluster, &["vm", "resume", "child"], |cluster| {
        cluster.node_mut(1).restart_with(&[])
    })?;
    assert_eq!(cluster.vm(1, "child")?["state"], "running");
    Ok(())
}

#[test]
fn any_node_shows_the_phases_of_an_operation() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(2)?;
    cluster
        .node(1)
        .fp(&[&CREATE[..], &["parent"]].concat())?
        .success()?;
    let fork = cluster.node(1).json(&["fork", "parent"])?;

    let operation = cluster.node(2).json(&[
        "op",
        "show",
        fork["operation"].as_str().context("no operation")?,
    ])?;

    let phases = operation["phases"].as_array().context("no phases")?;
    let names: Vec<_> = phases.iter().map(|phase| &phase["name"]).collect();
    assert_eq!(
        names,
        ["commit", "queue", "capture", "load", "start", "report"]
    );
    assert!(phases.iter().all(|phase| phase["node"] == "node1"));
    Ok(())
}

//! Work moves off a node that stops answering, or ends with an error.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent::with_failpoints,
    requests::Request,
    soundness::{items, settled},
    space::json,
    task_images::fp,
    wait_for,
};
use os::failpoint::KILL;
use rustix::process::Signal;

const FORK: &str = "fork @seed -n 3 --spread --name child";

/// Three nodes with failpoints. The first has the image `minimal`.
fn start() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start_running(3, with_failpoints())?.with_single_copies()?;
    cluster.import_minimal("")?;
    Ok(cluster)
}

/// Three nodes, each of which has the snapshot `seed`.
fn with_snapshot() -> anyhow::Result<Cluster> {
    let cluster = start()?;
    fp(
        &cluster,
        "vm create seed --image minimal --node node1 --wait",
    )?;
    fp(&cluster, "snapshot create seed seed --replicas 3 --wait")?;
    fp(&cluster, "vm rm --force seed")?;
    cluster.wait_all_voters()?;
    Ok(cluster)
}

fn count_on_third(cluster: &Cluster) -> anyhow::Result<usize> {
    Ok(items(cluster, "vm")?
        .iter()
        .filter(|vm| vm["node"] == "node3")
        .count())
}

#[test]
fn forks_start_elsewhere_if_their_node_dies_before_the_claim() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    cluster.node(3).arm("fork.unclaimed", KILL)?;

    fp(&cluster, FORK)?;
    assert!(cluster.node(3).was_reached());
    assert_eq!(count_on_third(&cluster)?, 0);

    cluster.node_mut(3).kill()?;
    cluster.node_mut(3).start()?;
    cluster.wait_online(3)?;
    settled(&cluster)
}

#[test]
fn a_claimed_fork_waits_for_its_node() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    cluster.node(3).arm("fork.claimed", KILL)?;

    let request = Request::begin(&cluster, 1, &Vec::from_iter(FORK.split(' ')));
    wait_for("node3 to be offline", TIMEOUT, || {
        Ok((json(&cluster, "node show node3")?["state"] == "offline").then_some(()))
    })?;
    cluster.node_mut(3).kill()?;
    cluster.node_mut(3).start()?;

    request.answer()?.success()?;
    assert_eq!(count_on_third(&cluster)?, 1);
    settled(&cluster)
}

#[test]
fn a_node_that_hangs_loses_its_new_vms_and_fails_other_requests() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    cluster.node_mut(1).restart_with(&["--lost-after", "5s"])?;
    cluster.wait_online(3)?;
    fp(&cluster, "fork @seed --node node3 --name bound")?;

    let pid = cluster.node(3).pid().context("no agent")?;
    signal(pid, Signal::STOP)?;
    fp(&cluster, "fork @seed -n 6 --spread --paused --name child")?;
    assert_eq!(count_on_third(&cluster)?, 1);
    let answer = cluster
        .node(1)
        .fp(&["vm", "pause", "bound", "--timeout", "30s"])?;
    assert!(answer.err.contains("node rm --force node3"), "{answer:?}");

    signal(pid, Signal::CONT)?;
    cluster.wait_vm(1, "bound", "paused")?;
    settled(&cluster)
}

#[test]
fn a_new_vm_fails_if_its_image_is_lost_before_it_has_arrived() -> anyhow::Result<()> {
    let cluster = start()?;
    cluster.wait_all_voters()?;
    cluster.node(1).arm("transfer.part-read", KILL)?;

    let second = cluster.node(2);
    second
        .fp(&[
            "vm", "create", "late", "--image", "minimal", "--node", "node2",
        ])?
        .success()?;
    wait_for("node1 to die", TIMEOUT, || {
        Ok(cluster.node(1).was_reached().then_some(()))
    })?;
    second.fp(&["node", "rm", "--force", "node1"])?.success()?;

    let failed = cluster.wait_vm(2, "late", "failed")?;
    assert!(
        failed.to_string().contains("was lost with a node"),
        "{failed}"
    );
    Ok(())
}

#[test]
fn a_resume_waits_for_the_only_node_with_its_files() -> anyhow::Result<()> {
    let cluster = with_snapshot()?;
    fp(&cluster, "fork @seed --node node3 --name sleeper")?;
    fp(&cluster, "vm suspend sleeper")?;
    let pid = cluster.node(3).pid().context("no agent")?;
    signal(pid, Signal::STOP)?;

    let request = Request::begin(&cluster, 1, &["vm", "resume", "sleeper"]);
    wait_for("node3 to be offline", TIMEOUT, || {
        Ok((json(&cluster, "node show node3")?["state"] == "offline").then_some(()))
    })?;
    // The leader looks at the work of offline nodes once a second.
    std::thread::sleep(std::time::Duration::from_millis(1500));
    signal(pid, Signal::CONT)?;

    request.answer()?.success()
}

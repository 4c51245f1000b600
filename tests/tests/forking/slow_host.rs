//! Operations end, and can be cancelled, on a host that is much slower than its guest. Slow syncs, copies and links stand
//! in for a guest that writes gigabytes a second.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::with_failpoints,
    gateway::Gateways,
    guests::{boot, shell},
    requests::Request,
    starters::fp,
    task_images::{e2b, sandbox},
    wait_for,
};

const FLUSH: &str = "capture.flushing";
const COPY: &str = "capture.chunk-copied";
/// A delay of each chunk with which no copy ends within the time limits of a test.
const ENDLESS_COPY_MS: u64 = 5000;

/// Starts a node with guests that rewrite their memory and their disks. A first capture copies nothing, so each has had one.
fn cluster_with_writers(names: &[&str], options: &[&str]) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start_running(1, with_failpoints())?;
    cluster.import("guest", "fp.churn=96 fp.churn-disk")?;
    for name in names {
        boot(&cluster, 1, &[(name, options)])?;
        fp(&cluster, &format!("snapshot create {name} first-of-{name}"))?;
        is_intact(&cluster, name)?;
    }
    Ok(cluster)
}

/// The two writers check each page and block before they overwrite it, and end at a wrong one.
fn is_intact(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    shell(cluster, 1, vm, "sleep 2; [ $(pidof fptest | wc -w) = 2 ]").map(drop)
}

/// Begins a command, and waits until its capture is in a slow step. Returns the command and its operation.
fn begin_slowly(
    cluster: &Cluster,
    step: &str,
    milliseconds: u64,
    command: &str,
) -> anyhow::Result<(Request, String)> {
    let node = cluster.node(1);
    node.slow_down(step, milliseconds)?;
    let begun = Request::begun(cluster, 1, &Vec::from_iter(command.split(' ')))?;
    wait_for(step, TIMEOUT, || Ok(node.was_reached().then_some(())))?;
    Ok(begun)
}

#[test]
fn a_fork_ends_despite_slow_syncs() -> anyhow::Result<()> {
    let cluster = cluster_with_writers(&["parent"], &[])?;
    let node = cluster.node(1);

    node.slow_down(FLUSH, 700)?;
    let fork = node.json(&["fork", "parent", "--name", "child"])?;
    assert!(node.was_reached());

    let paused_bytes = fork["capture"]["pausedBytes"]
        .as_u64()
        .context("no bytes")?;
    assert!(paused_bytes <= 32 << 20, "{fork}");
    is_intact(&cluster, "child")?;
    is_intact(&cluster, "parent")
}

#[test]
fn a_fork_of_a_group_ends_despite_slow_syncs_and_copies() -> anyhow::Result<()> {
    let cluster = cluster_with_writers(&["db", "web"], &["--group", "shop"])?;
    let node = cluster.node(1);

    // The sync takes longer than a paused member waits for the others.
    for (step, milliseconds) in [(FLUSH, 6000), (COPY, 10)] {
        node.slow_down(step, milliseconds)?;
        fp(&cluster, "group fork shop --name copy")?;
        assert!(node.was_reached());
        node.disarm()?;

        for vm in harness::soundness::items(&cluster, "vm")? {
            is_intact(&cluster, vm["name"].as_str().context("no name")?)?;
        }
        fp(&cluster, "group rm --force copy")?;
    }
    Ok(())
}

#[test]
fn a_capture_is_cancelled_in_each_slow_step() -> anyhow::Result<()> {
    let cluster = cluster_with_writers(&["parent"], &[])?;

    for (step, milliseconds, command) in [
        (FLUSH, 3_600_000, "fork parent"),
        (COPY, ENDLESS_COPY_MS, "fork parent"),
        (
            COPY,
            ENDLESS_COPY_MS,
            "snapshot create parent late --mode paused",
        ),
        (COPY, ENDLESS_COPY_MS, "vm suspend parent"),
    ] {
        let (request, operation) = begin_slowly(&cluster, step, milliseconds, command)?;
        fp(&cluster, &format!("op cancel {operation}"))?;
        request.answer()?.refused(&["cancelled"]).context(command)?;
        is_intact(&cluster, "parent").context(command)?;
    }

    // The cancelled captures have lost none of the guest's writes.
    cluster.node(1).disarm()?;
    fp(&cluster, "fork parent --name child")?;
    is_intact(&cluster, "child")
}

#[test]
fn a_vm_is_deleted_during_its_capture() -> anyhow::Result<()> {
    let cluster = cluster_with_writers(&["parent"], &[])?;

    let (request, _) = begin_slowly(&cluster, COPY, ENDLESS_COPY_MS, "fork parent")?;
    fp(&cluster, "vm rm --force parent")?;
    request.answer()?.refused(&["deleted"])?;
    wait_for("all processes to end", TIMEOUT, || {
        Ok(cluster.processes()?.is_empty().then_some(()))
    })
}

#[test]
fn a_client_of_e2b_waits_for_a_slow_suspension() -> anyhow::Result<()> {
    let gateways = Gateways::of(cluster_with_writers(&["parent"], &[])?, &[])?;
    let cluster = &gateways.cluster;
    fp(cluster, "vm rm --force parent")?;
    let vm = sandbox(&gateways, "first-of-parent")?;

    // Longer than the gateway waits for other operations.
    let command = format!("vm suspend {vm} --timeout 5m");
    let (suspension, _) = begin_slowly(cluster, FLUSH, 50_000, &command)?;
    cluster.node(1).disarm()?;
    let connect = "Sandbox.connect(Sandbox.list().next_items()[0].sandbox_id, request_timeout=300)";
    e2b(&gateways, connect)?;

    suspension.answer()?.success()?;
    assert_eq!(cluster.vm(1, &vm)?["state"], "running");
    is_intact(cluster, &vm)
}

#[test]
fn a_guest_that_outruns_the_link_is_moved_with_a_longer_pause() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_guest()?;
    boot(&cluster, 1, &[("web", &["--node", "node2"])])?;
    cluster
        .node_mut(2)
        .restart_with(&["--transfer-rate", "2M"])?;
    cluster.wait_online(2)?;

    // 72 MiB that do not compress need 36 s on this link. Even a starved guest rewrites them within such a round.
    let writer = "dd if=/dev/urandom of=/run/noise bs=1M count=8 iflag=fullblock
        rewrite() {
            for at in $(seq 0 8 64); do dd if=/run/noise of=/root/noise bs=1M seek=$at oflag=direct conv=notrunc; done
        }
        rewrite || exit
        (while sleep 5; do rewrite; done) >/dev/null 2>&1 &
        echo $! >/run/writer";
    shell(&cluster, 1, "web", writer)?;

    let moved = cluster
        .node(1)
        .json(&["vm", "move", "web", "--timeout", "9m"])?;
    assert_eq!(moved["vm"]["node"], "node1");
    assert!(moved["pauseMs"].as_f64() > Some(30_000.0), "{moved}");
    shell(&cluster, 1, "web", "kill $(cat /run/writer)").map(drop)
}

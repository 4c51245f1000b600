//! A guest that writes faster than its memory is copied gets a short pause all the same. A failpoint makes the copy slow.

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    fpagent::with_failpoints,
    guests::{ready, shell},
    processes::{forget_peak, memory},
};

const MIB: u64 = 1 << 20;

#[test]
fn a_guest_that_outruns_the_copy_is_slowed_down() -> anyhow::Result<()> {
    let cluster = Cluster::start_running(1, with_failpoints())?;
    cluster.import("tiny", "fp.churn=160")?;
    let node = cluster.node(1);
    node.fp(&[
        "vm", "create", "parent", "--image", "tiny", "--memory", "384M",
    ])?
    .success()?;
    ready(&cluster, 1, "parent")?;
    node.fp(&["snapshot", "create", "parent", "first"])?
        .success()?;

    let agent = node.pid().context("the agent has ended")?;
    forget_peak(agent)?;
    let (_, before) = memory(agent)?;
    node.slow_down("capture.chunk-copied", 10)?;
    shell(&cluster, 1, "parent", "sleep 2")?;
    let fork = node.json(&["fork", "parent", "--name", "fork", "--timeout", "5m"])?;
    let (peak, _) = memory(agent)?;

    let capture = &fork["capture"];
    eprintln!(
        "the agent grew by {} MiB; {capture}",
        peak.saturating_sub(before) / MIB
    );
    assert!(
        capture["note"].to_string().contains("slowed down"),
        "{capture}"
    );
    assert!(
        capture["pausedBytes"].as_u64().context("no bytes")? <= 16 * MIB,
        "{capture}"
    );
    assert!(
        peak < before + 48 * MIB,
        "the agent grew from {before} to {peak} bytes"
    );

    // The writer checks each page before it overwrites it, and ends at a wrong one.
    for vm in ["parent", "fork"] {
        shell(&cluster, 1, vm, "sleep 3; pidof fptest")?;
    }
    Ok(())
}

//! Under KVM, a fork gets huge pages when it works, and not before. `deploy/test-hosts.sh kvm` runs this there.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    guests::{ready, shell},
    processes::field,
};

fn huge_bytes(cluster: &Cluster, vm: &str) -> anyhow::Result<u64> {
    let pid = cluster.vm(1, vm)?["pid"].as_u64().context("no process")?;
    field(
        &fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?,
        "AnonHugePages",
    )
}

/// Writes a new file of 96 MiB in the fork's memory.
fn fills_huge_pages(cluster: &Cluster, file: &str) -> anyhow::Result<bool> {
    shell(
        cluster,
        1,
        "fork",
        &format!("dd if=/dev/zero of=/m/{file} bs=1M count=96"),
    )?;
    Ok(huge_bytes(cluster, "fork")? >= 32 << 20)
}

#[test]
fn only_a_fork_that_works_gets_huge_pages() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    cluster
        .node(1)
        .fp(&[
            "vm", "create", "parent", "--image", "guest", "--memory", "512M",
        ])?
        .success()?;
    ready(&cluster, 1, "parent")?;
    let is_emulated = cluster.vm(1, "parent")?["emulated"] == true;
    shell(&cluster, 1, "parent", "mkdir /m && mount -t tmpfs m /m")?;
    cluster
        .node(1)
        .fp(&["fork", "parent", "--name", "fork", "--timeout", "5m"])?
        .success()?;

    shell(&cluster, 1, "fork", "true")?;
    assert_eq!(huge_bytes(&cluster, "fork")?, 0);

    assert_eq!(fills_huge_pages(&cluster, "first")?, !is_emulated);

    for verb in ["suspend", "resume"] {
        cluster
            .node(1)
            .fp(&["vm", verb, "fork", "--timeout", "5m"])?
            .success()?;
    }
    assert_eq!(fills_huge_pages(&cluster, "second")?, !is_emulated);
    Ok(())
}

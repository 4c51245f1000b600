//! What a guest touches first is recorded, travels with its snapshot, and is fetched ahead.

use std::fs;

use harness::{
    buckets::{self, TestBucket},
    cluster::{Cluster, TIMEOUT},
    early_fetches::EarlyFetches,
    guests, memory,
    space::json,
    wait_for,
};

/// Starts a cluster with the snapshot `template` of a booted VM, and its fork `sandbox`. Both are on the first node.
fn with_sandbox(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(nodes)?.with_single_copies()?;
    cluster.import_guest()?;
    guests::boot(&cluster, 1, &[("booted", &["--node", "node1"])])?;
    memory::snapshot(&cluster, "booted", "template")?;
    json(&cluster, "vm rm --force booted")?;
    wait_sets(&cluster, 1, 0)?;

    json(&cluster, "fork @template --name sandbox --node node1")?;
    Ok(cluster)
}

fn wait_sets(cluster: &Cluster, node: usize, count: usize) -> anyhow::Result<()> {
    let folder = cluster.node(node).data.join("working-sets");
    wait_for(
        &format!("node {node} to have {count} working sets"),
        TIMEOUT,
        || Ok((fs::read_dir(&folder)?.count() == count).then_some(())),
    )
}

#[test]
fn a_guest_that_resumes_from_the_store_has_most_pages_fetched_ahead() -> anyhow::Result<()> {
    let cluster = with_sandbox(1)?;
    let digest = memory::write(&cluster, "sandbox", "work", 8)?;
    json(&cluster, "vm suspend sandbox")?;
    let bucket = TestBucket::folder()?;
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;

    let empty = bucket.rebuild(1, &["--trial"])?;
    json(&empty, "vm resume sandbox")?;
    assert_eq!(memory::digest(&empty, "sandbox")?, digest);

    let fetches = EarlyFetches::of(&empty)?;
    assert!(
        fetches.predicted > 20 && fetches.awaited < fetches.predicted / 2,
        "{fetches:?}"
    );
    Ok(())
}

#[test]
fn a_template_learns_from_its_first_fork_and_a_damaged_set_does_no_harm() -> anyhow::Result<()> {
    let cluster = with_sandbox(2)?;
    wait_sets(&cluster, 1, 1)?;
    let bucket = TestBucket::folder()?;
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;

    let empty = bucket.rebuild(1, &["--trial"])?;
    json(&empty, "fork @template --name new")?;
    let fetches = EarlyFetches::of(&empty)?;

    assert!(fetches.predicted > 10, "{fetches:?}");

    for set in fs::read_dir(cluster.node(1).data.join("working-sets"))? {
        fs::write(set?.path(), "damaged")?;
    }
    // A paused fork records nothing, so the second node's set can only be a copy.
    json(&cluster, "fork @template --name far --node node2 --paused")?;
    wait_sets(&cluster, 2, 1)?;
    json(&cluster, "vm resume far")?;
    assert_eq!(
        guests::shell(&cluster, 1, "far", "echo here")?.trim(),
        "here"
    );

    json(&cluster, "vm rm --force sandbox far")?;
    json(&cluster, "snapshot rm template")?;
    wait_sets(&cluster, 1, 0)?;
    wait_sets(&cluster, 2, 0)
}

#[test]
fn a_fork_on_an_empty_host_learns_from_an_earlier_fork_of_its_booted_parent() -> anyhow::Result<()>
{
    let cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_guest()?;
    guests::boot(&cluster, 1, &[("booted", &["--node", "node2"])])?;
    json(&cluster, "fork booted --name near --node node2")?;
    wait_sets(&cluster, 2, 1)?;
    let digest = memory::write(&cluster, "booted", "work", 8)?;

    json(&cluster, "fork booted --name far --node node1")?;
    let fetches = EarlyFetches::of(&cluster)?;
    assert!(fetches.predicted > 0, "{fetches:?}");
    wait_sets(&cluster, 2, 2)?;
    assert_eq!(memory::digest(&cluster, "far")?, digest);
    Ok(())
}

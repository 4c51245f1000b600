//! Machine types: a `q35` VM is created, forked, forked again and restarted like a `microvm`.

use anyhow::Context as _;
use harness::{cluster::Cluster, pulse};
use test_guest::{history::common_prefix, record::Record};

/// Stops a VM and returns its history from memory. The history on disk must be equal, or one record shorter.
fn history(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<Record>> {
    cluster.node(1).fp(&["vm", "pause", name])?.success()?;
    let vm = cluster.vm(1, name)?;
    let memory = pulse::in_memory(&vm)?;
    cluster
        .node(1)
        .fp(&["vm", "stop", "--force", name])?
        .success()?;
    let disk = pulse::on_disk(cluster.data_of(&vm["node"])?, &vm)?;
    let memory = memory
        .into_iter()
        .find(|records| records[0].run == disk[0].run)
        .context("the run on disk is not in memory")?;
    assert!(memory.starts_with(&disk) && memory.len() - disk.len() <= 1);
    Ok(memory)
}

#[test]
fn a_q35_is_forked_twice_and_restarted() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.import("tiny", "fp.pulse")?;
    let fp = |words: &[&str]| -> anyhow::Result<()> { cluster.node(1).fp(words)?.success() };
    fp(&[
        "vm",
        "create",
        "parent",
        "--image",
        "tiny",
        "--machine",
        "q35",
        "--cpus",
        "2",
        "--wait",
    ])?;
    assert_eq!(cluster.vm(1, "parent")?["machine"], "q35");
    cluster.wait_pulses("parent", 3)?;
    fp(&["fork", "parent", "--name", "child"])?;
    cluster.wait_pulses("child", 2)?;
    fp(&["fork", "child", "--name", "grandchild"])?;
    for name in ["parent", "child", "grandchild"] {
        cluster.wait_pulses(name, 2)?;
    }
    let [parent, child, grandchild] =
        ["parent", "child", "grandchild"].map(|name| history(&cluster, name));
    let (parent, child, grandchild) = (parent?, child?, grandchild?);
    let first = common_prefix(&parent, &child);
    let second = common_prefix(&child, &grandchild);
    assert!(first > 0 && first < parent.len(), "{first}");
    assert!(second > first && second < child.len(), "{second}");

    // A fork's process has no kernel image. Restarting from disk adds one, on the same machine type.
    fp(&["vm", "start", "grandchild"])?;
    let vm = cluster.wait_vm(1, "grandchild", "running")?;
    assert_eq!(vm["machine"], "q35");
    cluster.wait_pulses("grandchild", 2)
}

//! Ready forks: the agent loads children of a snapshot in advance. Requests use them first, they are exact copies, and
//! nothing is left of them.

use std::collections::BTreeSet;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive},
    lineage::{files, fork, histories, names, share_then_differ},
    wait_for,
};

/// Starts `nodes` agents and a guest on the last node, captured as `s`.
fn cluster(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(nodes)?.with_single_copies()?;
    cluster.import_minimal("fp.pulse")?;
    let node = format!("node{nodes}");
    let create = [
        "vm", "create", "parent", "--image", "minimal", "--node", &node, "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    cluster.wait_pulses("parent", 3)?;
    let capture = ["snapshot", "create", "parent", "s"];
    cluster.node(1).fp(&capture)?.success()?;
    Ok(cluster)
}

fn wait_ready(cluster: &Cluster, count: u64) -> anyhow::Result<()> {
    wait_for(&format!("{count} forks to be ready"), TIMEOUT, || {
        let shown = cluster.node(1).json(&["snapshot", "show", "s"])?;
        Ok((shown["ready"] == count).then_some(()))
    })
}

fn warm(cluster: &Cluster, count: u64) -> anyhow::Result<()> {
    let number = count.to_string();
    let node = cluster.node(1);
    node.fp(&["snapshot", "warm", "s", "-n", &number])?
        .success()?;
    wait_ready(cluster, count)
}

fn processes(cluster: &Cluster) -> anyhow::Result<BTreeSet<u32>> {
    Ok(cluster.processes()?.into_iter().collect())
}

/// Returns the processes of all VMs.
fn of_vms(cluster: &Cluster) -> anyhow::Result<BTreeSet<u32>> {
    let list = cluster.node(1).json(&["vm", "ls"])?;
    let pids = list["items"].as_array().context("no items")?.iter();
    Ok(pids
        .filter_map(|vm| vm["pid"].as_u64())
        .filter(|pid| *pid != 0)
        .map(|pid| pid as u32)
        .collect())
}

/// Waits until only VMs and `ready` ready forks have processes and directories.
fn wait_nothing_else(cluster: &Cluster, ready: usize) -> anyhow::Result<()> {
    wait_for(
        "all other processes and files to be removed",
        TIMEOUT,
        || {
            let vms = cluster.node(1).json(&["vm", "ls"])?;
            let vms = vms["items"].as_array().context("no items")?.len();
            let folders = files(cluster)?
                .into_iter()
                .filter(|file| file.contains("/vms/"))
                .count();
            let there = processes(cluster)?.len();
            Ok((there == vms + ready && folders == vms + ready).then_some(()))
        },
    )
    .with_context(|| format!("{:?}", files(cluster)))
}

/// Deletes `vms`, the snapshot and the image, and waits until no file or process is left.
fn nothing_is_left(cluster: &Cluster, vms: &[&str]) -> anyhow::Result<()> {
    let node = cluster.node(1);
    node.fp(&[&["vm", "rm", "--force"], vms].concat())?
        .success()?;
    node.fp(&["snapshot", "rm", "s"])?.success()?;
    node.fp(&["image", "rm", "minimal"])?.success()?;
    wait_for("all files and processes to be removed", TIMEOUT, || {
        Ok((cluster.processes()?.is_empty() && files(cluster)?.is_empty()).then_some(()))
    })
    .with_context(|| format!("left: {:?}", files(cluster)))
}

#[test]
fn ready_forks_are_used_and_replaced() -> anyhow::Result<()> {
    let cluster = cluster(3)?;
    let before = processes(&cluster)?;
    warm(&cluster, 3)?;
    let waiting: BTreeSet<u32> = processes(&cluster)?.difference(&before).copied().collect();
    assert_eq!(waiting.len(), 3);

    // Three children use ready forks, the fourth is started on request.
    let made = fork(&cluster, 2, &["parent@s", "-n", "4", "--name", "c"])?;
    let vms = of_vms(&cluster)?;
    assert!(
        waiting.is_subset(&vms),
        "the ready processes {waiting:?} were not all used for the VMs {vms:?}"
    );
    wait_ready(&cluster, 3)?;
    assert_eq!(processes(&cluster)?.len(), 1 + 4 + 3);

    // These children are like all others: complete, independent, and can be forked.
    let mut all = names(&made);
    cluster.wait_pulses(&all[0], 2)?;
    all.extend(names(&fork(
        &cluster,
        1,
        &[&all[0], "--name", "grandchild"],
    )?));
    all.push("parent".to_owned());
    for name in &all {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &all)?);

    let node = cluster.node(1);
    node.fp(&["fork", "@s", "-n", "2", "--paused", "--name", "p"])?
        .success()?;
    assert_eq!(cluster.vm(1, "p-1")?["state"], "paused");
    node.fp(&["snapshot", "warm", "s", "-n", "1001"])?
        .refused(&["count", "1000"])?;
    // The agent keeps two ready without a request, because the snapshot was just forked twice.
    node.fp(&["snapshot", "warm", "s", "-n", "0"])?.success()?;
    wait_ready(&cluster, 2)?;
    let vms: Vec<&str> = all
        .iter()
        .map(String::as_str)
        .chain(["p-1", "p-2"])
        .collect();
    nothing_is_left(&cluster, &vms)
}

#[test]
fn ready_forks_end_with_the_agent_or_when_memory_is_short() -> anyhow::Result<()> {
    let mut cluster = cluster(1)?;
    warm(&cluster, 2)?;
    let vms = of_vms(&cluster)?;
    cluster.node_mut(1).terminate()?;
    assert_eq!(
        processes(&cluster)?,
        vms,
        "only the VMs' processes may be left after an orderly stop"
    );

    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    wait_ready(&cluster, 2)?;
    let waiting: Vec<u32> = processes(&cluster)?.difference(&vms).copied().collect();
    cluster.node_mut(1).kill()?;
    assert!(
        waiting.iter().all(|pid| is_alive(*pid)),
        "ready forks did not survive the killed agent"
    );
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    wait_ready(&cluster, 2)?;
    assert!(
        !waiting.iter().any(|pid| is_alive(*pid)),
        "the restarted agent did not end the old ready forks"
    );
    wait_nothing_else(&cluster, 2)?;

    // Ready forks are kept only while twice the reserve is free. A requested fork needs the reserve once.
    let reserve = format!("{}M", (qemu::host::available_memory()? >> 20) * 2 / 3);
    let options = ["--reserve-memory", &reserve];
    cluster.node_mut(1).set_options(&options);
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    wait_nothing_else(&cluster, 0)?;
    fork(&cluster, 1, &["@s"])?;
    assert_eq!(
        cluster.node(1).json(&["snapshot", "show", "s"])?["ready"],
        0
    );
    Ok(())
}

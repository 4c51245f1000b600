//! Forks that run while their memory and disk are still being fetched. Reads return correct data or wait, also when the
//! source or the fetching agent fails, or the fork is deleted.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    copies::agree,
    guests::shell,
    lineage::{histories, share_then_differ, with_parent},
    wait_for,
};
use serde_json::Value;

/// Writes to the parent's memory what takes long to transfer: 40 MiB that cannot be compressed. Without them, a slow
/// host may have fetched everything before the fork's guest has answered.
fn fill(cluster: &Cluster) -> anyhow::Result<()> {
    let noise = "dd if=/dev/urandom of=/dev/shm/noise bs=1M count=40 2>&1";
    shell(cluster, 1, "parent", noise).map(drop)
}

/// Starts three nodes and a guest on the first that writes records, and captures the guest as `parent@warm`.
fn cluster() -> anyhow::Result<Cluster> {
    let cluster = with_parent("")?;
    fill(&cluster)?;
    let snapshot = ["snapshot", "create", "parent", "warm"];
    cluster.node(2).fp(&snapshot)?.success()?;
    Ok(cluster)
}

/// Restarts a node with a limit on how much it sends per second.
fn slow_down(cluster: &mut Cluster, number: usize, rate: &str) -> anyhow::Result<()> {
    cluster
        .node_mut(number)
        .restart_with(&["--transfer-rate", rate])?;
    cluster.wait_online(3)
}

/// Waits until the node `by` holds the snapshot.
fn held(cluster: &Cluster, through: usize, by: &str) -> anyhow::Result<()> {
    wait_for(&format!("{by} to hold the whole snapshot"), TIMEOUT, || {
        let shown = cluster
            .node(through)
            .json(&["snapshot", "show", "parent@warm"])?;
        let nodes = shown["nodes"].as_array().into_iter().flatten();
        Ok(nodes.into_iter().any(|node| node == by).then_some(()))
    })
}

/// Lists the links to files that a node uses while they are still being fetched.
fn coming(cluster: &Cluster, number: usize) -> anyhow::Result<Vec<PathBuf>> {
    let mut links = Vec::new();
    for folder in ["bases", "layers", "images"] {
        for entry in fs::read_dir(cluster.node(number).data.join(folder))? {
            let entry = entry?;
            if entry.file_type()?.is_symlink() {
                links.push(entry.path());
            }
        }
    }
    Ok(links)
}

fn is_base(path: &Path) -> bool {
    path.parent()
        .is_some_and(|folder| folder.ends_with("bases"))
}

/// Checks that huge pages are not requested for memory that is still being fetched. With them the kernel would read 4
/// MiB for each page that is touched.
fn reads_no_more_than_it_touches(vm: &Value) -> anyhow::Result<()> {
    let maps = fs::read_to_string(format!("/proc/{}/smaps", vm["pid"]))?;
    let mut lines = maps.lines();
    lines
        .by_ref()
        .find(|line| line.contains("/arriving/"))
        .context("the VM's memory is not mapped from a file that is being fetched")?;
    let flags = lines.find(|line| line.starts_with("VmFlags:"));
    let flags: Vec<&str> = flags
        .context("no VmFlags in smaps")?
        .split_whitespace()
        .collect();
    assert!(!flags.contains(&"hg"), "{flags:?}");
    Ok(())
}

#[test]
fn a_fork_switches_to_another_source_and_survives_an_agent_restart() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    let near = ["fork", "parent@warm", "--node", "node3", "--name", "near"];
    cluster.node(2).fp(&near)?.success()?;
    held(&cluster, 2, "node3")?;
    for giver in [1, 3] {
        slow_down(&mut cluster, giver, "1M")?;
    }
    let far = ["fork", "parent@warm", "--node", "node2", "--name", "far"];
    cluster.node(3).fp(&far)?.success()?;
    let links = coming(&cluster, 2)?;
    assert!(
        links.iter().any(|link| is_base(link)),
        "the fork started only after all of its memory was fetched: {links:?}"
    );
    cluster.wait_pulses("far", 1)?;
    reads_no_more_than_it_touches(&cluster.vm(3, "far")?)?;

    // Kill the fetching agent and one of the two sources.
    cluster.node_mut(2).kill()?;
    cluster.node_mut(3).kill()?;
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_answers()?;
    let left = coming(&cluster, 2)?;
    assert!(
        left.iter().any(|link| is_base(link)),
        "the memory was fetched before the agents were killed, so this test shows nothing"
    );
    cluster.wait_pulses("far", 3)?;
    held(&cluster, 1, "node2")?;
    let left = coming(&cluster, 2)?;
    assert!(!left.iter().any(|link| is_base(link)), "{left:?}");
    cluster.node_mut(3).start()?;
    cluster.node_mut(3).wait_answers()?;
    cluster.wait_online(3)?;
    agree(&cluster)?;
    // The running VM has the file open that was being fetched. A fork of this VM uses the final file.
    let again = ["fork", "far", "--name", "again"];
    cluster.node(1).fp(&again)?.success()?;
    assert_eq!(shell(&cluster, 1, "again", "hostname")?.trim(), "again");
    let all = ["parent", "near", "far", "again"].map(str::to_owned);
    for name in &all {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &all)?);
    Ok(())
}

#[test]
fn a_fork_waits_for_its_only_source_and_can_be_deleted() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    slow_down(&mut cluster, 1, "2M")?;
    let far = [
        "fork",
        "parent@warm",
        "-n",
        "2",
        "--node",
        "node2",
        "--name",
        "far",
    ];
    let made = cluster.node(3).json(&far)?;
    let ran = made["children"].as_array().into_iter().flatten();
    let failed: Vec<&Value> = ran.filter(|child| child["error"] != "").collect();
    assert_eq!(failed, Vec::<&Value>::new());
    cluster.node_mut(1).kill()?;
    assert!(coming(&cluster, 2)?.iter().any(|link| is_base(link)));
    // Reading all memory needs pages that no running node has.
    let reads = [
        "exec",
        "far-1",
        "--timeout",
        "3s",
        "--",
        "cat",
        "/proc/kcore",
    ];
    let answer = cluster.node(3).fp(&reads)?;
    assert!(
        answer.success().is_err(),
        "the guest read memory that no running node has"
    );
    let pid = &cluster.vm(2, "far-1")?["pid"];
    let process = PathBuf::from(format!("/proc/{pid}"));
    assert!(process.exists(), "the waiting VM has no process {pid}");
    cluster
        .node(3)
        .fp(&["vm", "rm", "--force", "far-1"])?
        .success()?;
    wait_for(
        "the process of a deleted, waiting VM to end",
        TIMEOUT,
        || Ok((!process.exists()).then_some(())),
    )?;
    cluster.node_mut(1).set_options(&[]);
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_pulses("far-2", 3)?;
    held(&cluster, 3, "node2")?;
    agree(&cluster)?;

    // Again, but the source does not come back: the incomplete files are deleted with the last VM that needs them.
    slow_down(&mut cluster, 1, "2M")?;
    let snapshot = ["snapshot", "create", "parent", "lone"];
    fill(&cluster)?;
    cluster.node(1).fp(&snapshot)?.success()?;
    let lone = ["fork", "parent@lone", "--node", "node2", "--name", "lone"];
    cluster.node(3).fp(&lone)?.success()?;
    cluster.node_mut(1).kill()?;
    assert!(coming(&cluster, 2)?.iter().any(|link| is_base(link)));
    cluster
        .node(3)
        .fp(&["vm", "rm", "--force", "lone"])?
        .success()?;
    cluster
        .node(3)
        .fp(&["snapshot", "rm", "parent@lone"])?
        .success()?;
    wait_for("the incomplete files to be deleted", TIMEOUT, || {
        let is_left = coming(&cluster, 2)?.iter().any(|link| is_base(link));
        Ok((!is_left).then_some(()))
    })
    .context("incomplete files of a deleted snapshot stay")
}

#[test]
fn a_fork_ends_when_its_only_source_stays_away() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    slow_down(&mut cluster, 1, "1M")?;
    let far = ["fork", "parent@warm", "--node", "node2", "--name", "far"];
    cluster.node(3).fp(&far)?.success()?;
    cluster.node_mut(1).kill()?;

    let limit = std::time::Duration::from_secs(180);
    let ended = wait_for("the fork to end", limit + TIMEOUT, || {
        Ok(Some(cluster.vm(3, "far")?).filter(|vm| vm["state"] == "stopped"))
    })?;
    assert!(ended.to_string().contains("offline for 180 s"), "{ended}");
    Ok(())
}

#[test]
fn a_deleted_base_can_be_fetched_again() -> anyhow::Result<()> {
    // Longer than the page server remembers a file after its end.
    const FORGOTTEN: std::time::Duration = std::time::Duration::from_secs(11);
    let cluster = with_parent("")?;
    for round in 1..=2 {
        let far = ["fork", "parent", "--node", "node2", "--name", "far"];
        cluster.node(3).fp(&far)?.success()?;
        cluster.wait_pulses("far", 1)?;
        let remove = ["vm", "rm", "--force", "far"];
        cluster.node(3).fp(&remove)?.success()?;
        wait_for("the base to be deleted", TIMEOUT, || {
            let bases = cluster.node(2).data.join("bases");
            Ok(fs::read_dir(bases)?.next().is_none().then_some(()))
        })?;
        if round == 1 {
            std::thread::sleep(FORGOTTEN);
        }
    }
    Ok(())
}

#[test]
fn nodes_pass_files_on_and_outlast_the_node_before_them() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    cluster
        .node_mut(2)
        .set_program(harness::fpagent::with_failpoints());
    cluster.node_mut(2).restart_with(&[])?;
    slow_down(&mut cluster, 1, "4M")?;
    cluster
        .node(1)
        .fp(&["node", "cordon", "node1"])?
        .success()?;
    let fork = [
        "fork",
        "parent@warm",
        "-n",
        "2",
        "--spread",
        "--name",
        "far",
    ];
    let forked = cluster.node(1).json(&fork)?;

    // Only a node that sends a file reaches this point, and node2 does not hold the snapshot yet.
    cluster
        .node(2)
        .arm("transfer.part-read", os::failpoint::KILL)?;
    cluster.node_mut(2).wait_end()?;
    assert!(coming(&cluster, 2)?.iter().any(|link| is_base(link)));
    held(&cluster, 1, "node3")?;

    cluster.node(2).disarm()?;
    cluster.node_mut(2).start()?;
    cluster.wait_online(3)?;
    held(&cluster, 1, "node2")?;

    let mut all = vec!["parent".to_owned()];
    for child in forked["children"].as_array().context("no children")? {
        let name = child["name"].as_str().context("no name")?;
        cluster.wait_pulses(name, 2)?;
        all.push(name.to_owned());
    }
    share_then_differ(&histories(&cluster, &all)?);
    Ok(())
}

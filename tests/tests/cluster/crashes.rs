//! Agents that are killed: nothing that was acknowledged is lost, and no guest ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive, signal},
    fpagent, wait_for,
};
use rustix::process::Signal;

/// Returns the process ids of all VMs by name.
fn pids(cluster: &Cluster, through: usize) -> anyhow::Result<BTreeMap<String, u64>> {
    let list = cluster.node(through).json(&["vm", "ls"])?;
    let items = list["items"].as_array().context("no items")?;
    Ok(items
        .iter()
        .filter_map(|vm| Some((vm["name"].as_str()?.to_owned(), vm["pid"].as_u64()?)))
        .collect())
}

#[test]
fn forks_succeed_while_the_leader_is_killed() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    for (name, node) in [("a", "node1"), ("b", "node2"), ("c", "node3")] {
        cluster
            .node(1)
            .fp(&[
                "vm", "create", name, "--image", "minimal", "--node", node, "--wait",
            ])?
            .success()?;
    }
    let leader = cluster.leader()?;
    // Fork only VMs on other hosts, so that the test loses nothing but the leader's agent.
    let parents: Vec<&str> = [(1, "a"), (2, "b"), (3, "c")]
        .iter()
        .filter(|(n, _)| *n != leader)
        .map(|(_, p)| *p)
        .collect();
    let survivors: Vec<String> = (1..=3)
        .filter(|node| *node != leader)
        .map(|node| cluster.node(node).address())
        .collect();
    let before = pids(&cluster, leader)?;

    let stop = AtomicBool::new(false);
    let mut answers: Vec<(String, fpagent::Answer)> = Vec::new();
    let mut first_after = None;
    std::thread::scope(|scope| -> anyhow::Result<()> {
        let clients: Vec<_> = (0..2)
            .map(|client| {
                let (stop, survivors, parents) = (&stop, &survivors, &parents);
                scope.spawn(
                    move || -> anyhow::Result<Vec<(String, fpagent::Answer, Instant)>> {
                        let mut answers = Vec::new();
                        let mut round = 0;
                        // Each client forks through both surviving nodes, however long that takes.
                        while round < 2 || (!stop.load(Ordering::Relaxed) && round < 12) {
                            let name = format!("f{client}-{round}");
                            let address = &survivors[round % survivors.len()];
                            let parent = parents[round % parents.len()];
                            let args = [
                                "fork",
                                parent,
                                "--name",
                                &name,
                                "--paused",
                                "--timeout",
                                "40s",
                                "-o",
                                "json",
                            ];
                            let begun = Instant::now();
                            answers.push((
                                name.clone(),
                                fpagent::run(Some(address), &args)?,
                                begun,
                            ));
                            round += 1;
                        }
                        Ok(answers)
                    },
                )
            })
            .collect();
        std::thread::sleep(Duration::from_millis(1500));
        let killed = Instant::now();
        cluster.agents[leader - 1].kill()?;
        // A request that is sent after the kill must succeed.
        let probe = fpagent::run(
            Some(&survivors[0]),
            &["vm", "create", "probe", "--image", "minimal", "-o", "json"],
        )?;
        probe.success()?;
        first_after = Some(killed.elapsed());
        std::thread::sleep(Duration::from_secs(2));
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            let made = client
                .join()
                .map_err(|_| anyhow::anyhow!("a client panicked"))??;
            answers.extend(made.into_iter().map(|(name, answer, _)| (name, answer)));
        }
        Ok(())
    })?;
    let first_after = first_after.context("no probe")?;
    eprintln!("first request after the kill of the leader took {first_after:?}");

    for (name, pid) in &before {
        assert!(is_alive(*pid as u32), "VM {name} has ended");
    }
    cluster.node_mut(leader).start()?;
    cluster.node_mut(leader).wait_answers()?;
    cluster.wait_online(3)?;
    // The image may be on the killed node only.
    cluster.wait_vm(1, "probe", "running")?;
    for (name, answer) in &answers {
        assert_eq!(answer.code, 0, "fork {name} failed: {}", answer.err);
    }
    for through in 1..=3 {
        let list = cluster.node(through).json(&["vm", "ls"])?;
        let all: Vec<&str> = list["items"]
            .as_array()
            .context("no items")?
            .iter()
            .filter_map(|vm| vm["name"].as_str())
            .collect();
        for (name, _) in &answers {
            assert_eq!(
                all.iter().filter(|one| *one == name).count(),
                1,
                "number of VMs named {name} on node {through}"
            );
        }
    }
    let after = pids(&cluster, 1)?;
    for (name, pid) in before {
        assert_eq!(after.get(&name), Some(&pid), "{name} has another process");
    }
    let processes: BTreeSet<u64> = after.values().copied().filter(|pid| *pid > 0).collect();
    assert_eq!(
        processes.len(),
        after.len(),
        "some VMs share a process: {after:?}"
    );
    Ok(())
}

#[test]
fn vms_and_snapshots_survive_a_kill_of_all_agents() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    for (name, node) in [("a", "node1"), ("b", "node2"), ("c", "node3")] {
        cluster
            .node(2)
            .fp(&[
                "vm", "create", name, "--image", "minimal", "--node", node, "--wait",
            ])?
            .success()?;
    }
    cluster.node(3).fp(&["fork", "a", "-n", "2"])?.success()?;
    cluster
        .node(3)
        .fp(&["snapshot", "create", "b", "kept"])?
        .success()?;
    let before = pids(&cluster, 1)?;
    assert_eq!(before.len(), 5);
    let snapshots = wait_for(
        "all snapshots to be on disk, and the named one to have its copy",
        TIMEOUT,
        || {
            let listed = cluster.node(1).json(&["snapshot", "ls"])?;
            let items = listed["items"].as_array().context("no items")?;
            let safe = items
                .iter()
                .all(|snapshot| match snapshot["name"].as_str() {
                    Some("kept") => snapshot["safety"] == "replicated",
                    _ => snapshot["safety"] != "memory",
                });
            Ok(safe.then_some(listed))
        },
    )?;

    for agent in &mut cluster.agents {
        agent.kill()?;
    }
    for (name, pid) in &before {
        assert!(is_alive(*pid as u32), "{name} ended with the agents");
    }
    // Kill a guest while no agent runs.
    let victim = before["c"] as u32;
    signal(victim, Signal::KILL)?;
    wait_for("the killed guest to end", TIMEOUT, || {
        Ok((!is_alive(victim)).then_some(()))
    })?;
    for agent in &mut cluster.agents {
        agent.start()?;
    }
    cluster.wait_online(3)?;

    let failed = cluster.wait_vm(1, "c", "failed")?;
    assert!(
        failed["reason"]
            .as_str()
            .is_some_and(|reason| !reason.is_empty()),
        "{failed}"
    );
    for through in 1..=3 {
        let expected: BTreeMap<_, _> = before
            .iter()
            .map(|(name, pid)| (name.clone(), if name == "c" { 0 } else { *pid }))
            .collect();
        wait_for(
            &format!("node {through} to report every process"),
            TIMEOUT,
            || Ok((pids(&cluster, through)? == expected).then_some(())),
        )
        .with_context(|| format!("{:?}, not {expected:?}", pids(&cluster, through)))?;
    }
    assert_eq!(cluster.node(2).json(&["snapshot", "ls"])?, snapshots);
    assert_eq!(cluster.processes()?.len(), 4, "a VM was started twice");

    cluster.node(2).fp(&["vm", "start", "c"])?.success()?;
    assert_eq!(cluster.vm(1, "c")?["state"], "running");
    // VMs and snapshots from before the kill can be forked.
    cluster.node(2).fp(&["fork", "a"])?.success()?;
    cluster.node(2).fp(&["fork", "b@kept"])?.success()?;
    Ok(())
}

#[test]
fn guests_run_on_after_an_orderly_stop() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    cluster
        .node(1)
        .fp(&["vm", "create", "a", "--image", "minimal", "--wait"])?
        .success()?;
    cluster.node(1).fp(&["fork", "a"])?.success()?;
    let before = pids(&cluster, 1)?;
    cluster.node_mut(1).terminate()?;
    assert!(before.values().all(|pid| is_alive(*pid as u32)));
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_vm(1, "a", "running")?;
    assert_eq!(pids(&cluster, 1)?, before);
    Ok(())
}

#[test]
fn a_snapshot_without_its_memory_file_is_failed() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "a", "--image", "tiny", "--wait"])?
        .success()?;
    node.fp(&["snapshot", "create", "a", "kept"])?.success()?;
    node.fp(&["fork", "a@kept", "--name", "child"])?.success()?;
    let bases = node.data.join("bases");
    cluster.node_mut(1).kill()?;
    for entry in std::fs::read_dir(&bases)? {
        std::fs::remove_file(entry?.path())?;
    }
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    wait_for("the snapshot to be reported as lost", TIMEOUT, || {
        let list = cluster.node(1).json(&["snapshot", "ls"])?;
        Ok((list["items"][0]["state"] == "failed").then_some(()))
    })?;
    cluster.node(1).fp(&["fork", "@kept"])?.refused(&["kept"])?;
    // The running fork continues, and can be forked with a new base.
    cluster.wait_vm(1, "child", "running")?;
    cluster
        .node(1)
        .fp(&["fork", "child", "-n", "2"])?
        .success()?;
    Ok(())
}

#[test]
fn an_agent_survives_a_hangup() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let hangup = format!("kill -HUP {}", node.pid().unwrap());
    assert!(node.command("sh").args(["-c", &hangup]).status()?.success());
    node.fp(&["node", "ls"])?.success()
}

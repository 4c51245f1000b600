//! Agents of two releases in one cluster: the oldest agent limits the features that the cluster uses. Nodes are
//! upgraded one after another while VMs run and the cluster is in use. Afterwards the older agent is refused.

mod released;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::Context as _;
use harness::{
    cluster::{Agent, Cluster, TIMEOUT},
    fpagent::{self, with_failpoints},
    wait_for,
};
use serde_json::Value;

/// Returns for each node whether it uses the feature `next`, and the problems that it reports.
fn statuses(cluster: &Cluster) -> anyhow::Result<Vec<(bool, String)>> {
    let look = |agent: &Agent| {
        let status = agent.json(&["status"])?;
        let features = status["features"].as_array().context("no features")?;
        Ok((
            features.contains(&"next".into()),
            status["problems"].to_string(),
        ))
    };
    cluster.agents.iter().map(look).collect()
}

/// Restarts a node with the newer agent.
fn upgrade(cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
    cluster
        .node_mut(number)
        .set_variable("FP_NEXT_VERSION", "1");
    restart(cluster, number, with_failpoints())
}

/// Restarts a node with another program.
fn restart(cluster: &mut Cluster, number: usize, program: &str) -> anyhow::Result<()> {
    let agent = cluster.node_mut(number);
    agent.terminate()?;
    agent.set_program(program);
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(3)
}

#[test]
fn nodes_are_upgraded_while_the_cluster_is_in_use() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    for (name, node) in [("a", "node1"), ("b", "node2"), ("c", "node3")] {
        let create = [
            "vm", "create", name, "--image", "minimal", "--node", node, "--wait",
        ];
        cluster.node(1).fp(&create)?.success()?;
    }
    let before = pids(&cluster)?;
    // An agent of the old version will try to join with this token.
    let token = cluster.node(1).json(&["token", "create"])?;
    let token = token["token"].as_str().context("no token")?.to_owned();

    let addresses: Vec<String> = cluster.agents.iter().map(|agent| agent.address()).collect();
    let addresses = addresses.join(",");
    cluster.wait_settled()?;
    let continues = AtomicBool::new(true);
    let rounds = thread::scope(|scope| -> anyhow::Result<u32> {
        let worker = scope.spawn(|| fpagent::work(&addresses, &continues));
        let upgraded = (|| {
            for number in [2, 1] {
                upgrade(&mut cluster, number)?;
                // The oldest agent holds the upgrade back, and every node reports which agent that is.
                wait_for(
                    "all nodes to report the agent that holds the upgrade back",
                    TIMEOUT,
                    || {
                        let all = statuses(&cluster)?;
                        for (is_enabled, problems) in &all {
                            assert!(!is_enabled, "after node{number}: {problems}");
                        }
                        let reported = |problems: &str| {
                            problems.contains("node node3: its agent")
                                && problems.contains("features: next")
                        };
                        Ok(all
                            .iter()
                            .all(|(_, problems)| reported(problems))
                            .then_some(()))
                    },
                )?;
            }
            upgrade(&mut cluster, 3)?;
            wait_for("all nodes to use the new feature", TIMEOUT, || {
                let all = statuses(&cluster)?;
                Ok(all.iter().all(|(is_enabled, _)| *is_enabled).then_some(()))
            })
        })();
        continues.store(false, Ordering::Relaxed);
        let rounds = worker
            .join()
            .map_err(|_| anyhow::anyhow!("the worker panicked"))?;
        upgraded?;
        rounds
    })?;
    println!("{rounds} changes were made and read during the upgrade");
    anyhow::ensure!(rounds > 0, "the worker made no change");
    for (_, problems) in statuses(&cluster)? {
        anyhow::ensure!(!problems.contains("older"), "{problems}");
    }
    assert_eq!(pids(&cluster)?, before, "a VM was restarted");
    cluster
        .node(2)
        .fp(&["fork", "c", "--name", "d"])?
        .success()?;

    // The older agent is refused, both when it joins and with an existing data directory.
    let newcomer = cluster.newcomer("node4")?;
    Cluster::join(&newcomer, &token)?.refused(&["cannot join", "lacks (next)"])?;
    anyhow::ensure!(
        !newcomer.data.exists(),
        "the refused join left a data directory"
    );
    let agent = cluster.node_mut(3);
    agent.terminate()?;
    let data = agent.data.display().to_string();
    let socket = agent.data.with_extension("old").display().to_string();
    let old = ["run", "--data-dir", &data, "--socket", &socket];
    let answer = fpagent::run(None, &old)?;
    assert_eq!(answer.code, 1, "{answer:?}");
    anyhow::ensure!(
        answer.err.contains("uses the feature \"next\""),
        "{answer:?}"
    );
    // The attempt with the old version changed nothing.
    let agent = cluster.node_mut(3);
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(3)?;
    assert_eq!(pids(&cluster)?[..3], before);
    Ok(())
}

/// Returns the processes of all VMs, sorted by name.
fn pids(cluster: &Cluster) -> anyhow::Result<Vec<(String, Value)>> {
    let list = cluster.node(1).json(&["vm", "ls"])?;
    let all = list["items"].as_array().context("no items")?;
    let mut all: Vec<_> = all
        .iter()
        .map(|vm| {
            let name = vm["name"].as_str().unwrap_or_default().to_owned();
            (name, vm["pid"].clone())
        })
        .collect();
    all.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(all)
}

#[test]
fn an_agent_does_not_start_beside_an_unconfined_process() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(1)?;
    cluster
        .node(1)
        .fp(&["vm", "create", "old", "--image", "minimal", "--wait"])?
        .success()?;
    let before = pids(&cluster)?;
    let vm = cluster.vm(1, "old")?;
    let id = vm["id"].as_str().context("no id")?;
    let agent = cluster.node_mut(1);
    agent.terminate()?;

    // The records of 0.4.0 lack this field.
    let file = agent.data.join("vms").join(id).join("vm.json");
    let original = std::fs::read(&file)?;
    let mut record: serde_json::Map<String, Value> = serde_json::from_slice(&original)?;
    record.remove("isConfined").context("no field")?;
    std::fs::write(&file, serde_json::to_vec(&record)?)?;
    agent.refuses_to_run(&[id, "0.4.0", "suspend"])?;

    std::fs::write(&file, original)?;
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(1)?;
    assert_eq!(pids(&cluster)?, before);
    Ok(())
}

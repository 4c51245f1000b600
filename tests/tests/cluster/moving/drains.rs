//! Drains: all VMs of a node are moved to other nodes.
//!
//! `FP_DRAIN` sets the number of VMs in the test that measures their pauses (default 4).

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    copies::agree,
    guests::{amount, shell},
    lineage::names,
    soundness::{continues, settled},
    wait_for,
};
use serde_json::Value;

use super::{
    cluster_with_web, create_vm,
    pause::{MARK_INTERVAL, OLD_NODE, OTHER_NODES, pause_by_marks, record_marks, wait_for_marks},
};

/// Waits until the drain of a node has ended.
fn wait_drained(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    wait_for(&format!("the drain of {name} to end"), 2 * TIMEOUT, || {
        let shown = cluster.node(3).json(&["node", "show", name])?;
        Ok((shown["drain"]["done"] == true).then_some(shown))
    })
}

/// Returns the pause of each moved VM by its id, as operations report it.
fn reported_pauses(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, Duration>> {
    let operations = cluster.node(3).json(&["op", "ls"])?;
    let operations = operations["items"].as_array().context("no items")?;
    let mut pauses = BTreeMap::new();
    for operation in operations.iter().filter(|one| one["kind"] == "move") {
        let id = operation["id"].as_str().context("no id")?;
        let shown = cluster.node(3).json(&["op", "show", id])?;
        let pause = shown["pauseMs"].as_f64().context("no pause")?;
        let vm = shown["source"].as_str().context("no VM")?.to_owned();
        let earlier = pauses.insert(vm, Duration::from_secs_f64(pause / 1e3));
        anyhow::ensure!(earlier.is_none(), "a VM was moved twice: {shown}");
    }
    Ok(pauses)
}

#[test]
fn a_drain_reports_pauses_and_runs_no_vm_twice() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import("tiny", &format!("fp.beat={}", MARK_INTERVAL.as_millis()))?;
    create_vm(&cluster, "web", "node1")?;
    // The guests write to disk and memory once a second. This leaves processor time for the moves.
    let load = "fpguest pulse --disk /var/lib/pulse --interval-ms 1000 >/dev/null 2>&1 &";
    shell(&cluster, 1, "web", load)?;
    let count = amount("FP_DRAIN", 4);
    let forks = (count - 1).to_string();
    let fork = cluster.node(3).json(&["fork", "web", "-n", &forks])?;
    let mut all = names(&fork);
    all.push("web".to_owned());
    let mut ids = Vec::new();
    for name in &all {
        let vm = cluster.vm(2, name)?;
        assert_eq!(vm["node"], "node1", "{vm}");
        ids.push(vm["id"].as_str().context("no id")?.to_owned());
    }

    let marks = Mutex::default();
    let drain = || {
        wait_for_marks(&marks, &ids, OLD_NODE)?;
        let drain = ["node", "drain", "node1", "--timeout", "5m"];
        cluster.node(2).fp(&drain)?.success()?;
        wait_for_marks(&marks, &ids, OTHER_NODES)
    };
    let done = AtomicBool::new(false);
    let begun = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| record_marks(&cluster, &ids, &marks, &done));
        let drained = drain();
        done.store(true, Ordering::Release);
        drained
    })?;
    let took = begun.elapsed();

    let marks = marks.into_inner()?;
    let pauses = reported_pauses(&cluster)?;
    for (name, id) in all.iter().zip(&ids) {
        let vm = cluster.vm(3, name)?;
        assert_eq!(vm["state"], "running", "{vm}");
        assert_ne!(vm["node"], "node1", "{vm}");
        let reported = pauses.get(id);
        let reported = *reported.with_context(|| format!("no move of {name}: {pauses:?}"))?;
        let observed = pause_by_marks(&marks, id)?;
        println!("{name}: pause as reported {reported:?}, as observed {observed:?}");
    }
    println!("{count} VMs were moved in {took:?}");
    wait_for("one process for each VM", TIMEOUT, || {
        Ok((cluster.processes()?.len() == count).then_some(()))
    })
}

#[test]
fn a_drain_moves_all_vms_and_reports_those_that_stay() -> anyhow::Result<()> {
    let cluster = cluster_with_web()?;
    cluster.node(1).fp(&["fork", "web", "-n", "3"])?.success()?;
    cluster
        .node(1)
        .fp(&["snapshot", "create", "web", "kept"])?
        .success()?;
    cluster.node(1).fp(&["vm", "suspend", "web-2"])?.success()?;
    cluster
        .node(1)
        .fp(&["vm", "stop", "--force", "web-3"])?
        .success()?;
    let answer = cluster
        .node(2)
        .fp(&["node", "drain", "node1", "--timeout", "2m"])?;
    answer.success()?;
    assert!(
        answer.out.contains("drained") && !answer.out.contains("only there"),
        "{}",
        answer.out
    );
    let kept = cluster.node(1).json(&["snapshot", "show", "@kept"])?;
    assert_eq!(kept["nodes"].as_array().map(Vec::len), Some(2), "{kept}");
    let shown = cluster.node(1).json(&["node", "show", "node1"])?;
    assert_eq!(
        (&shown["state"], &shown["vms"]),
        (&"drained".into(), &0.into())
    );
    for (name, state) in [
        ("web", "running"),
        ("web-1", "running"),
        ("web-2", "suspended"),
        ("web-3", "stopped"),
    ] {
        let vm = cluster.wait_vm(2, name, state)?;
        assert_ne!(vm["node"], "node1", "{vm}");
    }
    wait_for("two processes", TIMEOUT, || {
        Ok((cluster.processes()?.len() == 2).then_some(()))
    })?;
    continues(&cluster, "web")?;
    continues(&cluster, "web-1")?;
    for (name, action) in [("web-2", "resume"), ("web-3", "start")] {
        cluster.node(1).fp(&["vm", action, name])?.success()?;
        cluster.wait_vm(1, name, "running")?;
        continues(&cluster, name)?;
    }
    let refused = ["vm", "create", "more", "--image", "tiny", "--node", "node1"];
    cluster.node(1).fp(&refused)?.refused(&["cordoned"])?;

    // VMs of node 2 have nowhere to go, as node 1 is drained and node 3 is cordoned.
    cluster
        .node(1)
        .fp(&["node", "cordon", "node3"])?
        .success()?;
    let drain = ["node", "drain", "node2", "--timeout", "2m"];
    // If nodes 1 and 2 were switched off, node 3 alone would not be a majority.
    cluster.node(3).fp(&drain)?.refused(&[
        "2 of 3 voters",
        "node1 is drained",
        "uncordon node1",
    ])?;
    let answer = cluster.node(3).fp(&[&drain[..], &["--force"]].concat())?;
    let here = cluster.node(3).json(&["vm", "ls"])?;
    let stays: Vec<&Value> = here["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|vm| vm["node"] == "node2")
        .collect();
    assert!(!stays.is_empty());
    answer.refused(&[
        "could not be moved",
        stays[0]["name"].as_str().unwrap_or_default(),
    ])?;
    for vm in &stays {
        continues(&cluster, vm["name"].as_str().unwrap_or_default())?;
    }
    let shown = cluster.node(1).json(&["node", "show", "node2"])?;
    assert_eq!(shown["state"], "draining");
    cluster
        .node(1)
        .fp(&["node", "uncordon", "node2"])?
        .success()?;
    let shown = cluster.node(1).json(&["node", "show", "node2"])?;
    assert_eq!(
        (&shown["state"], &shown["drain"]),
        (&"online".into(), &Value::Null)
    );
    Ok(())
}

#[test]
fn a_drain_continues_after_agents_were_killed() -> anyhow::Result<()> {
    let mut cluster = cluster_with_web()?;
    cluster.node(1).fp(&["fork", "web", "-n", "3"])?.success()?;
    let drain = ["node", "drain", "node1", "--no-wait"];
    cluster.node(2).fp(&drain)?.success()?;
    wait_for("the first VM to be moved", TIMEOUT, || {
        let shown = cluster.node(3).json(&["node", "show", "node1"])?;
        Ok((shown["vms"].as_u64() < Some(4)).then_some(()))
    })?;
    // Kill the agents of the drained node and of the leader.
    cluster.node_mut(1).kill()?;
    let leader = cluster.leader().unwrap_or(1);
    if leader != 1 {
        cluster.node_mut(leader).kill()?;
        cluster.node_mut(leader).start()?;
    }
    cluster.node_mut(1).start()?;
    for number in [1, leader] {
        cluster.node_mut(number).wait_answers()?;
    }
    let shown = wait_drained(&cluster, "node1")?;
    assert_eq!(
        shown["drain"]["stays"].as_array().map(Vec::len),
        Some(0),
        "{shown}"
    );
    settled(&cluster)?;
    for name in ["web", "web-1", "web-2", "web-3"] {
        let vm = cluster.wait_vm(2, name, "running")?;
        assert_ne!(vm["node"], "node1");
        continues(&cluster, name)?;
    }
    wait_for("one process for each VM", TIMEOUT, || {
        Ok((cluster.processes()?.len() == 4).then_some(()))
    })?;
    agree(&cluster)
}

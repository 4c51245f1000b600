//! `fpagent bench` reports each case, and leaves nothing behind, however it ends.

use std::process::Stdio;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    processes::signal,
    space::{files, json, wait_files},
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

fn items(cluster: &Cluster, command: &str) -> anyhow::Result<Vec<Value>> {
    json(cluster, command)?["items"]
        .as_array()
        .cloned()
        .context("no items")
}

fn assert_nothing_is_left(cluster: &Cluster) -> anyhow::Result<()> {
    for command in ["vm ls", "lease ls"] {
        let left = items(cluster, command)?;
        assert!(left.is_empty(), "{command}: {left:?}");
    }

    // A fork that was interrupted keeps its snapshot until its operation has ended.
    wait_for("all snapshots and QEMU processes to go", TIMEOUT, || {
        let snapshots = items(cluster, "snapshot ls")?;
        Ok((snapshots.is_empty() && cluster.processes()?.is_empty()).then_some(()))
    })
}

#[test]
fn each_case_is_measured_for_both_guests() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let before = files(&cluster, 1)?;

    let report = json(
        &cluster,
        "bench --memory 256M --fill 16M --rounds 2 --forks 3 --sustain 3s",
    )?;

    assert_eq!(report["host"]["node"], "node1");
    assert!(
        report["busy"]["writtenBytesPerSecond"].as_u64() > Some(0),
        "{report}"
    );
    for (part, figure) in [
        ("speed", "forkMs"),
        ("speed", "parentMs"),
        ("sustained", "forksPerSecond"),
        ("sustained", "backlogMs"),
    ] {
        assert!(
            report[part][figure].as_f64() > Some(0.0),
            "{figure}: {report}"
        );
    }

    let cases = [
        ("first", 1, 1),
        ("next", 1, 2),
        ("snapshot", 1, 2),
        ("burst", 3, 1),
    ];
    for (index, (case, forks, samples)) in cases.repeat(2).into_iter().enumerate() {
        let item = &report["items"][index];
        assert_eq!(item["guest"], ["idle", "busy"][index / cases.len()]);
        assert_eq!(item["case"], case);
        assert_eq!(item["forks"], forks);
        assert_eq!(
            item["answeredMs"]["samples"].as_array().map(Vec::len),
            Some(samples)
        );
        assert_eq!(item["pauseMs"].is_null(), case == "snapshot");
        assert!(
            item["answeredMs"]["max"].as_f64() > item["runningMs"]["max"].as_f64(),
            "{item}"
        );
        assert!(item["privateBytes"].as_u64() > Some(1 << 20), "{item}");
    }

    assert_nothing_is_left(&cluster)?;
    wait_files(&cluster, 1, &before)
}

#[test]
fn an_interrupted_run_deletes_its_vms() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let before = files(&cluster, 1)?;
    let mut command = fpagent::command(
        None,
        Some(&cluster.node(1).address()),
        &[
            "bench", "--memory", "256M", "--rounds", "0", "--forks", "20",
        ],
    );
    let mut bench = command.stdout(Stdio::null()).spawn()?;

    wait_for("the many forks", TIMEOUT, || {
        Ok((items(&cluster, "vm ls")?.len() > 2).then_some(()))
    })?;
    signal(bench.id(), Signal::TERM)?;

    assert_eq!(bench.wait()?.code(), Some(143));
    assert_nothing_is_left(&cluster)?;
    wait_files(&cluster, 1, &before)
}

#[test]
fn a_run_that_cannot_work_says_why() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);

    node.fp(&["bench"])?.refused(&["fpagent image import"])?;
    node.fp(&["bench", "--image", "absent"])?
        .refused(&["absent"])?;
    let too_full = node.fp(&["bench", "--fill", "1G"])?;
    assert_eq!(too_full.code, 2);
    assert!(too_full.err.contains("raise --memory"), "{}", too_full.err);

    assert_nothing_is_left(&cluster)
}

//! `fpagent map`, which runs a program in many forks at once. Each item has exactly one result, whatever fails, and
//! nothing is left over.
//!
//! `FP_MAP` sets the number of items in the tests that kill a host (default 8).

mod detached;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Child, Stdio},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive, signal},
    fpagent::{self, Answer},
    guests::amount,
    requests::Request,
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

/// A program that prints its item's index. Items 1 to 8 take longer, so that a test has time to cause a fault after the
/// first result.
const SLOW_AT_FIRST: [&str; 3] = [
    "sh",
    "-c",
    "case $FP_INDEX in [1-8]) sleep 6 ;; *) sleep 1 ;; esac; echo $FP_INDEX",
];

/// Starts `nodes` agents with `options`, and a guest `demo` on the first node.
fn cluster_with_demo(nodes: usize, options: &[&str]) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(nodes)?;
    if !options.is_empty() {
        for number in 1..=nodes {
            cluster.node_mut(number).restart_with(options)?;
        }
        cluster.wait_online(nodes)?;
    }
    cluster.import("tiny", "")?;
    let create = [
        "vm", "create", "demo", "--image", "tiny", "--node", "node1", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    Ok(cluster)
}

/// Parses the results of `-o json`, one per line.
fn parse_results(out: &str) -> anyhow::Result<Vec<Value>> {
    let lines = out.lines();
    lines.map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Waits until only the source VM is left: no fork, lease, snapshot or other process.
fn wait_cleaned_up(cluster: &Cluster, through: usize) -> anyhow::Result<()> {
    wait_for(
        "everything but the source VM to be deleted",
        TIMEOUT,
        || {
            let count = |args: &[&str]| -> anyhow::Result<usize> {
                let listed = cluster.node(through).json(args)?;
                Ok(listed["items"].as_array().map_or(0, Vec::len))
            };
            let left = (
                count(&["vm", "ls"])?,
                count(&["lease", "ls"])?,
                count(&["snapshot", "ls"])?,
                cluster.processes()?.len(),
            );
            Ok((left == (1, 0, 0, 1)).then_some(()))
        },
    )
}

trait RefusedWith {
    /// Fails unless the command ended with `code` and its error contains `words`.
    fn refused_with(&self, code: i32, words: &str) -> anyhow::Result<()>;
}

impl RefusedWith for Answer {
    fn refused_with(&self, code: i32, words: &str) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.code == code && self.err.contains(words),
            "{}: {}",
            self.code,
            self.err
        );
        Ok(())
    }
}

fn path_text(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("the path is not UTF-8")
}

/// Simulates the loss of a host: waits until forks run on the node, then kills its agent and these forks. The source VM
/// `demo` keeps running.
fn kill_host(cluster: &mut Cluster, number: usize, through: usize) -> anyhow::Result<()> {
    let name = format!("node{number}");
    let pids = wait_for("two forks to run on the host", TIMEOUT, || {
        let listed = cluster.node(through).json(&["vm", "ls"])?;
        let vms = listed["items"].as_array().into_iter().flatten();
        let forks = vms.filter(|vm| vm["name"] != "demo");
        let running = forks.filter(|vm| vm["node"] == name.as_str() && vm["state"] == "running");
        let pids: Vec<_> = running.filter_map(|vm| vm["pid"].as_u64()).collect();
        Ok((pids.len() >= 2 && pids.iter().all(|pid| *pid > 0)).then_some(pids))
    })?;
    cluster.node_mut(number).kill()?;
    for pid in pids {
        let pid = u32::try_from(pid)?;
        if is_alive(pid) {
            signal(pid, Signal::KILL)?;
        }
    }
    Ok(())
}

/// Waits until there are two forks besides the source VM.
fn wait_forks(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("the map's forks", TIMEOUT, || {
        let listed = cluster.node(1).json(&["vm", "ls"])?;
        Ok((listed["items"].as_array().map(Vec::len) >= Some(3)).then_some(()))
    })
}

/// Parses the results, and checks that each item has exactly one, with its own index.
fn check_results(out: &str, count: usize) -> anyhow::Result<Vec<Value>> {
    let all = parse_results(out)?;
    let mut seen = BTreeSet::new();
    for one in &all {
        assert_eq!(one["stdout"], format!("{}\n", one["index"]), "{one}");
        assert!(
            seen.insert(one["index"].as_u64()),
            "second result of an item: {one}"
        );
    }
    assert_eq!(seen.len(), count);
    Ok(all)
}

#[test]
fn map_returns_each_result_and_leaves_nothing() -> anyhow::Result<()> {
    let cluster = cluster_with_demo(1, &[])?;
    let node = cluster.node(1);
    let script = "echo $FP_INDEX of $FP_COUNT $WORD; echo oh >&2; exit $FP_INDEX";
    let answer = node.fp(&[
        "map", "demo", "-n", "3", "-o", "json", "--env", "WORD=x", "--", "sh", "-c", script,
    ])?;
    answer.refused(&["2 of 3 items failed", "1: it ended with 1"])?;
    let all = parse_results(&answer.out)?;
    let by_index: BTreeMap<_, _> = all
        .iter()
        .map(|one| (one["index"].as_u64().unwrap_or(99), one))
        .collect();
    for index in 0..3 {
        let one = by_index.get(&index).context("a result is missing")?;
        assert_eq!(one["exitCode"], index, "{one}");
        assert_eq!(one["stdout"], format!("{index} of 3 x\n"), "{one}");
        assert_eq!(
            (&one["stderr"], &one["attempts"]),
            (&"oh\n".into(), &1.into())
        );
    }
    wait_cleaned_up(&cluster, 1)?;

    // Input lines go to the items. Files, results and the reduced number come back.
    let (lines, into) = (cluster.folder().join("lines"), cluster.folder().join("out"));
    fs::write(&lines, "a\nbb\nccc")?;
    let answer = node.fp(&[
        "map",
        "demo",
        "--input",
        path_text(&lines)?,
        "--parallel",
        "2",
        "--collect",
        "/tmp/line",
        "--into",
        path_text(&into)?,
        "--reduce",
        "wc -l",
        "--",
        "sh",
        "-c",
        "tr a-z A-Z > /tmp/line; wc -c < /tmp/line",
    ])?;
    answer.success()?;
    let mut printed: Vec<&str> = answer.out.lines().collect();
    printed.sort_unstable();
    assert_eq!(printed, ["0: 2", "1: 3", "2: 4", "3"]);
    assert!(answer.err.contains("3 items in"), "{}", answer.err);
    for (index, line) in ["A\n", "BB\n", "CCC\n"].iter().enumerate() {
        let collected = into.join(index.to_string()).join("line");
        assert_eq!(fs::read_to_string(collected)?, *line);
    }
    wait_cleaned_up(&cluster, 1)?;

    // Requests that cannot work are refused at once or fail clearly, and leave nothing.
    node.fp(&["map", "nobody", "-n", "2", "--", "true"])?
        .refused(&["nobody"])?;
    node.fp(&["map", "@nothing", "-n", "2", "--", "true"])?
        .refused(&["nothing"])?;
    node.fp(&["map", "demo", "-n", "1", "--", "no-such-program"])?
        .refused_with(1, "not started")?;
    let limit = [
        "map",
        "demo",
        "-n",
        "1",
        "--timeout",
        "1s",
        "--",
        "sleep",
        "60",
    ];
    node.fp(&limit)?.refused_with(1, "took longer")?;
    let missing = [
        "map",
        "demo",
        "-n",
        "1",
        "--collect",
        "/nowhere",
        "--into",
        path_text(&into)?,
        "--",
        "true",
    ];
    node.fp(&missing)?
        .refused_with(1, "nothing was collected")?;
    assert_eq!(node.fp(&["map", "demo", "--", "true"])?.code, 2);
    wait_cleaned_up(&cluster, 1)
}

#[test]
fn map_completes_when_a_host_is_killed() -> anyhow::Result<()> {
    let mut cluster = cluster_with_demo(3, &["--lost-after", "6s"])?;
    let count = amount("FP_MAP", 8);
    let n = count.to_string();
    let map = ["map", "demo", "-n", &n, "--parallel", "9", "--spread"];
    let args = [&map[..], &["-o", "json", "--"], &SLOW_AT_FIRST].concat();
    let map = Request::begin(&cluster, 2, &args);
    kill_host(&mut cluster, 3, 1)?;
    let answer = map.answer()?;
    answer.success()?;
    let all = check_results(&answer.out, count)?;
    assert!(
        all.iter().any(|one| one["attempts"].as_u64() > Some(1)),
        "no item was repeated: {all:?}"
    );
    cluster.node_mut(3).start()?;
    cluster.node_mut(3).wait_answers()?;
    wait_cleaned_up(&cluster, 1)
}

/// Starts a map that runs for ten minutes. Returns once its forks exist.
fn start_long_map(cluster: &Cluster) -> anyhow::Result<Child> {
    let program = ["sleep", "600"];
    let map = ["map", "demo", "-n", "2", "--lease", "10s", "--"];
    let args = [&map[..], &program].concat();
    let mut child = fpagent::command(None, Some(&cluster.node(1).address()), &args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    wait_forks(cluster).inspect_err(|_| drop(child.kill()))?;
    Ok(child)
}

#[test]
fn forks_of_an_interrupted_map_are_deleted() -> anyhow::Result<()> {
    let cluster = cluster_with_demo(1, &[])?;
    let mut interrupted = start_long_map(&cluster)?;
    signal(interrupted.id(), Signal::INT)?;
    assert_eq!(interrupted.wait()?.code(), Some(130));
    let errors = interrupted.stderr.take().context("stderr is not piped")?;
    let lines: Vec<_> = BufReader::new(errors).lines().collect::<Result<_, _>>()?;
    assert!(
        lines.iter().any(|line| line.contains("interrupted")),
        "{lines:?}"
    );
    wait_cleaned_up(&cluster, 1)?;

    let mut killed = start_long_map(&cluster)?;
    let lease = || anyhow::Ok(cluster.node(1).json(&["lease", "ls"])?["items"][0].take());
    let first = lease()?;
    let renewed = wait_for("the client to renew its lease", TIMEOUT, || {
        Ok(Some(lease()?).filter(|now| now["expiresAt"] != first["expiresAt"]))
    })?;
    assert!(renewed["vms"].as_u64() >= Some(2), "{renewed}");
    killed.kill()?;
    killed.wait()?;
    wait_cleaned_up(&cluster, 1)
}

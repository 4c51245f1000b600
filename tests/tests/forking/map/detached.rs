//! `fpagent map --detach`: an agent drives the map, and the client reads its results later. The map continues when the
//! driver is lost.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    guests::amount,
    requests::Request,
    users::Users,
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    RefusedWith as _, SLOW_AT_FIRST, check_results, cluster_with_demo, kill_host, parse_results,
    path_text, wait_cleaned_up, wait_forks,
};

/// Starts a detached map through a node. Returns the map's id.
fn start_detached(cluster: &Cluster, through: usize, args: &[&str]) -> anyhow::Result<String> {
    let args = [&["map", "demo", "--detach"][..], args].concat();
    let answer = cluster.node(through).fp(&args)?;
    answer.success()?;
    Ok(answer.out.trim().to_owned())
}

fn show_map(cluster: &Cluster, through: usize, map: &str) -> anyhow::Result<Value> {
    cluster.node(through).json(&["maps", "show", map])
}

/// Waits until a map has at least one result.
fn wait_first_result(cluster: &Cluster, through: usize, map: &str) -> anyhow::Result<()> {
    wait_for("the first result", TIMEOUT, || {
        let done = show_map(cluster, through, map)?["done"].as_u64();
        Ok((done > Some(0)).then_some(()))
    })
}

/// Returns the nodes that started to drive a map, in order, as the events report them.
fn drivers(cluster: &Cluster, map: &str) -> anyhow::Result<Vec<String>> {
    let events = ["events", "--kind", "map.driven", "-o", "json"];
    let answer = cluster.node(1).fp(&events)?;
    let events = parse_results(&answer.out)?.into_iter();
    let of_map = events.filter(|event| event["id"] == map);
    let node = |event: Value| event["node"].as_str().unwrap_or_default().to_owned();
    Ok(of_map.map(node).collect())
}

#[test]
fn a_backup_does_not_reveal_what_a_detached_map_runs() -> anyhow::Result<()> {
    let cluster = cluster_with_demo(1, &[])?;
    let node = cluster.node(1);
    let script = format!(
        "test $WORD = sesame-env # {} sesame-argv",
        "long ".repeat(200)
    );
    let options = [
        "-n",
        "1",
        "--env",
        "WORD=sesame-env",
        "--reduce",
        "echo reduced # sesame-reduce",
    ];
    let args = [&options[..], &["--", "sh", "-c", &script]].concat();
    let id = start_detached(&cluster, 1, &args)?;
    let results = node.fp(&["maps", "results", &id])?;
    results.success()?;
    assert!(results.out.contains("reduced"), "{}", results.out);
    assert!(show_map(&cluster, 1, &id)?.to_string().contains(&script));

    let file = cluster.folder().join("maps.fpbackup");
    node.fp(&["backup", &file.display().to_string()])?
        .success()?;
    let backup = fs::read(file)?;
    let backup = String::from_utf8_lossy(&backup);
    assert!(backup.contains("reduced") && !backup.contains("sesame"));
    Ok(())
}

#[test]
fn a_detached_map_survives_its_driver() -> anyhow::Result<()> {
    let mut cluster = cluster_with_demo(3, &["--lost-after", "6s"])?;
    let count = amount("FP_MAP", 8);
    let n = count.to_string();
    let map = ["-n", &n, "--parallel", "9", "--spread", "--"];
    let args = [&map[..], &SLOW_AT_FIRST].concat();
    // The node that received the request drives the map. Another client reads the results through node 2.
    let id = start_detached(&cluster, 3, &args)?;
    assert_eq!(show_map(&cluster, 2, &id)?["driver"], "node3");
    let read = Request::begin(&cluster, 2, &["maps", "results", &id, "-o", "json"]);
    kill_host(&mut cluster, 3, 1)?;
    let answer = read.answer()?;
    answer.success()?;
    check_results(&answer.out, count)?;
    // Read all results again, through node 1.
    let again = cluster
        .node(1)
        .fp(&["maps", "results", &id, "-o", "json"])?;
    again.success()?;
    assert_eq!(again.out, answer.out);
    let driven_by = drivers(&cluster, &id)?;
    assert!(
        driven_by.len() >= 2 && driven_by[0] == "node3",
        "{driven_by:?}"
    );
    assert_ne!(driven_by.last().map(String::as_str), Some("node3"));
    cluster.node_mut(3).start()?;
    cluster.node_mut(3).wait_answers()?;
    cluster.wait_online(3)?;
    wait_cleaned_up(&cluster, 1)?;

    // The driver's node also runs the source VM, and at first holds the only copy of its snapshot.
    let id = start_detached(&cluster, 1, &args)?;
    wait_for("a second copy of the map's snapshot", TIMEOUT, || {
        let listed = cluster.node(2).json(&["snapshot", "ls"])?;
        let nodes = listed["items"][0]["nodes"].as_array().map(Vec::len);
        Ok((nodes >= Some(2)).then_some(()))
    })?;
    kill_host(&mut cluster, 1, 2)?;
    let answer = cluster
        .node(2)
        .fp(&["maps", "results", &id, "-o", "json"])?;
    answer.success()?;
    check_results(&answer.out, count)?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_online(3)?;
    wait_cleaned_up(&cluster, 2)?;

    // The driver is stopped for a while. After it continues, the cluster ignores it.
    let id = start_detached(&cluster, 3, &args)?;
    wait_first_result(&cluster, 1, &id)?;
    let stopped = cluster.node(3).pid().context("the agent does not run")?;
    signal(stopped, Signal::STOP)?;
    let answer = cluster.node(2).fp(&["maps", "results", &id, "-o", "json"]);
    signal(stopped, Signal::CONT)?;
    check_results(&answer?.out, count)?;
    cluster.wait_online(3)?;
    assert_ne!(
        drivers(&cluster, &id)?.last().map(String::as_str),
        Some("node3")
    );
    wait_cleaned_up(&cluster, 1)?;

    // A drain hands the map over to another node.
    let id = start_detached(&cluster, 2, &args)?;
    wait_first_result(&cluster, 1, &id)?;
    let drain = ["node", "drain", "node2", "--force"];
    cluster.node(1).fp(&drain)?.success()?;
    let answer = cluster
        .node(2)
        .fp(&["maps", "results", &id, "-o", "json"])?;
    answer.success()?;
    check_results(&answer.out, count)?;
    let driven_by = drivers(&cluster, &id)?;
    assert!(
        driven_by.len() >= 2 && driven_by[0] == "node2",
        "{driven_by:?}"
    );
    assert_ne!(driven_by.last().map(String::as_str), Some("node2"));
    wait_cleaned_up(&cluster, 1)
}

#[test]
fn a_detached_map_deletes_all_it_created() -> anyhow::Result<()> {
    let mut cluster = cluster_with_demo(1, &[])?;
    let sleeps = ["-n", "2", "--name", "long", "--", "sleep", "600"];
    start_detached(&cluster, 1, &sleeps)?;
    let fp = |args: &[&str]| cluster.node(1).fp(args);
    fp(&[&["map", "demo", "--detach"][..], &sleeps].concat())?.refused(&["long"])?;
    wait_forks(&cluster)?;
    fp(&["maps", "rm", "long"])?.refused(&["is running", "--force"])?;
    fp(&["maps", "cancel", "long"])?.success()?;
    wait_cleaned_up(&cluster, 1)?;
    for how in ["results", "wait"] {
        fp(&["maps", how, "long"])?.refused(&["was cancelled"])?;
    }
    fp(&["maps", "cancel", "long"])?.refused(&["has ended"])?;
    fp(&["maps", "rm", "long"])?.success()?;
    fp(&["maps", "show", "long"])?.refused(&["there is no map"])?;

    // Delete a running map with `--force`.
    start_detached(&cluster, 1, &sleeps)?;
    wait_forks(&cluster)?;
    fp(&["maps", "rm", "long", "--force"])?.success()?;
    wait_cleaned_up(&cluster, 1)?;

    // Options that a detached map cannot support are refused. Failed items are reported as by an attached map.
    let collect = [
        "map",
        "demo",
        "--detach",
        "-n",
        "1",
        "--collect",
        "/tmp/x",
        "--into",
        "out",
        "--",
        "true",
    ];
    fp(&collect)?.refused_with(2, "--collect")?;
    fp(&["map", "nobody", "--detach", "-n", "1", "--", "true"])?.refused(&["nobody"])?;
    let many = ["map", "demo", "--detach", "-n", "20000", "--", "true"];
    fp(&many)?.refused(&["10000"])?;
    let lines = cluster.folder().join("lines").display().to_string();
    fs::write(&lines, "1\n".repeat(1_000_001))?;
    fp(&["map", "demo", "--input", &lines, "--", "true"])?.refused(&["1,000,000 items"])?;
    fp(&[
        "map",
        "demo",
        "--detach",
        "--input",
        "/dev/zero",
        "--",
        "true",
    ])?
    .refused(&["512 KiB"])?;
    let id = start_detached(
        &cluster,
        1,
        &["-n", "3", "--", "sh", "-c", "exit $FP_INDEX"],
    )?;
    for how in ["results", "wait"] {
        let failed = ["2 of 3 items failed", "1: it ended with 1"];
        fp(&["maps", how, &id, "-o", "json"])?.refused(&failed)?;
    }

    // Input lines and a reduced result also work when the agent is restarted in between.
    let lines = cluster.folder().join("lines");
    fs::write(&lines, "a\nbb\nccc\ndddd\n")?;
    let reduce = "sleep 1; cat > /tmp/all; wc -l < /tmp/all; exit 7";
    let job = [
        "--parallel",
        "1",
        "--keep-for",
        "1h",
        "--reduce",
        reduce,
        "--",
        "sh",
        "-c",
        "sleep 1; wc -c",
    ];
    let id = start_detached(
        &cluster,
        1,
        &[&["--input", path_text(&lines)?][..], &job].concat(),
    )?;
    let read = Request::begin(&cluster, 1, &["maps", "results", &id]);
    wait_first_result(&cluster, 1, &id)?;
    let agent = cluster.node_mut(1);
    agent.terminate()?;
    agent.start()?;
    agent.wait_answers()?;
    // The client may have given up while its only agent was down, so ignore its answer.
    drop(read.answer()?);
    let answer = cluster.node(1).fp(&["maps", "results", &id])?;
    assert_eq!(answer.code, 7, "{}", answer.err);
    let mut printed: Vec<&str> = answer.out.lines().collect();
    printed.sort_unstable();
    assert_eq!(printed, ["0: 2", "1: 3", "2: 4", "3: 5", "4"]);
    let map = show_map(&cluster, 1, &id)?;
    assert!(map["drives"].as_u64() >= Some(2), "{map}");
    assert_eq!(
        (&map["state"], &map["reduce"]["stdout"]),
        (&"finished".into(), &"4\n".into())
    );
    wait_cleaned_up(&cluster, 1)
}

#[test]
fn a_detached_map_has_the_rights_of_its_creator() -> anyhow::Result<()> {
    let cluster = cluster_with_demo(1, &[])?;
    let node = cluster.node(1);
    let users = Users::of(
        &cluster,
        &[
            ("ann", "operator", "ann"),
            ("bob", "operator", "bob"),
            ("vic", "viewer", "ann"),
        ],
    )?;
    node.fp(&["share", "vm", "demo", "--with", "ann"])?
        .success()?;
    let map = [
        "map", "demo", "--detach", "--name", "hers", "-n", "2", "--lease", "10s", "--",
    ];
    let sleeps = [&map[..], &["sleep", "600"]].concat();
    users.run(node, "bob", &sleeps)?.refused(&["demo"])?;
    users
        .run(node, "vic", &sleeps)?
        .refused(&["role operator"])?;
    users.run(node, "ann", &sleeps)?.success()?;
    let vms = wait_for("the map's forks", TIMEOUT, || {
        let listed = users.json(node, "ann", &["vm", "ls"])?;
        let all = listed["items"].as_array().cloned().unwrap_or_default();
        Ok((all.len() >= 3).then_some(all))
    })?;
    assert_eq!(vms.iter().filter(|vm| vm["owner"] == "ann").count(), 2);
    let listed = users.json(node, "bob", &["maps", "ls"])?;
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(0));
    for how in ["show", "results", "cancel", "rm"] {
        users
            .run(node, "bob", &["maps", how, "ann/hers"])?
            .refused(&["there is no map"])?;
    }
    users
        .run(node, "vic", &["maps", "show", "hers"])?
        .success()?;
    node.fp(&["maps", "show", "ann/hers"])?.success()?;
    // Revoking the creator's certificate ends the map.
    node.fp(&["cert", "revoke", "ann"])?.success()?;
    node.fp(&["maps", "wait", "ann/hers"])?
        .refused(&["map hers failed", "was revoked"])?;
    wait_cleaned_up(&cluster, 1)
}

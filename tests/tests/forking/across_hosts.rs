//! Forks onto other hosts: parent and children continue from the same instant, as with local forks. Only data that the
//! target host lacks is transferred, from any host that has a copy.
//!
//! `FP_SPREAD` sets how many forks are spread over three hosts at once (default 3).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    copies::agree,
    fpagent::with_failpoints,
    guests::{amount, shell},
    lineage::{
        add_parent, files, fork, histories, names, share_then_differ, with_minimal_parent,
        with_parent,
    },
    pulse::memory_sum,
    requests::Request,
    wait_for,
};
use os::failpoint::{KILL, STOP};
use rustix::process::Signal;
use serde_json::Value;

/// Counts a fork's children by node.
fn places(fork: &Value) -> BTreeMap<&str, usize> {
    let mut places = BTreeMap::new();
    for child in fork["children"].as_array().into_iter().flatten() {
        *places
            .entry(child["node"].as_str().unwrap_or_default())
            .or_default() += 1;
    }
    places
}

/// Returns how many bytes a node has fetched from other nodes.
fn moved(cluster: &Cluster, node: usize) -> anyhow::Result<u64> {
    let shown = cluster
        .node(node)
        .metrics(&cluster.node(1).data.join("certs/admin"))?;
    let mut lines = shown.lines();
    let value = lines.find_map(|line| line.strip_prefix("fpagent_fetched_bytes_total "));
    Ok(value.map_or(Ok(0), str::parse)?)
}

#[test]
fn forks_on_other_hosts_are_exact_and_deleted_completely() -> anyhow::Result<()> {
    let cluster = with_parent("")?;
    let secret = cluster.folder().join("secret");
    fs::write(&secret, "s3cret")?;
    let secret = format!("key=@{}", secret.display());
    // Fork through node 3, which is neither the source nor the target.
    let reported = [
        "parent", "--node", "node2", "--name", "far", "--set", "role=far",
    ];
    let far = fork(
        &cluster,
        3,
        &[&reported[..], &["--secret", &secret]].concat(),
    )?;
    assert_eq!(places(&far), BTreeMap::from([("node2", 1)]));
    assert_eq!(cluster.vm(1, "far")?["node"], "node2");
    let says = shell(
        &cluster,
        1,
        "far",
        "hostname; fpguest get role; fpguest get key",
    )?;
    assert_eq!(
        says.split_whitespace().collect::<Vec<_>>(),
        ["far", "fars3cret"]
    );

    // Children on all hosts, then a fork of a fork back onto the original host.
    let each = amount("FP_SPREAD", 3) / 3;
    let count = (3 * each).to_string();
    let spread = fork(&cluster, 2, &["parent", "-n", &count, "--spread"])?;
    assert_eq!(
        places(&spread),
        ["node1", "node2", "node3"].map(|node| (node, each)).into()
    );
    cluster.wait_pulses("far", 2)?;
    let back = fork(&cluster, 3, &["far", "--node", "node1", "--name", "back"])?;
    let mut all = vec!["parent".to_owned(), "far".to_owned()];
    all.extend(names(&spread));
    all.extend(names(&back));
    for name in &all {
        cluster.wait_pulses(name, 2)?;
    }
    wait_for(
        "all three nodes to hold the fetched snapshot",
        TIMEOUT,
        || {
            let shown = cluster
                .node(1)
                .json(&["snapshot", "show", text(&spread["snapshot"])?])?;
            let nodes = shown["nodes"].as_array().map(Vec::len);
            Ok((nodes == Some(3)).then_some(()))
        },
    )?;
    agree(&cluster)?;
    share_then_differ(&histories(&cluster, &all)?);

    // A fork on another host can be restarted there from its own disk.
    cluster.node(1).fp(&["vm", "start", "far"])?.success()?;
    cluster.wait_vm(3, "far", "running")?;
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let remove = [&["vm", "rm", "--force"], &all[..]].concat();
    cluster.node(3).fp(&remove)?.success()?;
    cluster.node(3).fp(&["image", "rm", "tiny"])?.success()?;
    wait_for("all files and processes to be removed", TIMEOUT, || {
        Ok((cluster.processes()?.is_empty() && files(&cluster)?.is_empty()).then_some(()))
    })
    .with_context(|| format!("left: {:?}", files(&cluster)))
}

/// The parent writes to its memory and disk as fast as it can. Forks on three hosts must have the same memory checksum,
/// find everything the parent had written, and differ from each other afterwards.
#[test]
fn forks_of_a_busy_guest_are_identical_on_every_host() -> anyhow::Result<()> {
    let cluster = with_parent("fp.churn=32 fp.churn-disk")?;
    let count = (amount("FP_SPREAD", 3) / 3 * 3).to_string();
    let spread = ["fork", "parent", "-n", &count, "--spread", "--paused"];
    let made = cluster.node(3).json(&spread)?;
    // It would keep a processor busy that the forks need.
    cluster.node(1).fp(&["vm", "pause", "parent"])?.success()?;
    assert_eq!(places(&made).len(), 3, "{made}");
    let all = names(&made);
    let mut sums = BTreeMap::<u32, Vec<&str>>::new();
    for name in &all {
        let vm = cluster.vm(2, name)?;
        assert_eq!(vm["state"], "paused", "{vm}");
        sums.entry(memory_sum(&vm)?).or_default().push(name);
    }
    assert_eq!(sums.len(), 1, "the forks' memory differs: {sums:?}");
    let (mut ids, mut written) = (BTreeSet::new(), Vec::new());
    // Each guest keeps a processor busy. So they run one at a time; each is stopped once it has made progress.
    for name in &all {
        cluster.node(1).fp(&["vm", "resume", name])?.success()?;
        cluster.wait_pulses(name, 2)?;
        // A `churn` process exits when it does not read back what it wrote.
        let churns = shell(&cluster, 2, name, "ps | grep -c '[f]ptest churn'")?;
        assert_eq!(churns.trim(), "2", "{name}");
        ids.insert(shell(&cluster, 3, name, "hostname; cat /etc/machine-id")?);
        written.extend(histories(&cluster, std::slice::from_ref(name))?);
    }
    assert_eq!(ids.len(), all.len(), "{ids:?}");
    share_then_differ(&written);
    Ok(())
}

#[test]
fn only_missing_data_is_transferred() -> anyhow::Result<()> {
    const MIB: u64 = 1 << 20;
    let cluster = add_parent(Cluster::start(3)?.with_single_copies()?, "")?;
    let first = fork(&cluster, 1, &["parent", "--node", "node2"])?;
    // Otherwise the amount of changes would depend on how long the transfer takes.
    cluster.node(1).fp(&["vm", "pause", "parent"])?.success()?;
    // Files that the fork does not need to start are fetched, too.
    wait_for("node2 to hold the whole image", TIMEOUT, || {
        let shown = cluster.node(1).json(&["image", "show", "tiny"])?;
        let nodes = shown["nodes"].as_array().map(Vec::len);
        Ok((nodes == Some(2)).then_some(()))
    })?;
    all_there(&cluster, &first)?;
    let all = moved(&cluster, 2)?;
    let base = base_of(&cluster, &first)?;
    let base_bytes = base.0;
    // The base and the image's files were transferred, compressed.
    assert!(
        all > 20 * MIB && all < base_bytes,
        "{all} bytes were fetched for a base of {base_bytes} bytes and an image"
    );
    // Node 2 has the base already: only what the guest wrote since then is transferred.
    cluster.node(1).fp(&["vm", "resume", "parent"])?.success()?;
    cluster.wait_pulses("parent", 2)?;
    let second = fork(&cluster, 1, &["parent", "--node", "node2"])?;
    assert_eq!(base_of(&cluster, &second)?.1, base.1);
    all_there(&cluster, &second)?;
    let more = moved(&cluster, 2)? - all;
    assert!(
        more < 5 * MIB / 2,
        "{more} bytes were fetched for a few seconds of changes"
    );

    // After this many changes the capture makes a layer. Only that is transferred.
    shell(
        &cluster,
        1,
        "parent",
        "dd if=/dev/urandom of=/dev/shm/noise bs=1M count=40 2>&1",
    )?;
    let third = fork(&cluster, 1, &["parent", "--node", "node2"])?;
    assert_eq!(third["capture"]["newBase"], true);
    all_there(&cluster, &third)?;
    let noise = moved(&cluster, 2)? - all - more;
    assert!(
        noise > 40 * MIB && noise < 48 * MIB,
        "{noise} bytes were fetched for 40 MiB of incompressible data"
    );
    agree(&cluster)
}

/// Waits until two nodes hold the snapshot behind `fork`.
fn all_there(cluster: &Cluster, fork: &Value) -> anyhow::Result<()> {
    let snapshot = text(&fork["snapshot"])?;
    wait_for("two nodes to hold the fork's snapshot", TIMEOUT, || {
        let shown = cluster.node(1).json(&["snapshot", "show", snapshot])?;
        let nodes = shown["nodes"].as_array().map(Vec::len);
        Ok((nodes == Some(2)).then_some(()))
    })
}

/// Returns the size and the name of the base that a fork uses.
fn base_of(cluster: &Cluster, fork: &Value) -> anyhow::Result<(u64, String)> {
    let shown = cluster
        .node(1)
        .json(&["snapshot", "show", text(&fork["snapshot"])?])?;
    let bytes = shown["baseBytes"].as_u64().context("no size")?;
    let vm = cluster.vm(1, &names(fork)[0])?;
    let record = harness::soundness::record(cluster, &vm)?;
    Ok((bytes, record.base.context("no base")?.0))
}

fn text(value: &Value) -> anyhow::Result<&str> {
    value
        .as_str()
        .with_context(|| format!("{value} is not a string"))
}

#[test]
fn a_fork_without_a_reachable_source_fails_and_can_be_started_later() -> anyhow::Result<()> {
    let mut cluster = with_minimal_parent()?;
    for (args, words) in [
        (&["fork", "parent", "--node", "node9"][..], &["node9"][..]),
        (
            &["fork", "parent", "--node", "node2", "--spread"],
            &["--spread"],
        ),
    ] {
        let answer = cluster.node(1).fp(args)?;
        assert_ne!(answer.code, 0);
        for word in words {
            assert!(answer.err.contains(word), "{}", answer.err);
        }
    }
    cluster
        .node(1)
        .fp(&["node", "cordon", "node2"])?
        .success()?;
    cluster
        .node(1)
        .fp(&["fork", "parent", "--node", "node2"])?
        .refused(&["node2", "cordoned"])?;
    let spread = fork(&cluster, 1, &["parent", "-n", "2", "--spread"])?;
    assert_eq!(places(&spread), [("node1", 1), ("node3", 1)].into());
    cluster
        .node(1)
        .fp(&["node", "uncordon", "node2"])?
        .success()?;

    let create = ["snapshot", "create", "parent", "kept"];
    cluster.node(1).fp(&create)?.success()?;
    fork(
        &cluster,
        1,
        &["@kept", "--node", "node2", "--name", "second"],
    )?;
    wait_for("node2 to hold the snapshot", TIMEOUT, || {
        let shown = cluster.node(1).json(&["snapshot", "show", "@kept"])?;
        Ok((shown["nodes"].as_array().map(Vec::len) == Some(2)).then_some(()))
    })?;
    // With node 1 down, node 3 fetches the snapshot from node 2.
    cluster.node_mut(1).kill()?;
    // Each node places forks by what it has heard, and one may be a heartbeat behind the other.
    missed(&cluster, 2, "node1")?;
    missed(&cluster, 3, "node1")?;
    let third = fork(
        &cluster,
        2,
        &["@kept", "--node", "node3", "--name", "third"],
    )?;
    assert_eq!(places(&third), [("node3", 1)].into());
    let where_it_is = fork(&cluster, 3, &["@kept", "--name", "fourth"])?;
    assert_ne!(places(&where_it_is), [("node1", 1)].into());
    cluster.node_mut(1).set_program(with_failpoints());
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(3)?;

    // The node with the only copy dies after the fork was accepted.
    let create = ["snapshot", "create", "parent", "alone"];
    cluster.node(1).fp(&create)?.success()?;
    cluster.node(1).arm("transfer.part-read", KILL)?;
    let asked = ["fork", "@alone", "--node", "node2", "--name", "late"];
    cluster
        .node(2)
        .fp(&asked)?
        .refused(&["cannot be had", "node1"])?;
    assert_eq!(cluster.vm(2, "late")?["state"], "failed");
    cluster
        .node(2)
        .fp(&["fork", "@alone"])?
        .refused(&["node1", "offline"])?;

    cluster.node_mut(1).wait_end()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.node(2).fp(&["vm", "start", "late"])?.success()?;
    cluster.wait_vm(3, "late", "running")?;
    cluster.wait_pulses("late", 2)?;
    agree(&cluster)
}

/// Waits until the node `observer` reports the node `name` as offline.
fn missed(cluster: &Cluster, observer: usize, name: &str) -> anyhow::Result<()> {
    wait_for(&format!("{name} to be reported offline"), TIMEOUT, || {
        let list = cluster.node(observer).json(&["node", "ls"])?;
        let mut nodes = list["items"].as_array().into_iter().flatten();
        let is_away = nodes.any(|node| node["name"] == name && node["state"] == "offline");
        Ok(is_away.then_some(()))
    })
}

/// Restarts a node with the program that has failpoints.
fn use_failpoints(cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
    let agent = cluster.node_mut(number);
    agent.set_program(with_failpoints());
    agent.restart_with(&[])?;
    cluster.wait_online(3)
}

#[test]
fn a_restarted_node_creates_its_children_of_an_open_fork() -> anyhow::Result<()> {
    let mut cluster = with_minimal_parent()?;
    use_failpoints(&mut cluster, 2)?;

    // Node 2 is online when the fork is placed, and ends before it has done anything for it.
    cluster.node(2).arm("operation.begun", KILL)?;
    // The leader gives the child of an offline node to another node, unless it must stay apart from its siblings.
    let spread = ["fork", "parent", "-n", "3", "--spread", "-o", "json"];
    let apart = ["--label", "role=child", "--apart-from", "role=child"];
    let request = Request::begin(&cluster, 3, &[&spread[..], &apart].concat());
    cluster.node_mut(2).wait_end()?;
    wait_for("the children on node1 and node3 to run", TIMEOUT, || {
        let list = cluster.node(3).json(&["vm", "ls"])?;
        let vms = list["items"].as_array().into_iter().flatten();
        Ok((vms.filter(|vm| vm["state"] == "running").count() == 3).then_some(()))
    })?;
    missed(&cluster, 1, "node2")?;

    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_answers()?;
    let made = request.answer()?.json()?;
    assert_eq!(
        places(&made),
        ["node1", "node2", "node3"].map(|node| (node, 1)).into(),
        "{made}"
    );
    let mut all = vec!["parent".to_owned()];
    all.extend(names(&made));
    for name in &all {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &all)?);
    Ok(())
}

#[test]
fn a_child_that_is_deleted_before_it_has_a_process_never_runs() -> anyhow::Result<()> {
    let cluster = with_minimal_parent()?;
    let node = cluster.node(2);
    let parent = u32::try_from(cluster.vm(1, "parent")?["pid"].as_u64().context("no pid")?)?;

    signal(parent, Signal::STOP)?;
    let request = Request::begin(
        &cluster,
        2,
        &["fork", "parent", "-n", "2", "--node", "node2"],
    );
    wait_for("node2 to wait for the capture", TIMEOUT, || {
        let operations = node.json(&["op", "ls"])?;
        let Some(id) = operations["items"][0]["id"].as_str() else {
            return Ok(None);
        };
        let shown = node.json(&["op", "show", id])?;
        Ok(shown["phases"].to_string().contains("peer").then_some(()))
    })?;

    let deleted = cluster.vm(2, "parent-1")?;
    let folder = node
        .data
        .join("vms")
        .join(deleted["id"].as_str().context("no id")?);
    node.fp(&["vm", "rm", "--force", "parent-1"])?.success()?;
    signal(parent, Signal::CONT)?;

    let answer = request.answer()?;
    wait_for(
        "only the parent and the other child to be left",
        TIMEOUT,
        || Ok((!folder.exists() && cluster.processes()?.len() == 2).then_some(())),
    )?;
    assert!(
        answer.err.contains("1 of 2 forks failed: it was deleted"),
        "{}",
        answer.err
    );
    assert_eq!(cluster.vm(2, "parent-2")?["state"], "running");
    Ok(())
}

#[test]
fn an_interrupted_transfer_resumes() -> anyhow::Result<()> {
    const RATE: u64 = 8 << 20;
    let mut cluster = Cluster::start_apart(3)?.with_single_copies()?;
    cluster.import("tiny", "fp.pulse")?;
    let replicate = ["image", "replicate", "tiny", "--node", "node2"];
    cluster.node(1).fp(&replicate)?.success()?;
    let of_image = moved(&cluster, 2)?;
    cluster
        .node_mut(1)
        .restart_with(&["--transfer-rate", "8M"])?;
    cluster.wait_online(3)?;
    let create = [
        "vm", "create", "parent", "--image", "tiny", "--node", "node1", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    cluster.wait_pulses("parent", 3)?;
    let began = std::time::Instant::now();
    let fork = ["fork", "parent", "--node", "node2", "--name", "far"];
    let request = Request::begin(&cluster, 2, &fork);
    // The fork may be complete by then: its child runs before all memory has arrived.
    wait_for("some data to be transferred", TIMEOUT, || {
        Ok((moved(&cluster, 2)? >= of_image + RATE).then_some(()))
    })?;
    cluster.network()?.unplug(1)?;
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.network()?.plug(1)?;
    request.answer()?.success()?;
    // The transfer resumed: only data in flight was sent twice. It also kept to the rate limit.
    let bytes: u64 = wait_for("the fetched size to appear in the log", TIMEOUT, || {
        let log = cluster.node(2).log_text();
        let line = log
            .lines()
            .find(|line| line.contains("a snapshot was fetched"));
        Ok(line.and_then(|line| line.split("bytes=").nth(1)?.split(' ').next()?.parse().ok()))
    })?;
    let packed = 37 << 20;
    assert!(
        bytes < packed * 5 / 4,
        "{bytes} bytes were fetched, about {packed} expected"
    );
    let least = (bytes - RATE) / RATE;
    assert!(began.elapsed().as_secs() >= least, "{:?}", began.elapsed());
    cluster.wait_pulses("far", 2)?;
    agree(&cluster)
}

#[test]
fn a_cancelled_transfer_leaves_nothing() -> anyhow::Result<()> {
    let mut cluster = with_parent("")?;
    cluster
        .node_mut(1)
        .restart_with(&["--transfer-rate", "1M"])?;
    use_failpoints(&mut cluster, 2)?;
    // The fork cannot complete while the process of its child on node 2 is stopped.
    cluster.node(2).arm("restore.loading", STOP)?;
    let fork = [
        "fork", "parent", "-n", "3", "--spread", "--name", "far", "--paused",
    ];
    let (request, operation) = Request::begun(&cluster, 1, &fork)?;
    wait_for("the transfer to node2 to start", TIMEOUT, || {
        Ok((cluster.node(2).was_reached() && moved(&cluster, 2)? > 0).then_some(()))
    })?;
    cluster
        .node(3)
        .fp(&["op", "cancel", &operation])?
        .success()?;
    for pid in qemu::host::processes_of(&cluster.node(2).data)? {
        // The agent may have ended the process already.
        let _ended = signal(pid, Signal::CONT);
    }
    request.answer()?.refused(&["cancelled"])?;
    // Children that were loaded before the cancellation stay. Delete them.
    let listed = cluster.node(1).json(&["vm", "ls"])?;
    for vm in listed["items"].as_array().into_iter().flatten() {
        if vm["name"] != "parent" {
            let id = vm["id"].as_str().context("no id")?;
            cluster
                .node(1)
                .fp(&["vm", "rm", "--force", id])?
                .success()?;
        }
    }
    wait_for("node2 to remove all fetched files", TIMEOUT, || {
        let is_empty = |folder| -> anyhow::Result<bool> {
            let folder = cluster.node(2).data.join(folder);
            Ok(fs::read_dir(folder)?.next().is_none())
        };
        Ok((is_empty("bases")? && is_empty("layers")? && is_empty("streams")?).then_some(()))
    })?;
    cluster.wait_pulses("parent", 2)
}

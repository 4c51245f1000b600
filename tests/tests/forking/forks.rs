//! Forks of a running VM through any node: parent and children continue from the same instant, each complete.

use std::collections::BTreeSet;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    lineage::{files, fork, histories, names, share_then_differ},
    wait_for,
};
use test_guest::history::common_prefix;

#[test]
fn a_vm_is_forked_through_any_node() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    cluster
        .node(1)
        .fp(&[
            "vm", "create", "parent", "--image", "minimal", "--node", "node2", "--wait",
        ])?
        .success()?;
    assert_eq!(cluster.vm(3, "parent")?["node"], "node2");
    cluster.wait_pulses("parent", 3)?;

    let made = fork(&cluster, 3, &["parent", "-n", "3"])?;
    assert_eq!(names(&made), ["parent-1", "parent-2", "parent-3"]);
    assert!(made["pauseMs"].as_f64().context("no pause")? > 0.0);
    // Fork a fork, twice.
    cluster.wait_pulses("parent-1", 2)?;
    let second = fork(&cluster, 1, &["parent-1", "--name", "second"])?;
    cluster.wait_pulses("second", 2)?;
    let third = fork(&cluster, 2, &["second", "--name", "third"])?;
    assert_eq!(
        (names(&second), names(&third)),
        (vec!["second".into()], vec!["third".into()])
    );
    for name in [
        "parent", "parent-1", "parent-2", "parent-3", "second", "third",
    ] {
        cluster.wait_pulses(name, 2)?;
    }

    let lineage = [
        "parent", "parent-1", "parent-2", "parent-3", "second", "third",
    ]
    .map(str::to_owned);
    let histories = histories(&cluster, &lineage)?;
    share_then_differ(&histories);
    let shared = |a: usize, b: usize| common_prefix(&histories[a], &histories[b]);
    // Siblings share as much history with each other as with their parent. A deeper fork was made later, so the shared
    // history is longer.
    assert_eq!(shared(2, 3), shared(0, 2));
    assert!(
        shared(1, 4) > shared(0, 1),
        "the second fork shares less history than the first"
    );
    assert!(shared(4, 5) > shared(1, 4));
    Ok(())
}

#[test]
fn anonymous_memory_of_a_quiet_vm_is_copied_before_its_first_fork() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    // On a busy host, a guest that still boots gets so little time that it counts as quiet. So copies begin after the boot.
    cluster
        .node_mut(1)
        .restart_with(&["--merge-memory", "auto", "--copy-early", "off"])?;
    cluster.wait_online(1)?;
    cluster.import("tiny", "")?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "parent", "--image", "tiny", "--wait"])?
        .success()?;
    harness::guests::ready(&cluster, 1, "parent")?;
    cluster
        .node_mut(1)
        .restart_with(&["--merge-memory", "auto"])?;
    cluster.wait_online(1)?;

    let bases = || -> anyhow::Result<usize> {
        let files = files(&cluster)?;
        Ok(files.iter().filter(|path| path.contains("/bases/")).count())
    };
    wait_for("a base", TIMEOUT, || Ok((bases()? == 1).then_some(())))?;
    let made = fork(&cluster, 1, &["parent"])?;
    assert_eq!(made["capture"]["newBase"], false, "{made}");
    assert_eq!(bases()?, 1);
    Ok(())
}

#[test]
fn a_parent_is_forked_twenty_times() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    cluster
        .node(2)
        .fp(&["vm", "create", "parent", "--image", "minimal", "--wait"])?
        .success()?;
    cluster.wait_pulses("parent", 3)?;
    let mut children = Vec::new();
    for round in 0..20 {
        let made = fork(&cluster, round % 3 + 1, &["parent"])?;
        let child = names(&made).remove(0);
        // Keep most of the children paused: two processors cannot run twenty guests.
        if round % 7 != 0 {
            cluster.node(1).fp(&["vm", "pause", &child])?.success()?;
        }
        children.push(child);
    }
    assert_eq!(children.iter().collect::<BTreeSet<_>>().len(), 20);
    let chosen: Vec<String> = std::iter::once("parent".to_owned())
        .chain(children.iter().step_by(7).cloned())
        .collect();
    for name in &chosen {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &chosen)?);
    Ok(())
}

#[test]
fn children_outlive_their_parent_and_all_files_are_deleted() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    let node = cluster.node(1);
    node.fp(&[
        "vm", "create", "parent", "--image", "minimal", "--node", "node3", "--wait",
    ])?
    .success()?;
    cluster.wait_pulses("parent", 3)?;
    let kept = node.json(&["snapshot", "create", "parent", "kept"])?;
    assert_eq!(kept["state"], "ready");
    let made = fork(&cluster, 2, &["parent", "-n", "2"])?;
    let other = fork(&cluster, 2, &["parent@kept", "--name", "other"])?;
    assert_eq!(other["pauseMs"], 0.0);

    // An object that others depend on is not deleted. The error names the dependents.
    node.fp(&["snapshot", "rm", "kept"])?
        .refused(&["kept", "other"])?;
    let automatic = made["snapshot"].as_str().context("no snapshot")?;
    node.fp(&["snapshot", "rm", automatic])?
        .refused(&["parent-1", "parent-2"])?;
    node.fp(&["image", "rm", "minimal"])?
        .refused(&["minimal", "parent", "other"])?;
    node.fp(&["vm", "rm", "parent"])?.refused(&["parent"])?;

    node.fp(&["vm", "rm", "--force", "parent"])?.success()?;
    node.fp(&["vm", "show", "parent"])?.refused(&["parent"])?;
    let orphans = ["parent-1", "parent-2", "other"].map(str::to_owned);
    for name in &orphans {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &orphans)?);
    // A stopped fork starts again from its own disk.
    node.fp(&["vm", "start", "parent-1"])?.success()?;
    cluster.wait_vm(2, "parent-1", "running")?;

    node.fp(&["vm", "rm", "--force", "parent-1", "parent-2", "other"])?
        .success()?;
    // The automatic snapshot was deleted with its last child. The named snapshot stays.
    let left = node.json(&["snapshot", "ls"])?;
    let left: Vec<_> = left["items"]
        .as_array()
        .context("no items")?
        .iter()
        .map(|one| &one["name"])
        .collect();
    assert_eq!(left, ["kept"]);
    node.fp(&["snapshot", "rm", "kept"])?.success()?;
    node.fp(&["image", "rm", "minimal"])?.success()?;
    wait_for("all files and processes to be removed", TIMEOUT, || {
        Ok((cluster.processes()?.is_empty() && files(&cluster)?.is_empty()).then_some(()))
    })
    .with_context(|| format!("left: {:?}", files(&cluster)))
}

#[test]
fn a_vm_is_stopped_paused_restarted_and_resumed() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "minimal", "--wait"])?
        .success()?;
    let first = cluster.vm(1, "v")?["pid"].clone();
    node.fp(&["vm", "pause", "v"])?.success()?;
    assert_eq!(cluster.vm(1, "v")?["state"], "paused");
    // A paused VM can be forked. The VM stays paused, the fork runs.
    let made = fork(&cluster, 1, &["v"])?;
    assert_eq!(made["pauseMs"], 0.0);
    assert_eq!(cluster.vm(1, "v")?["state"], "paused");
    node.fp(&["vm", "resume", "v"])?.success()?;
    node.fp(&["vm", "restart", "v"])?.success()?;
    assert_ne!(cluster.vm(1, "v")?["pid"], first);
    // The guest handles the power button, and the VM stays stopped.
    node.fp(&["vm", "stop", "v"])?.success()?;
    assert_eq!(
        (&cluster.vm(1, "v")?["state"], &cluster.vm(1, "v")?["pid"]),
        (&"stopped".into(), &0.into())
    );
    node.fp(&["vm", "pause", "v"])?.refused(&["v"])?;
    node.fp(&["vm", "start", "v"])?.success()?;
    // A fork with `--paused` does not run until `vm resume`.
    let made = node.json(&["fork", "v", "--paused", "--name", "still"])?;
    assert_eq!(made["children"][0]["state"], "paused");
    node.fp(&["vm", "resume", "still"])?.success()?;
    assert_eq!(cluster.vm(1, "still")?["state"], "running");
    let console = node.fp(&["logs", "v"])?;
    console.success()?;
    assert!(
        console.out.contains("forkypig-guest ready"),
        "{}",
        console.out
    );
    let tree = node.fp(&["tree"])?;
    assert!(tree.out.contains("still"), "{}", tree.out);
    Ok(())
}

#[test]
fn a_cancelled_fork_leaves_nothing() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "v", "--image", "minimal", "--wait"])?
        .success()?;
    // While the parent's process is stopped, the fork cannot be complete before it is cancelled.
    let parent = u32::try_from(cluster.vm(1, "v")?["pid"].as_u64().context("no pid")?)?;
    harness::cluster::signal(parent, rustix::process::Signal::STOP)?;
    let answer = std::thread::scope(|scope| -> anyhow::Result<_> {
        let fork = scope.spawn(|| node.fp(&["fork", "v", "-n", "6", "--paused"]));
        let open = wait_for("the operation to be open", TIMEOUT, || {
            let list = node.json(&["op", "ls"])?;
            let items = list["items"].as_array().context("no items")?;
            let open = items.iter().find(|op| op["state"] == "open");
            Ok(open.and_then(|op| Some(op["id"].as_str()?.to_owned())))
        })?;
        node.fp(&["op", "cancel", &open])?.success()?;
        harness::cluster::signal(parent, rustix::process::Signal::CONT)?;
        fork.join()
            .map_err(|_| anyhow::anyhow!("the client panicked"))?
    })?;
    answer.refused(&["cancelled"])?;
    wait_for("everything but the parent to be removed", TIMEOUT, || {
        let vms = node.json(&["vm", "ls"])?["items"].as_array().map(Vec::len);
        let snapshots = node.json(&["snapshot", "ls"])?["items"]
            .as_array()
            .map(Vec::len);
        Ok(
            (vms == Some(1) && snapshots == Some(0) && cluster.processes()?.len() == 1)
                .then_some(()),
        )
    })?;
    assert_eq!(cluster.vm(1, "v")?["state"], "running");
    // The parent can be forked again.
    node.fp(&["fork", "v"])?.success()
}

/// Concurrent captures of one VM, including its first, must not use each other's overlays or bases. Every child must be
/// complete.
#[test]
fn a_parent_is_forked_by_several_clients_at_once() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    cluster
        .node(2)
        .fp(&["vm", "create", "parent", "--image", "minimal", "--wait"])?
        .success()?;
    cluster.wait_pulses("parent", 3)?;
    let children = std::thread::scope(|scope| -> anyhow::Result<Vec<String>> {
        let clients: Vec<_> = (1..=3)
            .map(|client| {
                let cluster = &cluster;
                scope.spawn(move || -> anyhow::Result<Vec<String>> {
                    let mut made = Vec::new();
                    for round in 0..3 {
                        let name = format!("c{client}-{round}");
                        fork(cluster, client, &["parent", "--name", &name])?;
                        made.push(name);
                    }
                    Ok(made)
                })
            })
            .collect();
        let mut all = Vec::new();
        for client in clients {
            all.extend(
                client
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client panicked"))??,
            );
        }
        Ok(all)
    })?;
    let lineage: Vec<String> = std::iter::once("parent".to_owned())
        .chain(children)
        .collect();
    for name in &lineage {
        cluster.wait_pulses(name, 2)?;
    }
    share_then_differ(&histories(&cluster, &lineage)?);
    Ok(())
}

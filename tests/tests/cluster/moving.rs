//! Moves VMs to another host. A VM keeps its identity and state, and runs exactly once, whatever fails.

mod drains;
mod pause;

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    copies::agree,
    guests::shell,
    lineage::{files, histories},
    requests::Request,
    soundness::continues,
    wait_for,
};
use serde_json::Value;

use self::pause::{observe_guest, observe_pause};

/// Starts three nodes and the VM `web` on the first. Its guest writes records.
fn cluster_with_web() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import("tiny", "fp.pulse")?;
    create_vm(&cluster, "web", "node1")?;
    cluster.wait_pulses("web", 3)?;
    Ok(cluster)
}

fn create_vm(cluster: &Cluster, name: &str, node: &str) -> anyhow::Result<()> {
    let create = [
        "vm",
        "create",
        name,
        "--image",
        "tiny",
        "--node",
        node,
        "--label",
        "team=blue",
        "--wait",
    ];
    cluster.node(2).fp(&create)?.success()
}

/// Waits until a node has no files of VMs. Images stay.
fn wait_cleaned(cluster: &Cluster, number: usize) -> anyhow::Result<()> {
    let data = &cluster.node(number).data;
    let what = format!("node{number} to delete all files of VMs");
    let mut left = Vec::new();
    let cleaned = wait_for(&what, TIMEOUT, || {
        left.clear();
        for folder in ["bases", "streams", "layers", "vms"] {
            for entry in fs::read_dir(data.join(folder))? {
                left.push(entry?.path().display().to_string());
            }
        }
        Ok(left.is_empty().then_some(()))
    });
    cleaned.with_context(|| format!("left: {left:?}"))
}

/// Waits until the cluster has exactly one QEMU process, and the cluster reports it as the process of `vm`.
fn wait_single_process(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let mut last = (Value::Null, Vec::new());
    let once = wait_for("one process for the VM", TIMEOUT, || {
        last = (cluster.vm(3, vm)?, cluster.processes()?);
        let pid = last.0["pid"].as_u64();
        Ok((last.1.len() == 1 && pid == last.1.first().map(|pid| u64::from(*pid))).then_some(()))
    });
    once.with_context(|| format!("{last:?}"))
}

#[test]
fn a_running_vm_is_moved_with_its_state() -> anyhow::Result<()> {
    let cluster = cluster_with_web()?;
    let before = cluster.vm(1, "web")?;
    shell(
        &cluster,
        1,
        "web",
        "echo moved >/dev/shm/note; (while :; do :; done) >/dev/null 2>&1 &",
    )?;
    let old = before["pid"].as_u64().context("no pid")? as u32;
    let samples = observe_guest(&cluster, old)?;
    let done = AtomicBool::new(false);
    let (moved, observed) = thread::scope(|scope| {
        let sampling = scope.spawn(|| observe_pause(&cluster, samples, old, &done));
        // Move through node 3, which is neither the source nor the target.
        let moved = cluster
            .node(3)
            .json(&["vm", "move", "web", "--node", "node2"]);
        // The virtual processor needs some time to become the busiest thread of the new process.
        thread::sleep(Duration::from_millis(500));
        done.store(true, Ordering::Release);
        let observed = sampling
            .join()
            .map_err(|_| anyhow::anyhow!("the sampling thread panicked"));
        (moved, observed)
    });
    let (moved, observed) = (moved?, observed??);
    let pause = Duration::from_secs_f64(moved["pauseMs"].as_f64().context("no pause")? / 1e3);
    println!("pause as reported: {pause:?}, as observed: at most {observed:?}");
    assert!(!pause.is_zero() && pause <= observed);

    let after = cluster.vm(1, "web")?;
    for same in [
        "id",
        "name",
        "owner",
        "labels",
        "image",
        "createdAt",
        "parent",
    ] {
        assert_eq!(before[same], after[same], "{same}");
    }
    assert_eq!(
        (&after["node"], &after["state"]),
        (&"node2".into(), &"running".into())
    );
    let output = shell(&cluster, 3, "web", "cat /dev/shm/note; hostname")?;
    assert_eq!(
        output.split_whitespace().collect::<Vec<_>>(),
        ["moved", "web"]
    );
    wait_single_process(&cluster, "web")?;
    wait_cleaned(&cluster, 1)?;
    let shown =
        cluster
            .node(2)
            .json(&["op", "show", moved["operation"].as_str().context("no id")?])?;
    assert_eq!(
        (&shown["kind"], &shown["state"]),
        (&"move".into(), &"complete".into())
    );
    assert_eq!(
        (&shown["to"], &shown["pauseMs"]),
        (&"node2".into(), &moved["pauseMs"])
    );

    // Move the VM to any node with room, and back.
    shell(&cluster, 1, "web", "killall sh 2>/dev/null; :").unwrap_or_default();
    let moved = cluster.node(1).json(&["vm", "move", "web"])?;
    assert_ne!(moved["vm"]["node"], "node2");
    println!("pause of the second move: {} ms", moved["pauseMs"]);
    cluster.wait_pulses("web", 2)?;
    let back = cluster
        .node(1)
        .json(&["vm", "move", "web", "--node", "node2"])?;
    println!("pause of the move back: {} ms", back["pauseMs"]);
    cluster.wait_pulses("web", 3)?;
    wait_single_process(&cluster, "web")?;
    // Check the guest's complete history on disk and in memory.
    histories(&cluster, &["web".to_owned()])?;
    cluster.node(2).fp(&["vm", "start", "web"])?.success()?;
    cluster.wait_vm(3, "web", "running")?;
    cluster
        .node(2)
        .fp(&["vm", "rm", "--force", "web"])?
        .success()?;
    cluster.node(2).fp(&["image", "rm", "tiny"])?.success()?;
    wait_for("all files and processes to be removed", TIMEOUT, || {
        Ok((cluster.processes()?.is_empty() && files(&cluster)?.is_empty()).then_some(()))
    })
    .with_context(|| format!("left: {:?}", files(&cluster)))
}

#[test]
fn a_fork_is_moved_and_forked_on_its_new_host() -> anyhow::Result<()> {
    let cluster = cluster_with_web()?;
    let fork = ["fork", "web", "--name", "child", "--set", "role=far"];
    cluster.node(1).fp(&fork)?.success()?;
    cluster
        .node(1)
        .fp(&["vm", "move", "child", "--node", "node2"])?
        .success()?;
    let output = shell(&cluster, 1, "child", "hostname; fpguest get role")?;
    assert_eq!(
        output.split_whitespace().collect::<Vec<_>>(),
        ["child", "far"]
    );
    cluster
        .node(3)
        .fp(&["fork", "child", "--name", "grandchild"])?
        .success()?;
    cluster
        .node(3)
        .fp(&["snapshot", "create", "child", "kept"])?
        .success()?;
    cluster
        .node(3)
        .fp(&["fork", "@kept", "--node", "node3", "--name", "third"])?
        .success()?;
    for name in ["web", "child", "grandchild", "third"] {
        continues(&cluster, name)?;
    }
    agree(&cluster)
}

#[test]
fn paused_suspended_and_stopped_vms_are_moved() -> anyhow::Result<()> {
    let cluster = cluster_with_web()?;
    let fp = |args: &[&str]| cluster.node(3).fp(args)?.success();
    shell(&cluster, 1, "web", "echo here >/root/note")?;
    fp(&["vm", "pause", "web"])?;
    fp(&["vm", "move", "web", "--node", "node2"])?;
    let vm = cluster.vm(1, "web")?;
    assert_eq!(
        (&vm["state"], &vm["node"]),
        (&"paused".into(), &"node2".into())
    );
    wait_cleaned(&cluster, 1)?;
    fp(&["vm", "resume", "web"])?;
    cluster.wait_pulses("web", 2)?;

    fp(&["vm", "suspend", "web"])?;
    fp(&["vm", "move", "web", "--node", "node3"])?;
    let vm = cluster.vm(1, "web")?;
    assert_eq!(
        (&vm["state"], &vm["node"]),
        (&"suspended".into(), &"node3".into())
    );
    fp(&["vm", "resume", "web"])?;
    cluster.wait_pulses("web", 2)?;

    // Suspend, move, and start from disk.
    fp(&["vm", "suspend", "web"])?;
    fp(&["vm", "move", "web", "--node", "node1"])?;
    fp(&["vm", "stop", "web"])?;
    fp(&["vm", "start", "web"])?;
    cluster.wait_vm(3, "web", "running")?;
    assert_eq!(shell(&cluster, 1, "web", "cat /root/note")?.trim(), "here");

    fp(&["vm", "stop", "--force", "web"])?;
    for node in ["node2", "node3", "node1"] {
        fp(&["vm", "move", "web", "--node", node])?;
        let vm = cluster.vm(1, "web")?;
        assert_eq!(
            (&vm["state"], &vm["node"]),
            (&"stopped".into(), &node.into())
        );
    }
    for other in [2, 3] {
        // The snapshots that the VM was resumed from stay, so check only its folder.
        let vms = cluster.node(other).data.join("vms");
        wait_for("the VM's folder to be deleted", TIMEOUT, || {
            Ok(fs::read_dir(&vms)?.next().is_none().then_some(()))
        })?;
    }
    fp(&["vm", "start", "web"])?;
    cluster.wait_vm(3, "web", "running")?;
    assert_eq!(shell(&cluster, 1, "web", "cat /root/note")?.trim(), "here");
    wait_single_process(&cluster, "web")
}

#[test]
fn a_vm_that_cannot_be_moved_runs_on() -> anyhow::Result<()> {
    let mut cluster = cluster_with_web()?;
    let pid = cluster.vm(1, "web")?["pid"].clone();
    for (node, words) in [("node1", &["already"][..]), ("node9", &["node9"])] {
        let answer = cluster.node(2).fp(&["vm", "move", "web", "--node", node])?;
        answer.refused(words)?;
    }
    for node in ["node2", "node3"] {
        cluster.node(1).fp(&["node", "cordon", node])?.success()?;
    }
    let answer = cluster.node(2).fp(&["vm", "move", "web"])?;
    answer.refused(&[
        "node2 is cordoned",
        "node3 is cordoned",
        "node1 is where it lives",
    ])?;
    for node in ["node2", "node3"] {
        cluster.node(1).fp(&["node", "uncordon", node])?.success()?;
    }
    // The target has too little disk space: its reserve is larger than the disk.
    cluster
        .node_mut(2)
        .restart_with(&["--reserve-disk", "900T"])?;
    cluster.wait_online(3)?;
    let answer = cluster
        .node(3)
        .fp(&["vm", "move", "web", "--node", "node2"])?;
    answer.refused(&["disk"])?;
    continues(&cluster, "web")?;
    wait_cleaned(&cluster, 2)?;
    let vm = cluster.vm(1, "web")?;
    assert_eq!((&vm["node"], &vm["pid"]), (&"node1".into(), &pid));
    wait_single_process(&cluster, "web")?;
    cluster.wait_pulses("web", 2)
}

#[test]
fn a_cancelled_move_leaves_nothing() -> anyhow::Result<()> {
    let mut cluster = cluster_with_web()?;
    cluster
        .node_mut(1)
        .restart_with(&["--transfer-rate", "4M"])?;
    cluster.wait_online(3)?;
    let (request, operation) =
        Request::begun(&cluster, 3, &["vm", "move", "web", "--node", "node2"])?;
    wait_for("one MiB to be transferred", TIMEOUT, || {
        let shown = cluster.node(3).json(&["op", "show", &operation])?;
        let moved = &shown["transfers"][0]["movedBytes"];
        Ok((moved.as_u64().unwrap_or_default() >= 1 << 20).then_some(()))
    })?;
    cluster
        .node(3)
        .fp(&["op", "cancel", &operation])?
        .success()?;
    request.answer()?.refused(&["cancelled"])?;
    wait_cleaned(&cluster, 2)?;
    assert_eq!(cluster.vm(2, "web")?["node"], "node1");
    cluster.wait_pulses("web", 2)?;
    wait_single_process(&cluster, "web")
}

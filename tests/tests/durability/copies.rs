//! Second copies, and the last copies on a drained node.

use std::fs;

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, TIMEOUT},
    gateway::Gateways,
    guests::{boot, shell},
    soundness::continues,
    space::{MIB, import_filler, json, wait_holders, with_snapshot},
    wait_for,
};
use serde_json::Value;

/// Waits until there are `snapshots` snapshots, each on `copies` nodes. Returns the nodes of the first.
fn wait_copies(cluster: &Cluster, snapshots: usize, copies: usize) -> anyhow::Result<Value> {
    wait_for(&format!("{copies} copies"), TIMEOUT, || {
        let list = json(cluster, "snapshot ls")?;
        let all = list["items"].as_array().context("no list")?;
        let is_copied = all
            .iter()
            .all(|one| one["nodes"].as_array().map(Vec::len) == Some(copies));
        Ok((all.len() == snapshots && is_copied).then(|| all[0]["nodes"].clone()))
    })
}

fn fetched_bytes(cluster: &Cluster, node: usize) -> anyhow::Result<u64> {
    let metrics = cluster
        .node(node)
        .metrics(&cluster.node(1).data.join("certs/admin"))?;
    let value = metrics
        .lines()
        .find_map(|line| line.strip_prefix("fpagent_fetched_bytes_total "));
    Ok(value.map_or(Ok(0), str::parse)?)
}

/// Runs Python code with E2B's `Sandbox`, which calls the first node. Returns its output.
fn e2b(gateways: &Gateways, code: &str) -> anyhow::Result<String> {
    let code = format!(
        "import support; support.URL = support.URLS[0]; support.use_new_key()\nfrom e2b import Sandbox\n{code}"
    );
    let output = gateways.python(&["-c", &code]).output()?;
    anyhow::ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[test]
fn a_sandbox_and_its_snapshot_outlive_their_node_without_setup() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    gateways.cluster.wait_settled()?;
    gateways.cluster.import("tiny", "")?;
    json(&gateways.cluster, "node cordon node1")?;
    json(&gateways.cluster, "node cordon node2")?;
    let save = "s = Sandbox.create('tiny'); s.files.write('/tmp/a', 'work'); s.create_snapshot(name='saved'); s.pause()";
    let id = e2b(&gateways, &format!("{save}; print(s.sandbox_id)"))?;

    json(&gateways.cluster, "node uncordon node2")?;
    wait_copies(&gateways.cluster, 2, 2)?;
    gateways.cluster.node_mut(3).kill()?;
    wait_for("node3 to be offline", TIMEOUT, || {
        Ok((json(&gateways.cluster, "node show node3")?["state"] == "offline").then_some(()))
    })?;

    for sandbox in ["create('saved')".to_owned(), format!("connect('{id}')")] {
        assert_eq!(
            e2b(
                &gateways,
                &format!("print(Sandbox.{sandbox}.files.read('/tmp/a'))")
            )?,
            "work"
        );
    }
    Ok(())
}

#[test]
fn the_next_suspension_sends_only_new_layers_and_a_lost_copy_is_replaced() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import_guest()?;
    cluster.node_mut(1).restart_with(&["--lost-after", "5s"])?;
    cluster.wait_online(3)?;
    cluster.wait_settled()?;
    json(&cluster, "image replicate guest --replicas 3")?;
    boot(&cluster, 1, &[("web", &["--node", "node1"])])?;
    // Without the sync, the guest may write the file to its disk between two suspensions.
    shell(
        &cluster,
        1,
        "web",
        "head -c 16777216 /dev/urandom > /tmp/data",
    )?;
    json(&cluster, "vm suspend web")?;

    json(&cluster, "store copies all")?;
    let holders = wait_copies(&cluster, 1, 2)?;
    let second = if holders[1] == "node2" { 2 } else { 3 };
    assert_eq!(
        json(&cluster, &format!("prune --node node{second}"))?["freedBytes"],
        0
    );
    for _ in 0..2 {
        let before = fetched_bytes(&cluster, second)?;
        json(&cluster, "vm resume web")?;
        json(&cluster, "vm suspend web")?;
        assert_eq!(wait_copies(&cluster, 1, 2)?, holders);

        let added = fetched_bytes(&cluster, second)? - before;
        eprintln!("fetched {added} bytes after {before}");
        assert!(before > 16 * MIB && added < 4 * MIB);
    }

    cluster.node_mut(second).kill()?;
    wait_copies(&cluster, 1, 3).map(drop)
}

#[test]
fn a_failing_store_leaves_nothing_with_one_copy() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = with_snapshot()?;
    bucket.set(&cluster, &[])?;
    sync(&cluster)?;
    json(&cluster, "store copies all")?;
    fs::rename(bucket.path(), bucket.path().with_extension("away"))?;

    json(&cluster, "fork @gold --name web")?;
    json(&cluster, "snapshot create web later")?;
    wait_holders(&cluster, "snapshot show @later", &["node1", "node2"])?;
    assert_eq!(
        json(&cluster, "snapshot show @gold")?["nodes"],
        Value::from(["node1"])
    );
    Ok(())
}

#[test]
fn a_drain_takes_all_last_copies_along() -> anyhow::Result<()> {
    let cluster = with_snapshot()?;
    import_filler(&cluster, "unused", MIB)?.success()?;
    json(&cluster, "fork @gold --name sleeper")?;
    json(&cluster, "vm suspend sleeper")?;

    assert_eq!(
        json(&cluster, "node drain node1 --force")?["state"],
        "drained"
    );
    json(&cluster, "fork @gold --name child")?;
    json(&cluster, "vm resume sleeper")?;
    continues(&cluster, "sleeper")?;
    cluster.node(2).fp(&["node", "rm", "node1"])?.success()
}

#[test]
fn a_drain_says_why_copies_stay_and_keeps_trying() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    json(&cluster, "node drain node2 --force")?;
    let drain = cluster.node(1).fp(&["node", "drain", "node1", "--force"])?;
    drain.refused(&["only copy", "node2"])?;
    assert!(
        drain.out.contains("only there: snapshots gold"),
        "{}",
        drain.out
    );
    assert_eq!(json(&cluster, "node show node1")?["state"], "draining");

    cluster.node_mut(1).restart_with(&[])?;
    json(&cluster, "node uncordon node2")?;
    wait_for("the end of the drain", TIMEOUT, || {
        Ok((json(&cluster, "node show node1")?["state"] == "drained").then_some(()))
    })?;
    assert_eq!(
        json(&cluster, "snapshot show @gold")?["nodes"],
        Value::from(["node1", "node2"])
    );
    Ok(())
}

#[test]
fn a_stuck_copy_does_not_hold_up_others() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.wait_settled()?;
    for number in 0..5 {
        import_filler(&cluster, &format!("broken{number}"), MIB)?.success()?;
    }
    for file in harness::space::files(&cluster, 1)? {
        fs::remove_file(cluster.node(1).data.join(file))?;
    }
    import_filler(&cluster, "sound", MIB)?.success()?;

    json(&cluster, "node drain node1 --force --no-wait")?;
    wait_holders(&cluster, "image show sound", &["node1", "node2"])?;
    assert_eq!(json(&cluster, "node show node1")?["state"], "draining");
    Ok(())
}

#[test]
fn new_vms_are_refused_if_only_an_offline_node_has_their_files() -> anyhow::Result<()> {
    let mut cluster = with_snapshot()?;
    cluster.add_node(1, "node3")?;
    cluster.wait_settled()?;
    cluster.node_mut(1).kill()?;
    let node = cluster.node(2);
    wait_for("node1 to be offline", TIMEOUT, || {
        Ok((node.json(&["node", "show", "node1"])?["state"] == "offline").then_some(()))
    })?;

    node.fp(&["fork", "@gold"])?
        .refused(&["node1", "offline", "gold"])?;
    node.fp(&["vm", "create", "new", "--image", "minimal"])?
        .refused(&["node1", "offline", "minimal"])
}

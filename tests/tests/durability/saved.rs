//! What users have saved survives its host, without any option or setting.

use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::with_failpoints,
    processes,
    soundness::items,
    space::{MIB, import_filler, json},
    task_images::fp,
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;

/// Kills all processes of the third node.
fn lose_node3(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.node_mut(3).kill()?;
    for pid in processes::of_folder(&cluster.node(3).data)? {
        let _may_have_ended = processes::signal(pid, Signal::KILL);
    }
    Ok(())
}

fn wait_restored(cluster: &Cluster, vm: &str) -> anyhow::Result<Value> {
    wait_for("the VM to run on another host", TIMEOUT, || {
        // There may be no leader.
        let shown = cluster.vm(1, vm).unwrap_or_default();
        Ok((shown["state"] == "running" && shown["node"] != "node3").then_some(shown))
    })
}

#[test]
fn saved_work_survives_its_host() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    cluster.wait_settled()?;
    cluster.import_minimal("fp.pulse")?;
    import_filler(&cluster, "unused", MIB)?.success()?;
    let create = "--image minimal --node node3 --wait";
    fp(&cluster, &format!("vm create db --ha restore {create}"))?;
    fp(&cluster, &format!("vm create web {create}"))?;

    assert_ne!(
        json(&cluster, "snapshot create web gold")?["safety"],
        "memory"
    );
    fp(&cluster, "vm suspend web")?;
    wait_for("second copies", TIMEOUT, || {
        let mut saved = items(&cluster, "image")?;
        saved.push(json(&cluster, "snapshot show gold")?);
        saved.push(cluster.vm(1, "web")?["copies"].take());
        let is_copied = saved.iter().all(|one| one["singleCopy"] == false);
        Ok((is_copied && cluster.vm(1, "db")?["restorePoint"] != "").then_some(()))
    })?;

    lose_node3(&mut cluster)?;
    wait_restored(&cluster, "db")?;
    fp(&cluster, "fork @gold --name again")?;
    fp(&cluster, "vm resume web")?;
    ["db", "again", "web"]
        .iter()
        .try_for_each(|vm| cluster.wait_pulses(vm, 2))
}

#[test]
fn a_vm_with_a_schedule_survives_the_removal_of_its_host() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    cluster.wait_settled()?;
    fp(&cluster, "vm create db --image minimal --node node3 --wait")?;
    fp(&cluster, "vm protect db --snapshot-every 1h")?;
    wait_for("a second copy", TIMEOUT, || {
        let mut all = items(&cluster, "snapshot")?.into_iter();
        Ok(all.find(|one| one["safety"] == "replicated"))
    })?;

    lose_node3(&mut cluster)?;
    fp(&cluster, "node rm --force node3")?;
    fp(&cluster, "vm resume db")?;
    cluster.wait_vm(1, "db", "running").map(drop)
}

#[test]
fn no_call_gives_a_name_to_a_snapshot_that_is_only_in_memory() -> anyhow::Result<()> {
    let cluster = Cluster::start_running(2, with_failpoints())?;
    cluster.import_minimal("")?;
    fp(
        &cluster,
        "vm create web --image minimal --node node2 --wait",
    )?;
    cluster
        .node(2)
        .arm("secure.base-copied", os::failpoint::FULL)?;

    let early = json(&cluster, "snapshot create web early --no-wait")?;
    assert_eq!(early["safety"], "memory");
    fp(&cluster, "fork web --name child")?;
    for command in [
        "snapshot create web gold",
        "snapshot tag early renamed",
        "template tag renamed app:v1",
    ] {
        let words = Vec::from_iter(command.split(' ').chain(["--timeout", "5s"]));
        let answer = cluster.node(1).fp(&words)?;
        assert!(
            answer.code != 0 && answer.err.contains("to disk is still under way"),
            "{answer:?}"
        );
    }

    cluster.node(2).disarm()?;
    assert_ne!(
        json(&cluster, "snapshot tag gold safe")?["safety"],
        "memory"
    );
    Ok(())
}

#[test]
fn a_failover_right_after_a_reset_continues_from_its_target() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    cluster.wait_settled()?;
    fp(&cluster, "vm create db --image minimal --node node3 --wait")?;
    fp(&cluster, "vm protect db --ha restore --snapshot-every off")?;
    wait_for("the node to protect the VM", TIMEOUT, || {
        Ok((cluster.vm(1, "db")?["ha"] == "restore").then_some(()))
    })?;
    let good = json(&cluster, "snapshot create db good --replicas 1")?;
    fp(&cluster, "snapshot create db bad --replicas 3 --wait")?;

    fp(&cluster, "vm reset db --to good")?;
    lose_node3(&mut cluster)?;
    assert_eq!(
        wait_restored(&cluster, "db")?["restored"]["snapshot"],
        good["id"]
    );
    Ok(())
}

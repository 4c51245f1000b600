//! Snapshots on disk: they are synced, survive a restart of the host, and are never used when damaged. Also tests hosts
//! that are short of memory or disk.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent::with_failpoints,
    requests::Request,
    space::json,
    wait_for,
};
use os::failpoint::KILL;
use rustix::process::Signal;
use serde_json::Value;

/// Starts one node that reads the host's boot id from a file of the test. Returns this file, too.
fn cluster() -> anyhow::Result<(Cluster, PathBuf)> {
    let mut cluster = Cluster::with_image(1)?;
    let boot = cluster.folder().join("boot");
    fs::write(&boot, "first\n")?;
    cluster.node_mut(1).terminate()?;
    let option = boot.display().to_string();
    cluster
        .node_mut(1)
        .set_options(&["--host-boot-file", &option]);
    start(&mut cluster)?;
    Ok((cluster, boot))
}

fn start(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_online(1)
}

/// Simulates a crash of the host: kills the agent and all guests, and changes the boot id.
fn go_down(cluster: &mut Cluster, boot: &Path, next: &str) -> anyhow::Result<()> {
    cluster.node_mut(1).kill()?;
    for pid in cluster.processes()? {
        signal(pid, Signal::KILL)?;
    }
    wait_for("all guests to end", TIMEOUT, || {
        Ok(cluster.processes()?.is_empty().then_some(()))
    })?;
    Ok(fs::write(boot, next)?)
}

fn vm(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&["vm", "create", name, "--image", "tiny", "--wait"])?
        .success()
}

fn show(cluster: &Cluster, snapshot: &str) -> anyhow::Result<Value> {
    cluster.node(1).json(&["snapshot", "show", snapshot])
}

fn wait_field(cluster: &Cluster, snapshot: &str, field: &str, is: &str) -> anyhow::Result<Value> {
    wait_for(&format!("{snapshot}'s {field} to be {is}"), TIMEOUT, || {
        let found = show(cluster, snapshot)?;
        Ok((found[field] == is).then_some(found))
    })
    .with_context(|| format!("its state is {:?}", show(cluster, snapshot)))
}

/// Flips one bit in the second half of a file, at a byte that is not zero.
fn flip(path: &Path) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len())?];
    file.read_exact_at(&mut bytes, 0)?;
    let half = bytes.len() / 2;
    let at = (half..bytes.len())
        .find(|at| bytes[*at] != 0)
        .context("the second half holds only zeros")?;
    Ok(file.write_all_at(&[bytes[at] ^ 1], at as u64)?)
}

/// Returns the only file in a folder of the node's data directory.
fn only_file(cluster: &Cluster, folder: &str) -> anyhow::Result<PathBuf> {
    let mut files = fs::read_dir(cluster.node(1).data.join(folder))?;
    let file = files.next().context("no file")??.path();
    anyhow::ensure!(files.next().is_none(), "more than one file in {folder}");
    Ok(file)
}

#[test]
fn snapshots_on_disk_survive_a_host_restart() -> anyhow::Result<()> {
    let (mut cluster, boot) = cluster()?;
    let agent = cluster.node_mut(1);
    agent.terminate()?;
    agent.set_program(with_failpoints());
    start(&mut cluster)?;
    for name in ["a", "b"] {
        vm(&cluster, name)?;
    }
    let node = cluster.node(1);
    node.fp(&["snapshot", "create", "a", "kept"])?.success()?;
    wait_field(&cluster, "@kept", "safety", "disk")?;
    // The fork uses the same base as the snapshot.
    node.fp(&["fork", "a", "--name", "child"])?.success()?;
    let child = node.json(&["vm", "show", "child"])?;
    let shared = child["snapshot"].as_str().context("no snapshot")?;
    wait_field(&cluster, shared, "safety", "disk")?;
    // The host crashes before this snapshot is on disk.
    node.arm("secure.base-kept", KILL)?;
    let late = Request::begin(&cluster, 1, &["snapshot", "create", "b", "late"]);
    wait_for("the agent to be killed", TIMEOUT, || {
        Ok(cluster.node_mut(1).has_ended()?.then_some(()))
    })?;
    go_down(&mut cluster, &boot, "second\n")?;
    // The client may have received its answer before.
    drop(late);
    let late = fs::read_dir(cluster.node(1).data.join("bases"))?
        .map(|entry| Ok(entry?.path()))
        .collect::<anyhow::Result<Vec<_>>>()?
        .into_iter()
        .max()
        .context("no bases")?;
    // Simulate a file system that lost data that was not synced.
    let file = File::options().write(true).open(&late)?;
    let size = file.metadata()?.len();
    file.set_len(0)?;
    file.set_len(size)?;
    start(&mut cluster)?;

    let lost = wait_field(&cluster, "@late", "state", "failed")?;
    let reason = lost["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("restarted"), "{lost}");
    let node = cluster.node(1);
    let list = node.json(&["snapshot", "ls"])?;
    let listed = list["items"].as_array().context("no items")?;
    assert!(
        listed
            .iter()
            .any(|one| one["name"] == "late" && one["state"] == "failed"),
        "{list}"
    );
    node.fp(&["fork", "@late"])?
        .refused(&["late", "restarted"])?;
    // Snapshots are verified on their first use after the restart, or earlier.
    node.fp(&["fork", "@kept", "-n", "2", "--name", "again"])?
        .success()?;
    for name in ["again-1", "again-2"] {
        cluster.wait_vm(1, name, "running")?;
    }
    // VMs that were forked after the restart can be forked again.
    node.fp(&["fork", "again-1"])?.success()?;
    node.fp(&["fork", &format!("@{shared}")])?.success()?;
    assert_eq!(cluster.vm(1, "a")?["state"], "failed");
    assert_eq!(show(&cluster, "@kept")?["state"], "ready");
    Ok(())
}

#[test]
fn a_damaged_base_is_never_used() -> anyhow::Result<()> {
    let (mut cluster, boot) = cluster()?;
    vm(&cluster, "a")?;
    let node = cluster.node(1);
    node.fp(&["snapshot", "create", "a", "kept"])?.success()?;
    wait_field(&cluster, "@kept", "safety", "disk")?;
    node.fp(&["snapshot", "create", "a", "other"])?.success()?;
    wait_field(&cluster, "@other", "safety", "disk")?;
    go_down(&mut cluster, &boot, "second\n")?;
    flip(&only_file(&cluster, "bases")?)?;
    start(&mut cluster)?;
    // Both snapshots use the damaged base.
    for name in ["@kept", "@other"] {
        let lost = wait_field(&cluster, name, "state", "failed")?;
        let reason = lost["reason"].as_str().unwrap_or_default();
        assert!(
            reason.contains("bases/") && reason.contains("damaged"),
            "{lost}"
        );
        cluster.node(1).fp(&["fork", name])?.refused(&["damaged"])?;
    }
    assert_eq!(cluster.processes()?, Vec::<u32>::new());
    Ok(())
}

#[test]
fn a_damaged_stream_fails_only_the_child() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    vm(&cluster, "a")?;
    let node = cluster.node(1);
    node.fp(&["snapshot", "create", "a", "kept"])?.success()?;
    flip(&only_file(&cluster, "streams")?)?;
    let answer = node.fp(&["fork", "@kept", "--name", "child"])?;
    anyhow::ensure!(answer.code != 0, "{answer:?}");
    let child = cluster.wait_vm(1, "child", "failed")?;
    let reason = child["reason"].as_str().unwrap_or_default();
    assert!(
        reason.contains("streams/") && reason.contains("damaged"),
        "{child}"
    );
    let lost = wait_field(&cluster, "@kept", "state", "failed")?;
    assert!(
        lost["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("damaged")),
        "{lost}"
    );
    assert_eq!(cluster.vm(1, "a")?["state"], "running");
    node.fp(&["fork", "a"])?.success()?;
    Ok(())
}

#[test]
fn a_host_with_too_little_memory_or_disk_refuses_new_work() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    vm(&cluster, "a")?;
    cluster
        .node(1)
        .fp(&["snapshot", "create", "a", "kept"])?
        .success()?;
    cluster.node_mut(1).terminate()?;
    cluster
        .node_mut(1)
        .set_options(&["--reserve-memory", "64T"]);
    start(&mut cluster)?;
    cluster.wait_vm(1, "a", "running")?;
    let node = cluster.node(1);
    for source in ["a", "@kept"] {
        node.fp(&["fork", source])?
            .refused(&["memory", "kept back", "--reserve-memory"])?;
    }
    node.fp(&["vm", "create", "b", "--image", "tiny", "--wait"])?
        .refused(&["memory", "kept back"])?;
    // A capture alone does not need the reserve of memory.
    node.fp(&["snapshot", "create", "a"])?.success()?;
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).set_options(&["--reserve-disk", "64T"]);
    start(&mut cluster)?;
    cluster.wait_vm(1, "a", "running")?;
    let node = cluster.node(1);
    node.fp(&["fork", "a"])?.refused(&["disk", "free space"])?;
    assert_eq!(cluster.vm(1, "a")?["state"], "running");
    Ok(())
}

#[test]
fn vms_from_before_a_host_restart_can_be_captured_and_moved() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?;
    cluster.import_minimal("fp.pulse")?;
    let boot = cluster.folder().join("boot");
    fs::write(&boot, "first\n")?;
    let option = boot.display().to_string();
    cluster
        .node_mut(1)
        .restart_with(&["--host-boot-file", &option])?;
    cluster.wait_online(2)?;
    for name in ["captured", "moved"] {
        let create = format!("vm create {name} --image minimal --node node1 --wait");
        json(&cluster, &create)?;
        json(&cluster, &format!("vm stop --force {name}"))?;
    }

    go_down(&mut cluster, &boot, "second\n")?;
    start(&mut cluster)?;
    cluster.wait_online(2)?;

    // No snapshot has the layers of these disks, so there are no checksums with which to verify them.
    json(&cluster, "vm start captured")?;
    json(&cluster, "snapshot create captured after --wait")?;
    json(&cluster, "fork @after --node node2")?;
    json(&cluster, "vm move moved --node node2")?;
    json(&cluster, "vm start moved").map(drop)
}

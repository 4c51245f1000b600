//! Whatever takes only the disk of a snapshot has the files that a fork of it has. The ledger tries all such commands.

use std::fs;

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, with_failpoints},
    guests::{boot, ready, shell},
    wait_for,
};
use os::failpoint::KILL;

/// Runs `script` in a new VM, and makes the snapshot `saved`. The VM is paused, so its guest cannot write its cache.
fn save_paused(cluster: &Cluster, options: &[&str], script: &str) -> anyhow::Result<()> {
    boot(cluster, 1, &[("vm", options)])?;
    shell(cluster, 1, "vm", script)?;
    let node = cluster.node(1);
    node.json(&["vm", "pause", "vm"])?;
    node.json(&["snapshot", "create", "vm", "saved"]).map(drop)
}

fn wait_only_vms(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    wait_for("the temporary process to be gone", TIMEOUT, || {
        let folders = fs::read_dir(cluster.node(1).data.join("vms"))?.count();
        Ok((folders == count && cluster.processes()?.len() == count).then_some(()))
    })
}

#[test]
fn an_image_has_unsynced_files_and_its_making_has_no_other_effect() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    node.json(&["volume", "create", "work"])?;
    let script = "echo kept >/root/note; : >/work/ticks
        (while :; do echo tick >>/work/ticks; hostname >>/root/names; done) >/dev/null 2>&1 &
        until [ -s /root/names ]; do :; done";
    save_paused(&cluster, &["--volume", "/work=work"], script)?;
    node.json(&["vm", "rm", "vm", "--force"])?;

    let commit = node.fp(&["image", "commit", "made", "@saved"])?;
    ensure!(
        commit.code == 0 && !commit.err.contains("warning"),
        "{commit:?}"
    );
    wait_only_vms(&cluster, 0)?;

    node.json(&[
        "vm",
        "create",
        "new",
        "--image",
        "made",
        "--volume",
        "/work=work",
    ])?;
    ready(&cluster, 1, "new")?;
    assert_eq!(
        shell(&cluster, 1, "new", "cat /root/note; sort -u /root/names")?,
        "kept\nvm\n"
    );

    let ticks = shell(&cluster, 1, "new", "wc -l </work/ticks")?;
    node.json(&["image", "commit", "again", "@saved"])?;
    assert_eq!(shell(&cluster, 1, "new", "wc -l </work/ticks")?, ticks);
    Ok(())
}

#[test]
fn the_next_agent_ends_the_process_of_an_interrupted_commit() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_running(1, with_failpoints())?;
    cluster.import("guest", "")?;
    save_paused(&cluster, &[], "echo kept >/root/note")?;

    cluster.node(1).arm("restore.recorded", KILL)?;
    let commit = ["image", "commit", "made", "@saved"];
    let mut client = fpagent::command(None, Some(&cluster.node(1).address()), &commit).spawn()?;
    let ended = cluster.node_mut(1).wait_end();
    client.kill()?;
    client.wait()?;
    ended?;
    assert_eq!(cluster.processes()?.len(), 2);

    cluster.node(1).disarm()?;
    cluster.node_mut(1).start()?;
    cluster.wait_online(1)?;
    wait_only_vms(&cluster, 1)
}

#[test]
fn a_guest_without_an_agent_causes_a_warning() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let node = cluster.node(1);
    node.json(&[
        "vm", "create", "vm", "--image", "minimal", "--disk", "16M", "--wait",
    ])?;
    node.json(&["snapshot", "create", "vm", "saved"])?;

    let file = cluster.folder().join("disk").display().to_string();
    for command in [
        ["image", "commit", "made", "@saved"].as_slice(),
        &["snapshot", "export", "saved", &file, "--disk-only"],
        &["fork", "@saved", "--boot-disk"],
        &["vm", "reset", "vm", "--to", "saved", "--boot-disk"],
    ] {
        let answer = node.fp(command)?;
        ensure!(
            answer.code == 0 && answer.err.contains(proto::CACHE_MISSING),
            "{command:?}: {answer:?}"
        );
    }
    Ok(())
}

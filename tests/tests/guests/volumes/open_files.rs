//! Open files and locks through everything that happens to a VM, an agent and a server.

use std::{fs, os::unix::fs::MetadataExt as _};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::Program,
    wait_for,
};

use super::support::*;

/// Lists the descriptors of the guest's agent, and of each of its processes that has not executed its program yet.
const AGENT_DESCRIPTORS: &str = r#"agent=$(cat /proc/$PPID/cmdline)
for process in /proc/[0-9]*; do
    [ -e $process/fd/0 ] && [ "$(cat $process/cmdline)" = "$agent" ] && echo "<$(echo $(ls $process/fd))>"
done"#;

/// The volume is on node2. Guest `a` is on node1, and has no network.
fn with_guest() -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_image(2)?;
    run(&cluster, "volume create work --node node2")?;
    boot(&cluster, "a", "--node node1 --egress none")?;
    Ok(cluster)
}

/// Large reads pass through the window, so the group of the VM's lineage must not read it.
fn assert_private_window(cluster: &Cluster, vm: &str) -> anyhow::Result<()> {
    let shown = cluster.node(1).json(&["vm", "show", vm])?;
    let id = shown["id"].as_str().context("no id")?;
    let folder = cluster.data_of(&shown["node"])?.join("vms").join(id);

    // The descriptor is written after the window.
    wait_for("the window to open", TIMEOUT, || {
        Ok(folder.join("shelf.vmdk").exists().then_some(()))
    })?;
    assert_eq!(fs::metadata(folder.join("shelf.empty"))?.mode() & 0o77, 0);
    Ok(())
}

#[test]
fn a_fork_on_another_node_shares_open_files_but_no_locks() -> anyhow::Result<()> {
    let mut cluster = with_guest()?;
    hold(&cluster, "a", "exec 3>>/work/log; echo before >&3")?;
    lock(&cluster, "a")?;
    run(&cluster, "fork a --name b --node node2")?;

    let refused = hold(&cluster, "b", "echo child >&5")
        .unwrap_err()
        .to_string();
    assert!(refused.contains("Input/output error"), "{refused}");
    hold(&cluster, "b", "exec 5>&-")?;

    sh(&cluster, "b", "mv /work/log /work/renamed")?;
    hold(&cluster, "b", "echo child >&3")?;
    restart(&mut cluster, 2)?;
    hold(&cluster, "a", "echo parent >&3; exec 3>&-")?;
    assert_eq!(
        sh(&cluster, "b", "cat /work/renamed")?,
        "before\nchild\nparent"
    );

    sh(&cluster, "a", "truncate -s 2M /work/large")?;
    sh(&cluster, "b", "cat /work/large >/dev/null")?;
    assert_private_window(&cluster, "b")?;

    assert_locked(&cluster, "b")?;
    run(&cluster, "vm rm --force a")?;
    wait_unlocked(&cluster, "b")?;

    run(&cluster, "volume rm work --force")?;
    wait_empty(&cluster, 2)
}

/// Also runs under KVM. The emulated host is too slow for two agents.
#[test]
fn a_fork_reads_and_appends_where_its_parent_was() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    run(&cluster, "volume create work")?;
    boot(&cluster, "a", "--egress none")?;

    // The file is larger than the window.
    let write = "dd if=/dev/urandom of=/tmp/large bs=1M count=12 && cp /tmp/large /work/";
    sh(&cluster, "a", write)?;
    hold(&cluster, "a", "exec 3>>/work/log 4</work/large")?;
    hold(&cluster, "a", "dd bs=1M count=1 <&4 >/tmp/read")?;
    run(&cluster, "fork a --name b")?;

    let digest = sh(&cluster, "a", "md5sum </tmp/large")?;
    for vm in ["b", "a"] {
        hold(&cluster, vm, "cat <&4 >>/tmp/read; hostname >&3")?;
        assert_eq!(sh(&cluster, vm, "md5sum </tmp/read")?, digest);
        assert_private_window(&cluster, vm)?;
    }
    assert_eq!(download(&cluster, "log")?, "b\na\n");
    Ok(())
}

#[test]
fn writes_and_locks_last_through_pauses_moves_and_kills() -> anyhow::Result<()> {
    let mut cluster = with_guest()?;
    run(&cluster, "fork a --name b --node node1")?;
    hold(
        &cluster,
        "a",
        "echo unlinked >/work/gone; exec 4</work/gone; rm /work/gone",
    )?;
    lock(&cluster, "a")?;
    let counter = Counter::start(&cluster, "a")?;

    for halt in ["vm pause a", "vm suspend a"] {
        run(&cluster, halt)?;
        assert_locked(&cluster, "b")?;
        run(&cluster, "vm resume a")?;
        counter.wait_progress(&cluster)?;
    }

    let servers = servers_in(cluster.folder())?;
    for node in [1, 2] {
        restart(&mut cluster, node)?;
        counter.wait_progress(&cluster)?;
    }
    assert_eq!(servers_in(cluster.folder())?, servers);

    kill_server(&cluster, 2)?;
    counter.wait_progress(&cluster)?;
    run(&cluster, "vm move a --node node2")?;
    counter.finish(&cluster)?;

    assert_locked(&cluster, "b")?;
    hold(&cluster, "a", "echo locked | cat >&5")?;
    assert_eq!(
        hold(&cluster, "a", "echo 3 >/proc/sys/vm/drop_caches; cat <&4")?,
        "unlinked"
    );

    // A guest that is set back has missed what others did since, so its lock ends.
    run(&cluster, "snapshot create a earlier")?;
    run(&cluster, "vm reset a --to @earlier")?;
    wait_unlocked(&cluster, "b")?;

    lock(&cluster, "a")?;
    assert_locked(&cluster, "b")?;
    run(&cluster, "vm stop a --force")?;
    wait_unlocked(&cluster, "b")
}

#[test]
fn calls_wait_for_an_absent_node_then_fail_and_work_again_when_it_returns() -> anyhow::Result<()> {
    let mut cluster = with_guest()?;
    hold(
        &cluster,
        "a",
        "exec 3>>/work/log; echo before >&3; sync /work/log",
    )?;
    sh(
        &cluster,
        "a",
        "mkdir /work/bin; ln -s /bin/true /work/bin/true",
    )?;

    cluster.node_mut(2).kill()?;
    start_script(
        &cluster,
        "a",
        "waiter",
        "mkdir /work/waited; echo status $?",
    )?;
    assert_eq!(sh(&cluster, "a", "sleep 3; cat /tmp/waiter.log")?, "");

    // Other commands run while a start waits. The waiting process has only its standard streams.
    let waiting = Program::start(&cluster, 1, "a", &[], &["/work/bin/true"])?;
    wait_output(&cluster, "a", AGENT_DESCRIPTORS, "<0 1 2>")?;

    restart(&mut cluster, 2)?;
    assert_eq!(waiting.end()?.0, Some(0));
    wait_output(&cluster, "a", "cat /tmp/waiter.log", "status 0")?;

    cluster.node_mut(2).kill()?;
    kill_server(&cluster, 2)?;
    let failed = attempt(&cluster, "a", "mkdir /work/failed")?;
    assert!(failed.contains("Input/output error"), "{failed}");

    restart(&mut cluster, 2)?;
    wait_output(&cluster, "a", "cat /work/log", "before")?;
    hold(&cluster, "a", "echo after >&3; exec 3>&-")?;
    assert_eq!(download(&cluster, "log")?, "before\nafter\n");
    assert_eq!(sh(&cluster, "a", "ls /work")?, "bin\nlog\nwaited");
    Ok(())
}

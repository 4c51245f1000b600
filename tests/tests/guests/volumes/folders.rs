//! Shared folders, folders of hosts, and folders that do not match the state.

use std::{
    fs,
    os::unix::fs::{chown, symlink},
    process::Command,
};

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, TIMEOUT, signal},
    fpagent, processes,
    small_disk::SmallDisk,
    space::json,
    wait_for,
};
use rustix::process::Signal;

use super::support::*;

/// Restarts an agent with a folder of the cluster as `--volumes`.
fn mount(cluster: &mut Cluster, node: usize, name: &str, finding: &str) -> anyhow::Result<()> {
    let folder = cluster.folder().join(name);
    fs::create_dir_all(&folder)?;
    cluster
        .node_mut(node)
        .set_options(&["--volumes", &folder.to_string_lossy()]);
    restart(cluster, node)?;
    wait_finding(cluster, node, "shared-volumes", finding)
}

#[test]
fn a_shared_volume_survives_a_host_whose_locks_end_with_its_removal() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(2)?;
    mount(&mut cluster, 1, "shared", "expected volumes")?;
    mount(&mut cluster, 2, "shared", "expected volumes")?;
    assert_eq!(json(&cluster, "volume create work")?["location"], "shared");
    boot(&cluster, "a", "--node node1")?;
    run(&cluster, "fork a --name b --node node1")?;

    // The guest takes its open file and its lock to the server of its new node.
    lock(&cluster, "b")?;
    let counter = Counter::start(&cluster, "b")?;
    run(&cluster, "vm move b --node node2")?;
    counter.finish(&cluster)?;
    assert_locked(&cluster, "a")?;
    hold(&cluster, "b", "echo synced | cat >&5 && sync /work/lock")?;

    cluster.node_mut(2).kill()?;
    kill_server(&cluster, 2)?;
    for pid in processes::of_folder(&cluster.node(2).data)? {
        let _ended_by_itself = signal(pid, Signal::KILL);
    }

    assert_eq!(sh(&cluster, "a", "cat /work/lock")?, "synced");
    assert_locked(&cluster, "a")?;
    run(&cluster, "node rm node2 --force")?;
    wait_unlocked(&cluster, "a")
}

#[test]
fn a_node_whose_shared_folder_is_not_mounted_relays_and_writes_nothing_there() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(2)?;
    mount(&mut cluster, 2, "shared", "expected volumes")?;
    run(&cluster, "volume create work")?;
    upload(&cluster, "file", "relayed")?.success()?;

    mount(&mut cluster, 1, "shared", "expected volumes")?;
    mount(&mut cluster, 1, "empty", "not mounted")?;
    assert_eq!(download(&cluster, "file")?, "relayed");
    assert_eq!(fs::read_dir(cluster.folder().join("empty"))?.count(), 0);

    mount(&mut cluster, 1, "shared", "expected volumes")?;
    assert_eq!(download(&cluster, "file")?, "relayed");
    let root = fs::read_dir(cluster.folder().join("shared"))?
        .next()
        .context("no directory")??
        .path();
    let files = root.join(folder(&cluster, 1)?.file_name().context("no name")?);
    assert!(files.exists());

    run(&cluster, "volume rm work")?;
    wait_for("the deletion", TIMEOUT, || {
        let is_deleted = !files.exists() && fs::read_dir(root.join("trash"))?.next().is_none();
        Ok((is_deleted && servers_in(&root)?.is_empty()).then_some(()))
    })
}

#[test]
fn a_trial_restore_reaches_only_a_copy_of_the_shared_folder() -> anyhow::Result<()> {
    let mut original = Cluster::start(1)?;
    mount(&mut original, 1, "shared", "expected volumes")?;
    run(&original, "volume create work")?;
    upload(&original, "file", "original")?.success()?;
    let bucket = TestBucket::folder()?;
    bucket.set(&original, &[])?;
    sync(&original)?;

    let shared = original.folder().join("shared");
    let mut trial = bucket.rebuild(1, &["--trial"])?;
    symlink(&shared, trial.folder().join("shared"))?;
    mount(&mut trial, 1, "shared", "a trial restore")?;
    upload(&trial, "file", "changed")?.refused(&["shared directory"])?;

    let root = fs::read_dir(&shared)?
        .next()
        .context("no directory")??
        .path();
    let copy = [root.clone(), root.with_extension("trial")];
    assert!(Command::new("cp").arg("-a").args(&copy).status()?.success());
    wait_finding(&trial, 1, "shared-volumes", "expected volumes")?;
    assert_eq!(download(&trial, "file")?, "original");
    upload(&trial, "file", "changed")?.success()?;

    let files = copy[1].join(folder(&trial, 1)?.file_name().context("no name")?);
    run(&trial, "volume rm work")?;
    wait_for("the deletion", TIMEOUT, || {
        Ok((!files.exists()).then_some(()))
    })?;
    assert_eq!(download(&original, "file")?, "original");
    Ok(())
}

#[test]
fn a_folder_of_a_host_is_served_but_never_moved_or_deleted() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    let offered = cluster.folder().join("offered");
    fs::create_dir(&offered)?;
    fs::write(offered.join("old"), "of the host")?;
    for path in [offered.join("old"), offered.clone()] {
        chown(path, Some(4321), Some(4321))?;
    }
    symlink(&offered, cluster.folder().join("link"))?;
    fs::create_dir(cluster.folder().join("of-root"))?;

    let create = |name: &str| {
        let path = cluster.folder().join(name);
        cluster.node(1).fp(&[
            "volume",
            "create",
            "work",
            "--node",
            "node2",
            "--host-path",
            &path.to_string_lossy(),
        ])
    };
    for (name, problem) in [
        ("absent", "cannot be opened"),
        ("offered/old", "not a directory"),
        ("link", "through a link"),
        ("of-root", "not writable"),
        ("node2/vms", "own directory"),
        ("", "own directory"),
    ] {
        create(name)?.refused(&[problem])?;
    }

    create("offered")?.success()?;
    assert_eq!(download(&cluster, "old")?, "of the host");
    upload(&cluster, "new", "of the volume")?.success()?;

    run(&cluster, "node drain node2")?;
    run(&cluster, "volume rm work")?;
    wait_empty(&cluster, 2)?;
    assert_eq!(fs::read_dir(&offered)?.count(), 2);
    assert_eq!(fs::read_to_string(offered.join("new"))?, "of the volume");
    Ok(())
}

#[test]
fn an_idle_server_ends_and_a_missing_folder_is_no_empty_volume() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    run(&cluster, "volume create work")?;
    upload(&cluster, "file", "kept")?.success()?;
    wait_for("the server to end", TIMEOUT, || {
        Ok(servers_in(cluster.folder())?.is_empty().then_some(()))
    })?;

    let aside = cluster.folder().join("aside");
    fs::rename(folder(&cluster, 1)?, &aside)?;
    upload(&cluster, "file", "lost")?.refused(&["missing on node node1"])?;
    wait_finding(&cluster, 1, "volumes", "missing")?;

    fs::rename(&aside, folder(&cluster, 1)?)?;
    assert_eq!(download(&cluster, "file")?, "kept");
    Ok(())
}

#[test]
fn a_server_that_hangs_is_replaced() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    run(&cluster, "volume create work")?;
    upload(&cluster, "file", "kept")?.success()?;

    let server = *servers_in(cluster.folder())?
        .first()
        .context("no server runs")?;
    signal(server, Signal::STOP)?;
    wait_for("the server to be killed", TIMEOUT, || {
        Ok((!processes::is_alive(server)).then_some(()))
    })?;
    assert_eq!(download(&cluster, "file")?, "kept");
    Ok(())
}

#[test]
fn a_volume_is_full_before_the_disk_of_its_host() -> anyhow::Result<()> {
    let disk = SmallDisk::ext4(400 << 20)?;
    let cluster = Cluster::start_in(1, disk.folder()?)?;
    run(&cluster, "volume create work")?;
    upload(&cluster, "file", "kept")?.success()?;

    let filler = fs::File::create(disk.path().join("filler"))?;
    rustix::fs::fallocate(
        &filler,
        rustix::fs::FallocateFlags::empty(),
        0,
        disk.free()? - (100 << 20),
    )?;
    upload(&cluster, "large", &"x".repeat(32 << 20))?.refused(&["full"])?;

    assert_eq!(download(&cluster, "file")?, "kept");
    run(&cluster, "volume rm work")?;
    wait_empty(&cluster, 1)
}

#[test]
fn a_restored_state_finds_a_moved_volume_and_keeps_a_newer_one() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?;
    run(&cluster, "volume create work --node node2")?;
    upload(&cluster, "file", "older")?.success()?;
    let backup = cluster
        .folder()
        .join("state.fpbackup")
        .display()
        .to_string();
    cluster.node(1).fp(&["backup", &backup])?.success()?;

    let newer = json(&cluster, "volume create newer --node node2")?;
    run(&cluster, "node drain node2")?;
    wait_empty(&cluster, 2)?;
    upload(&cluster, "file", "newer")?.success()?;

    let [first, second] = [1, 2].map(|node| cluster.node(node).data.display().to_string());
    cluster.node_mut(2).terminate()?;
    cluster.node_mut(1).terminate()?;
    fpagent::run(None, &["restore", &backup, "--data-dir", &first, "--yes"])?.success()?;
    cluster.node_mut(1).restart_with(&[])?;
    let status = json(&cluster, "status")?;
    let incarnation = status["incarnation"].as_str().context("no incarnation")?;
    fpagent::run(
        None,
        &[
            "recover",
            "--data-dir",
            &second,
            "--follow",
            incarnation,
            "--yes",
        ],
    )?
    .success()?;
    restart(&mut cluster, 2)?;

    wait_on_node(&cluster, 1)?;
    assert_eq!(download(&cluster, "file")?, "newer");
    run(&cluster, "volume rm work")?;
    wait_finding(
        &cluster,
        1,
        "volumes",
        newer["id"].as_str().context("no id")?,
    )
}

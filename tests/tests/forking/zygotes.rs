//! QEMU processes that are copies of a zygote: what they share, how they are confined, and what happens when the zygote
//! or the agent ends.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::IoSliceMut,
    os::unix::fs::{PermissionsExt as _, symlink},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::Cluster,
    guests::{boot, shell},
    other_qemu::{installed, replace},
    processes,
    users::Users,
    wait_for,
};
use rustix::{
    io::{Errno, ReadWriteFlags, preadv2},
    process::Signal,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);
const NO_PREPARED_PROCESSES: [&str; 4] = ["--waiting-processes", "0", "--ready-forks", "0"];
const FALLBACK: &str = "cannot create a process from a zygote";

/// Starts a node with the VM `parent`. Its QEMU is the link `qemu` in the cluster's folder.
fn cluster_with_parent() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::with_minimal(1)?;
    let qemu = cluster.folder().join("qemu").display().to_string();
    symlink(installed()?, &qemu)?;
    let options = [&NO_PREPARED_PROCESSES[..], &["--qemu", &qemu]].concat();
    cluster.node_mut(1).restart_with(&options)?;
    cluster.wait_online(1)?;
    cluster
        .node(1)
        .json(&["vm", "create", "parent", "--image", "minimal", "--wait"])?;
    Ok(cluster)
}

fn pid_of(vm: &Value) -> anyhow::Result<u32> {
    Ok(vm["pid"].as_u64().context("no pid")?.try_into()?)
}

fn fork(cluster: &Cluster, name: &str) -> anyhow::Result<u32> {
    cluster.node(1).json(&["fork", "parent", "--name", name])?;
    pid_of(&cluster.wait_vm(1, name, "running")?)
}

fn read(pid: u32, file: &str) -> anyhow::Result<String> {
    Ok(fs::read_to_string(format!("/proc/{pid}/{file}"))?)
}

fn zygotes(cluster: &Cluster) -> anyhow::Result<Vec<u32>> {
    let mut all = processes::of_folder(cluster.folder())?;
    all.retain(|pid| read(*pid, "cmdline").is_ok_and(|line| line.contains(qemu::zygote::ARGUMENT)));
    Ok(all)
}

/// Forks until a zygote is seen. On a slow host, one may have expired when the fork returns.
fn running_zygote(cluster: &Cluster) -> anyhow::Result<u32> {
    wait_for("a zygote", TIMEOUT, || {
        cluster.node(1).json(&["fork", "parent"])?;
        Ok(zygotes(cluster)?.pop())
    })
}

fn wait_for_no_zygote(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("all zygotes to end", TIMEOUT, || {
        Ok(zygotes(cluster)?.is_empty().then_some(()))
    })
}

/// Returns the address of a process's program.
fn layout(pid: u32) -> anyhow::Result<String> {
    Ok(read(pid, "maps")?
        .split('-')
        .next()
        .context("no mappings")?
        .to_owned())
}

fn status_lines(pid: u32, names: &[&str]) -> anyhow::Result<Vec<String>> {
    let status = read(pid, "status")?;
    let lines = status
        .lines()
        .filter(|line| names.iter().any(|name| line.starts_with(name)));
    Ok(lines.map(str::to_owned).collect())
}

/// Returns what must be the same for all processes of a lineage.
fn confinement(pid: u32) -> anyhow::Result<Vec<String>> {
    let mut lines = status_lines(
        pid,
        &[
            "PPid",
            "Umask",
            "Gid",
            "Groups",
            "Cap",
            "NoNewPrivs",
            "Seccomp",
        ],
    )?;
    lines.push(read(pid, "limits")?);
    for link in ["cwd", "ns/mnt", "ns/net", "fd/0"] {
        lines.push(
            fs::read_link(format!("/proc/{pid}/{link}"))?
                .display()
                .to_string(),
        );
    }
    let environment = read(pid, "environ")?;
    let names = environment
        .split('\0')
        .filter_map(|variable| variable.split('=').next())
        // Under KVM, forks have this one, and their booted parent does not.
        .filter(|name| *name != qemu::preload::LATE_HUGE_PAGES_VARIABLE);
    lines.extend(
        names
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(str::to_owned),
    );
    Ok(lines)
}

/// Returns what no two processes may have in common: the user, the session, two namespaces, sockets, and the log.
fn belongings(pid: u32) -> anyhow::Result<BTreeSet<String>> {
    let mut all = BTreeSet::from_iter(status_lines(pid, &["Uid", "NSsid"])?);
    for namespace in ["ipc", "uts"] {
        let link = fs::read_link(format!("/proc/{pid}/ns/{namespace}"))?;
        all.insert(link.display().to_string());
    }
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        // The descriptor may have been closed.
        let target = fs::read_link(entry?.path())
            .unwrap_or_default()
            .display()
            .to_string();
        ensure!(!target.starts_with("/sys/"), "{pid} has {target} open");
        if target.starts_with("socket:") || target.ends_with("qemu.log") {
            all.insert(target);
        }
    }
    Ok(all)
}

#[test]
fn copies_are_confined_and_share_a_layout_only_within_an_owner() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    let node = cluster.node(1);
    let users = Users::of(&cluster, &[("ann", "operator", "ann")])?;
    node.fp(&["share", "vm", "parent", "--with", "ann"])?
        .success()?;
    node.json(&["fork", "parent", "-n", "3"])?;
    users.json(node, "ann", &["fork", "parent", "--name", "hers"])?;

    let parent = pid_of(&cluster.vm(1, "parent")?)?;
    let mut taken = belongings(parent)?;
    let mut layouts = Vec::new();
    for name in ["parent-1", "parent-2", "parent-3", "ann/hers"] {
        let vm = cluster.wait_vm(1, name, "running")?;
        let pid = pid_of(&vm)?;
        let id = vm["id"].as_str().context("no id")?;
        assert_eq!(confinement(pid)?, confinement(parent)?);
        assert!(read(pid, "cmdline")?.contains(&format!("\0-name\0fp-{id}\0")));
        assert_eq!(status_lines(pid, &["FDSize"])?, ["FDSize:\t512"]);
        assert!(processes::group(pid)?.is_none_or(|group| group.ends_with(id)));
        for belonging in belongings(pid)? {
            assert!(taken.insert(belonging.clone()), "{name} shares {belonging}");
        }
        layouts.push(layout(pid)?);
    }

    let hers = layouts.pop().context("no forks")?;
    assert!(!layouts.contains(&hers));
    // A zygote may expire between two of them.
    assert!(BTreeSet::from_iter(layouts).len() < 3);
    assert!(!node.log_text().contains(FALLBACK));
    Ok(())
}

#[test]
fn copies_have_exit_statuses_and_outlive_their_zygote_and_agent() -> anyhow::Result<()> {
    let mut cluster = cluster_with_parent()?;
    let survivor = fork(&cluster, "survivor")?;
    let victim = fork(&cluster, "victim")?;

    processes::signal(running_zygote(&cluster)?, Signal::KILL)?;
    fork(&cluster, "executed")?;
    processes::signal(victim, Signal::KILL)?;
    wait_for("the exit status", TIMEOUT, || {
        Ok(cluster
            .vm(1, "victim")?
            .to_string()
            .contains("signal 9")
            .then_some(()))
    })?;

    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    assert_eq!(
        pid_of(&cluster.wait_vm(1, "survivor", "running")?)?,
        survivor
    );
    cluster.node(1).json(&["fork", "survivor"])?;

    running_zygote(&cluster)?;
    cluster.node_mut(1).kill()?;
    wait_for_no_zygote(&cluster)
}

#[test]
fn a_zygote_ends_when_it_hangs_is_outdated_or_expires() -> anyhow::Result<()> {
    let cluster = cluster_with_parent()?;
    let hanging = running_zygote(&cluster)?;
    processes::signal(hanging, Signal::STOP)?;
    fork(&cluster, "delayed")?;
    wait_for_no_zygote(&cluster)?;

    let before = fork(&cluster, "before")?;
    let qemu = cluster.folder().join("qemu");
    let installed = installed()?;
    replace(&qemu, |new| fs::copy(&installed, new).map(drop))?;
    let after = fork(&cluster, "after")?;
    assert_eq!(fs::read_link(format!("/proc/{after}/exe"))?, qemu);
    assert_ne!(layout(before)?, layout(after)?);

    wait_for_no_zygote(&cluster)
}

fn nice(pid: u32) -> anyhow::Result<i32> {
    let pid = rustix::process::Pid::from_raw(pid.try_into()?);
    Ok(rustix::process::getpriority_process(pid)?)
}

#[test]
fn a_spare_zygote_serves_the_next_owner_and_is_replaced() -> anyhow::Result<()> {
    let mut cluster = cluster_with_parent()?;
    cluster
        .node_mut(1)
        .restart_with(&["--waiting-processes", "4", "--ready-forks", "0"])?;
    cluster.wait_vm(1, "parent", "running")?;
    let spare_other_than = |known: u32| {
        wait_for("a spare zygote", TIMEOUT, || {
            Ok(zygotes(&cluster)?.into_iter().find(|pid| *pid != known))
        })
    };

    let spare = spare_other_than(0)?;
    wait_for("the spare zygote to yield to guests", TIMEOUT, || {
        Ok((nice(spare)? > 0).then_some(()))
    })?;
    let spare_layout = layout(spare)?;
    assert_eq!(layout(fork(&cluster, "first")?)?, spare_layout);
    assert_ne!(layout(spare_other_than(spare)?)?, spare_layout);

    cluster
        .node(1)
        .fp(&["vm", "rm", "--force", "parent", "first"])?
        .success()?;
    wait_for_no_zygote(&cluster)
}

#[test]
fn qemu_is_executed_behind_a_script_and_on_request() -> anyhow::Result<()> {
    let mut cluster = cluster_with_parent()?;
    cluster
        .node_mut(1)
        .restart_with(&["--waiting-processes", "0", "--zygotes", "off"])?;
    cluster.wait_vm(1, "parent", "running")?;
    assert_ne!(layout(fork(&cluster, "a")?)?, layout(fork(&cluster, "b")?)?);

    let script = cluster.folder().join("script");
    fs::write(
        &script,
        format!("#!/bin/sh\nexec '{}' \"$@\"\n", installed()?.display()),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    cluster.node_mut(1).restart_with(&[
        "--waiting-processes",
        "0",
        "--qemu",
        &script.display().to_string(),
    ])?;
    cluster.wait_vm(1, "parent", "running")?;
    assert_ne!(layout(fork(&cluster, "c")?)?, layout(fork(&cluster, "d")?)?);
    assert!(!cluster.node(1).log_text().contains(FALLBACK));
    Ok(())
}

#[test]
fn copies_get_their_own_entropy_and_leave_the_image_in_the_page_cache() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    cluster.node_mut(1).restart_with(&NO_PREPARED_PROCESSES)?;
    cluster.wait_online(1)?;
    boot(&cluster, 1, &[("parent", &[])])?;

    let mut image_files = Vec::new();
    for entry in fs::read_dir(cluster.node(1).data.join("images"))? {
        let mut file = File::open(entry?.path())?;
        file.sync_all()?;
        std::io::Read::read_to_end(&mut file, &mut Vec::new())?;
        image_files.push(file);
    }

    cluster.node(1).json(&["fork", "parent", "-n", "2"])?;
    for file in image_files {
        let middle = file.metadata()?.len() / 2;
        let cached = preadv2(
            &file,
            &mut [IoSliceMut::new(&mut [0])],
            middle,
            ReadWriteFlags::NOWAIT,
        );
        assert_ne!(cached, Err(Errno::AGAIN));
    }

    // The first bytes may have been in the guest's buffer at the capture.
    let script = "head -c 4096 /dev/hwrng | tail -c 2048 | od -An -v -tx8";
    let first = shell(&cluster, 1, "parent-1", script)?;
    let second = shell(&cluster, 1, "parent-2", script)?;
    let words: BTreeSet<_> = first
        .split_whitespace()
        .chain(second.split_whitespace())
        .collect();
    assert_eq!(words.len(), 2 * 2048 / 8);
    Ok(())
}

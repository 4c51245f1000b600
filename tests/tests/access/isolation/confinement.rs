//! Checks of what a QEMU process has from its start: user, groups, privileges, environment and open files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use harness::probe::{Report, status_field};

use super::node::ProbedNode;

/// The group of images. Users of VMs are numbered from the next id on.
const IMAGES_GROUP: u32 = 1_879_048_192;

/// Environment variables that the agent gives to QEMU.
const ENVIRONMENT: [&str; 2] = [
    "GLIBC_TUNABLES=glibc.malloc.arena_max=1",
    "LD_PRELOAD=run/write_tracking.so",
];

fn is_expected(variable: &str) -> bool {
    ENVIRONMENT.contains(&variable) || variable.starts_with("FP_MEMORY=")
}

/// Whether a descriptor leads to a guest's shared memory: a file without a name in a file system that is not mounted.
fn is_shared_memory(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text.starts_with("/#") && text.ends_with(" (deleted)")
}

/// Checks that the probe started with exactly what the agent gives to QEMU.
pub(super) fn check_start(node: &ProbedNode, report: &Report) -> anyhow::Result<()> {
    ensure!(
        report.directory == node.data(),
        "{}",
        report.directory.display()
    );
    ensure!(
        report.environment.iter().all(|one| is_expected(one)),
        "the probe's environment is {:?}",
        report.environment
    );
    let log = node.data().join("vms").join(&report.vm).join("qemu.log");
    for (fd, path) in &report.descriptors {
        let fits = match fd {
            0 => path == Path::new("/dev/null"),
            1 | 2 => *path == log,
            // Listening sockets for the agent: control, console, both ports and memory.
            3..=7 => path.to_string_lossy().starts_with("socket:["),
            8 => is_shared_memory(path),
            // Opened by the preloaded library.
            _ => path == Path::new("anon_inode:[userfaultfd]"),
        };
        ensure!(fits, "descriptor {fd} is {}", path.display());
    }
    check_rights(&report.status)
}

/// Checks users, groups, capabilities and privileges in the text of `/proc/PID/status`.
fn check_rights(status: &str) -> anyhow::Result<()> {
    let users = status_field(status, "Uid");
    let uid: u32 = users.first().context("no user")?.parse()?;
    ensure!(
        uid > IMAGES_GROUP && users.iter().all(|other| *other == users[0]),
        "{users:?}"
    );
    let groups = status_field(status, "Gid");
    let gid: u32 = groups.first().context("no group")?.parse()?;
    ensure!(
        gid > IMAGES_GROUP && groups.iter().all(|other| *other == groups[0]),
        "{groups:?}"
    );
    ensure!(
        status_field(status, "Groups") == [IMAGES_GROUP.to_string()],
        "{status}"
    );
    for set in ["CapInh", "CapPrm", "CapEff", "CapAmb"] {
        ensure!(
            status_field(status, set) == ["0000000000000000"],
            "{status}"
        );
    }
    ensure!(status_field(status, "NoNewPrivs") == ["1"], "{status}");
    Ok(())
}

/// Checks users, seccomp filter, environment and open files of a VM's real QEMU process.
pub(super) fn check_confined(node: &ProbedNode, vm: &str) -> anyhow::Result<()> {
    let (pid, agent) = (
        node.pid(vm)?,
        node.cluster.node(1).pid().context("no agent")?,
    );
    let proc = PathBuf::from(format!("/proc/{pid}"));
    let mut threads = 0;
    for task in fs::read_dir(proc.join("task"))? {
        let status = fs::read_to_string(task?.path().join("status"))?;
        check_rights(&status).with_context(|| vm.to_owned())?;
        // QEMU installs the filter itself, in each thread.
        ensure!(status_field(&status, "Seccomp") == ["2"], "{status}");
        threads += 1;
    }
    ensure!(threads > 1, "QEMU has {threads} threads");
    let environment = fs::read(proc.join("environ"))?;
    let environment = String::from_utf8_lossy(&environment);
    ensure!(
        environment.split_terminator('\0').all(is_expected),
        "{environment:?}"
    );
    ensure!(fs::read_link(proc.join("cwd"))? == node.data());
    let record = node.record(vm)?;
    let mut own: BTreeSet<PathBuf> = ["qemu.log"]
        .map(|name| {
            node.data()
                .join("vms")
                .join(node.id(vm).unwrap_or_default())
                .join(name)
        })
        .into();
    own.extend(
        record
            .layers
            .iter()
            .chain(&record.next_layer)
            .map(|layer| node.data().join(format!("layers/{layer}.qcow2"))),
    );
    own.extend(
        record
            .image_disk
            .iter()
            .map(|image| node.data().join(format!("images/{image}"))),
    );
    // The process can no longer write to memory that a snapshot has.
    if let (Some(_), Some(number)) = (&record.sealed_as, qemu::preload::shared_descriptor(pid)?) {
        let about = fs::read_to_string(proc.join(format!("fdinfo/{number}")))?;
        ensure!(status_field(&about, "flags")[0].ends_with('0'), "{about}");
        ensure!(
            !fs::read_to_string(proc.join("maps"))?
                .lines()
                .any(|line| line.contains(" rw-s ") && line.contains("/#"))
        );
    }
    let files_of_agent = open_files(agent)?;
    for path in open_files(pid)? {
        let text = path.to_string_lossy();
        if text.starts_with("socket:[") || text.starts_with("pipe:[") {
            ensure!(
                !files_of_agent.contains(&path),
                "{vm} shares {text} with the agent"
            );
        } else if !text.starts_with("anon_inode:") && path != Path::new("/dev/null") {
            // A fork's folder may have been renamed after its process started, so its log has another path.
            let is_log = path.file_name().is_some_and(|name| name == "qemu.log");
            ensure!(
                own.contains(&path) || is_log || is_shared_memory(&path),
                "{vm} has {text} open"
            );
        }
    }
    Ok(())
}

/// Returns the targets of a process's descriptors.
fn open_files(pid: u32) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        // The descriptor may have been closed.
        found.extend(fs::read_link(entry?.path()));
    }
    Ok(found)
}

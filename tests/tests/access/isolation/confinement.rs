//! Checks of what a QEMU process has: user, privileges, namespaces, environment and open files.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use qemu::layout;
use rustix::io::Errno;

use super::{
    attempts::check_read_only,
    node::{Node, descriptors},
    probe::{Outcome, Probe},
};

/// Users and groups of VMs are numbered from the next id on.
const BASE_ID: u32 = 1_879_048_192;

/// Environment variables that the agent gives to QEMU.
const ENVIRONMENT: [&str; 6] = [
    "FP_CONFINEMENT",
    "FP_MEMORY",
    "GLIBC_TUNABLES",
    "LD_PRELOAD",
    "QEMU_MODULE_DIR",
    "TZ",
];

/// Returns the values of a field of `/proc/PID/status`.
fn status_field<'a>(status: &'a str, field: &str) -> Vec<&'a str> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().collect()
}

/// Checks users, groups, capabilities and privileges in the text of `/proc/PID/status`.
fn check_rights(status: &str) -> anyhow::Result<()> {
    for field in ["Uid", "Gid"] {
        let ids = status_field(status, field);
        let id: u32 = ids.first().context("no id")?.parse()?;
        ensure!(
            id > BASE_ID && ids.iter().all(|other| *other == ids[0]),
            "{status}"
        );
    }
    ensure!(status_field(status, "Groups").is_empty(), "{status}");

    for set in ["CapInh", "CapPrm", "CapEff", "CapAmb"] {
        ensure!(
            status_field(status, set) == ["0000000000000000"],
            "{status}"
        );
    }
    ensure!(status_field(status, "NoNewPrivs") == ["1"], "{status}");
    ensure!(status_field(status, "Seccomp") == ["2"], "{status}");
    Ok(())
}

/// Checks what `/proc` shows of a VM's process.
pub(super) fn check_process(node: &Node, vm: &str) -> anyhow::Result<()> {
    let proc = PathBuf::from(format!("/proc/{}", node.pid(vm)?));

    let mut threads = 0;
    for task in fs::read_dir(proc.join("task"))? {
        // A worker thread may have ended.
        if let Ok(status) = fs::read_to_string(task?.path().join("status")) {
            check_rights(&status)?;
            threads += 1;
        }
    }
    ensure!(threads > 1, "QEMU has {threads} threads");

    let environment = fs::read_to_string(proc.join("environ"))?;
    let names = environment
        .split_terminator('\0')
        .filter_map(|one| one.split('=').next())
        // Only forks under KVM have this one.
        .filter(|name| *name != qemu::preload::LATE_HUGE_PAGES_VARIABLE);
    ensure!(
        BTreeSet::from_iter(names) == ENVIRONMENT.into(),
        "{environment:?}"
    );

    for namespace in ["ns/ipc", "ns/mnt", "ns/net", "ns/uts"] {
        let ours = fs::read_link(Path::new("/proc/self").join(namespace))?;
        ensure!(fs::read_link(proc.join(namespace))? != ours, "{namespace}");
    }
    ensure!(fs::read_to_string(proc.join("mountinfo"))?.lines().count() == 1);

    // The files of a process that cannot be dumped belong to root.
    ensure!(
        fs::metadata(proc.join("mem"))?.uid() == 0,
        "it can dump its memory"
    );
    Ok(())
}

/// Checks that a VM's process has only its own files open, and can write only to its own layer, within its disk's size.
pub(super) fn check_descriptors(node: &Node, vm: &str) -> anyhow::Result<()> {
    let pid = node.pid(vm)?;
    let record = node.record(vm)?;
    let top = node.top_layer(vm)?;
    let next = record.next_layer.iter().map(layout::layer);
    let writable: Vec<PathBuf> = next
        .map(|path| node.data().join(path))
        .chain([top.clone()])
        .collect();
    let layers = record.layers.iter().map(layout::layer);
    let images = record.image_disk.iter().map(|image| layout::image(image));
    let readable: Vec<PathBuf> = layers
        .chain(images)
        .map(|path| node.data().join(path))
        .collect();

    let of_agent = descriptors(node.0.node(1).pid().context("no agent")?)?;
    let top_descriptor = node.descriptor_of(vm, &top)?;
    let qemu = Probe::attach(pid)?;
    for (descriptor, target) in descriptors(pid)? {
        let text = target.to_string_lossy();
        // Shared memory is a file without a name in a file system that is not mounted.
        let is_sealed_memory = text.starts_with("/#") && record.sealed_as.is_some();

        if text.starts_with("socket:[") {
            ensure!(
                !of_agent.values().any(|theirs| *theirs == target),
                "it shares {text} with the agent"
            );
        } else if is_sealed_memory || (readable.contains(&target) && !writable.contains(&target)) {
            check_read_only(&qemu, descriptor).with_context(|| text.to_string())?;
        } else {
            let is_harmless =
                text.starts_with("anon_inode:") || text == "/dev/null" || text == "/dev/kvm";
            ensure!(
                is_harmless || writable.contains(&target) || text.ends_with("/qemu.log"),
                "it has {text} open"
            );
        }
    }

    let beyond_the_disk = 2 << 30;
    let grown = [
        qemu.call(
            libc::SYS_pwrite64,
            &[top_descriptor, qemu.scratch(), 1, beyond_the_disk],
        )?,
        qemu.call(libc::SYS_ftruncate, &[top_descriptor, beyond_the_disk])?,
        qemu.call(
            libc::SYS_fallocate,
            &[top_descriptor, 0, beyond_the_disk, 4096],
        )?,
    ];
    ensure!(grown == [Outcome::Failed(Errno::FBIG); 3], "{grown:?}");
    Ok(())
}

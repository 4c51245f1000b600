//! Tests what an attacker can reach who escaped from a guest into its QEMU process. A [probe](probe) makes the real
//! processes of VMs try it.

mod attempts;
mod confinement;
mod node;
mod probe;

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt as _,
    process::{Child, Command},
};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{boot, shell},
    other_qemu::installed,
    wait_for,
};

use self::{
    attempts::{check_calls, check_files, check_read_only, map_for_writing},
    confinement::{check_descriptors, check_process},
    node::Node,
    probe::Probe,
};

const STILL_WRITABLE: &str = "still has it open for writing";

/// A process of root that nothing confines.
struct Unconfined(Child);

impl Unconfined {
    fn start() -> anyhow::Result<Self> {
        let process = Self(Command::new("sleep").arg("600").spawn()?);
        // Its entry point must have run before the probe overwrites it.
        let sleeping = format!("{} ", libc::SYS_clock_nanosleep);
        wait_for("a process to sleep", TIMEOUT, || {
            let call = fs::read_to_string(format!("/proc/{}/syscall", process.0.id()))?;
            Ok(call.starts_with(&sleeping).then_some(()))
        })?;
        Ok(process)
    }
}

impl Drop for Unconfined {
    fn drop(&mut self) {
        let _ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}

#[test]
fn an_escaped_guest_reaches_only_its_own_files() -> anyhow::Result<()> {
    let node = Node(Cluster::with_guests(1)?);
    boot(&node.0, 1, &[("booted", &[])])?;
    shell(&node.0, 1, "booted", "echo word > /word")?;
    node.fp("fork booted --name fork")?;
    node.fp("fork booted --name resumed")?;
    node.fp("vm suspend resumed")?;
    node.fp("vm resume resumed")?;
    ensure!(node.doctor("confinement")?.contains("only their own files"));
    ensure!(node.doctor("system-calls")?.contains("only the allowed"));

    let unconfined = Unconfined::start()?;
    let mut users = BTreeSet::new();
    for vm in ["booted", "fork", "resumed"] {
        check_process(&node, vm).context(vm)?;
        check_descriptors(&node, vm).context(vm)?;
        ensure!(
            users.insert(node.record(vm)?.user),
            "two VMs have the same user"
        );

        let qemu = Probe::attach(node.pid(vm)?)?;
        let root = Probe::attach(unconfined.0.id())?;
        check_files(&qemu, &root, node.data()).context(vm)?;
        let refused = check_calls(&qemu, &root, unconfined.0.id()).context(vm)?;
        drop(qemu);

        let log = fs::read_to_string(node.folder(vm)?.join("qemu.log"))?;
        for name in refused {
            ensure!(
                log.contains(&format!("refused the system call {name}\n")),
                "{name}: {log}"
            );
        }
        assert_eq!(shell(&node.0, 1, vm, "cat /word")?, "word\n");
    }

    let finding = node.doctor("system-calls")?;
    ensure!(
        finding.contains("were refused system calls: chroot,clone"),
        "{finding}"
    );
    Ok(())
}

#[test]
fn a_layer_is_frozen_only_when_its_process_cannot_write_to_it() -> anyhow::Result<()> {
    let node = Node(Cluster::with_guests(1)?);
    boot(&node.0, 1, &[("vm", &[])])?;
    shell(&node.0, 1, "vm", "echo word > /word")?;
    let pid = node.pid("vm")?;
    let layer = node.top_layer("vm")?;

    // The process keeps a descriptor, and then only a mapping.
    let descriptor = node.descriptor_of("vm", &layer)?;
    let kept = Probe::attach(pid)?
        .call(libc::SYS_dup, &[descriptor])?
        .value()?;
    node.refuses("snapshot create vm first", &[STILL_WRITABLE])?;

    let mapping = map_for_writing(&Probe::attach(pid)?, kept)?.value()?;
    Probe::attach(pid)?
        .call(libc::SYS_close, &[kept])?
        .value()?;
    node.refuses("fork vm", &[STILL_WRITABLE])?;

    Probe::attach(pid)?
        .call(libc::SYS_munmap, &[mapping, 4096])?
        .value()?;
    node.fp("fork vm --name fork")?;
    let descriptor = node.descriptor_of("vm", &layer)?;
    check_read_only(&Probe::attach(pid)?, descriptor)?;
    assert_eq!(shell(&node.0, 1, "fork", "cat /word")?, "word\n");
    Ok(())
}

#[test]
fn memory_is_shared_only_when_its_process_cannot_write_to_it() -> anyhow::Result<()> {
    let mut node = Node(Cluster::with_minimal(1)?);
    node.fp("vm create vm --image minimal --wait")?;
    let pid = node.pid("vm")?;

    let memory = qemu::preload::shared_descriptor(pid)?.context("no shared memory")?;
    map_for_writing(&Probe::attach(pid)?, memory as u64)?.value()?;
    // The second capture finds the memory sealed already.
    for _ in 0..2 {
        node.refuses("fork vm", &["cannot seal", STILL_WRITABLE])?;
    }

    node.0.node_mut(1).restart_with(&["--verify-seal", "off"])?;
    node.0.wait_vm(1, "vm", "running")?;
    node.fp("fork vm --name trusting")?;
    ensure!(node.doctor("confinement")?.contains("--verify-seal off"));
    Ok(())
}

#[test]
fn doctor_names_a_system_call_that_qemu_needs() -> anyhow::Result<()> {
    let mut node = Node(Cluster::start(1)?);
    let qemu = node.0.folder().join("qemu");
    // With this option, QEMU ends unless mlockall(2) succeeds, which the filter does not allow.
    let script = format!(
        "#!/bin/sh\nexec '{}' \"$@\" -overcommit mem-lock=on\n",
        installed()?.display()
    );
    fs::write(&qemu, script)?;
    fs::set_permissions(&qemu, fs::Permissions::from_mode(0o755))?;
    let qemu = qemu.display().to_string();

    node.0.node_mut(1).restart_with(&["--qemu", &qemu])?;
    let report = node.0.node(1).fp(&["doctor"])?;
    ensure!(
        report.code == 1 && report.out.contains("--qemu-allow-calls mlockall"),
        "{report:?}"
    );

    node.0
        .node_mut(1)
        .restart_with(&["--qemu", &qemu, "--qemu-allow-calls", "mlockall"])?;
    let report = node.0.node(1).fp(&["doctor"])?;
    ensure!(!report.out.contains("not allowed"), "{report:?}");
    Ok(())
}

//! Package upgrades that replace QEMU while VMs still run on the old version, and unusual installations.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    time::Duration,
};

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{boot, shell},
    other_qemu::{install_newer, install_without, installed, replace},
    wait_for,
};

#[test]
fn a_vm_is_not_suspended_after_qemu_was_replaced() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    let (installed, qemu) = (installed()?, cluster.folder().join("qemu"));
    symlink(&installed, &qemu)?;
    cluster
        .node_mut(1)
        .restart_with(&["--qemu", &qemu.display().to_string()])?;
    cluster.wait_online(1)?;
    boot(&cluster, 1, &[("vm", &[])])?;
    shell(&cluster, 1, "vm", "echo kept > /run/note")?;

    install_newer(&qemu)?;
    let node = cluster.node(1);
    let reason = ["runs on QEMU", "replaced by 99.1.0", "Restart the VM"];
    node.fp(&["vm", "suspend", "vm"])?.refused(&reason)?;
    let doctor = node.fp(&["doctor"])?;
    ensure!(doctor.out.contains("1 VMs run on one"), "{doctor:?}");
    let drained = node.fp(&["node", "drain", "node1", "--suspend", "--force"])?;
    ensure!(drained.code == 1, "{drained:?}");
    ensure!(
        format!("{}{}", drained.out, drained.err).contains("replaced by 99.1.0"),
        "{drained:?}"
    );
    node.fp(&["node", "uncordon", "node1"])?.success()?;
    ensure!(
        shell(&cluster, 1, "vm", "cat /run/note")? == "kept\n",
        "the guest's memory was lost"
    );

    // Install the old version again, as the error message advises.
    replace(&qemu, |new| symlink(&installed, new))?;
    wait_for(
        "the node to notice the old version",
        Duration::from_secs(20),
        || {
            let suspended = node.fp(&["vm", "suspend", "vm"])?;
            Ok((suspended.code == 0).then_some(()))
        },
    )?;
    // A resume is placed by what the node has reported, which can be ten seconds behind.
    wait_for("the node to report the old version", TIMEOUT, || {
        let nodes = node.json(&["node", "ls"])?;
        Ok((!nodes.to_string().contains("99.1.0")).then_some(()))
    })?;
    node.fp(&["vm", "resume", "vm"])?.success()?;
    ensure!(shell(&cluster, 1, "vm", "cat /run/note")? == "kept\n");
    Ok(())
}

#[test]
fn a_qemu_in_a_private_folder_works_and_one_without_the_library_does_not_run() -> anyhow::Result<()>
{
    let mut cluster = Cluster::with_minimal(1)?;
    let private = cluster.folder().join("my programs");
    fs::create_dir(&private)?;
    fs::set_permissions(&private, fs::Permissions::from_mode(0o700))?;
    let qemu = private.join("qemu");
    symlink(installed()?, &qemu)?;
    cluster
        .node_mut(1)
        .restart_with(&["--qemu", &qemu.display().to_string()])?;
    cluster.wait_online(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "vm", "--image", "minimal", "--wait"])?
        .success()?;

    let script = format!(
        "#!/bin/sh\nunset LD_PRELOAD\nexec '{}' \"$@\"\n",
        installed()?.display()
    );
    replace(&qemu, |new| {
        fs::write(new, script)?;
        fs::set_permissions(new, fs::Permissions::from_mode(0o755))
    })?;
    node.fp(&["vm", "create", "other", "--image", "minimal", "--wait"])?
        .refused(&[
            "the library that confines QEMU was not loaded",
            "LD_PRELOAD",
        ])
}

#[test]
fn a_qemu_like_red_hats_works_and_one_without_a_needed_device_is_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    let qemu = cluster.folder().join("qemu");
    install_without(&qemu, &["microvm-machine", "pvpanic-pci"])?;
    cluster
        .node_mut(1)
        .restart_with(&["--qemu", &qemu.display().to_string()])?;
    cluster.wait_online(1)?;
    let node = cluster.node(1);

    node.fp(&["doctor"])?.success()?;
    boot(&cluster, 1, &[("vm", &[])])?;
    node.fp(&["fork", "vm", "--name", "fork"])?.success()?;
    shell(
        &cluster,
        1,
        "fork",
        "test -e /sys/bus/pci/devices/0000:00:00.0",
    )?;

    install_without(&qemu, &["pvpanic-pci", "virtserialport"])?;
    let doctor = node.fp(&["doctor"])?;
    assert_eq!(doctor.code, 1);
    assert!(
        doctor.out.contains("has no device virtserialport"),
        "{}",
        doctor.out
    );
    Ok(())
}

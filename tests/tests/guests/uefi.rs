//! UEFI's variables. The guests have nothing to boot, so they run the firmware's shell.

use std::fs;

use harness::{
    cluster::{Cluster, TIMEOUT},
    session::Session,
    wait_for,
};

const PROMPT: &str = "Shell>";
const VARIABLE: &str = "Note -guid 6f1d2c3b-4a59-4687-9a0b-1c2d3e4f5a6b";

/// Runs a command. No word of `line` has a space.
fn fp(cluster: &Cluster, line: &str) -> anyhow::Result<()> {
    let words = Vec::from_iter(line.split(' '));
    cluster.node(1).fp(&words)?.success()
}

/// Boots the VM `a` on the first node, from a disk with an empty EFI system partition.
fn boot(cluster: &Cluster) -> anyhow::Result<()> {
    let mut disk = vec![0; 2 << 20];
    disk[446..462].copy_from_slice(&[0, 0, 0, 0, 0xef, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0]);
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let path = cluster.folder().join("uefi.raw");
    fs::write(&path, disk)?;

    // The firmware has no driver for the plain network card, so it does not try to boot from the network.
    let options = format!("--hardware plain --ready-line {PROMPT} --boot-timeout 3m");
    let import = format!("image import efi {} {options}", path.display());
    fp(cluster, &import)?;
    let create = "vm create a --image efi --memory 256M --node node1 --wait --timeout 3m";
    fp(cluster, create)
}

/// Runs a command in the firmware's shell, and returns what the console has printed.
fn run(cluster: &Cluster, vm: &str, command: &str) -> anyhow::Result<String> {
    let log = || anyhow::Ok(cluster.node(1).fp(&["logs", vm])?.out);
    let before = log()?.len();

    let mut console = Session::open(cluster, 1, vm)?;
    console.send(&format!("{command}\r"))?;
    wait_for("the next prompt", TIMEOUT, || {
        let printed = log()?.split_off(before);
        Ok(printed.contains(PROMPT).then_some(printed))
    })
}

fn set(cluster: &Cluster, vm: &str, value: &str) -> anyhow::Result<()> {
    let command = format!("setvar {VARIABLE} -nv -bs -rt =\"{value}\"");
    run(cluster, vm, &command).map(drop)
}

fn check(cluster: &Cluster, vm: &str, value: &str) -> anyhow::Result<()> {
    let printed = run(cluster, vm, &format!("dmpstore {VARIABLE}"))?;
    let has_value = printed.contains(&format!("*{value}*"));
    anyhow::ensure!(has_value, "{vm} lacks {value:?}: {printed:?}");
    Ok(())
}

fn start_and_check(cluster: &Cluster, vm: &str, value: &str) -> anyhow::Result<()> {
    fp(cluster, &format!("vm start {vm}"))?;
    check(cluster, vm, value)
}

fn reboot_and_check(cluster: &Cluster, vm: &str, value: &str) -> anyhow::Result<()> {
    fp(cluster, &format!("vm stop {vm} --force"))?;
    start_and_check(cluster, vm, value)
}

#[test]
fn variables_survive_a_stop_and_belong_to_each_fork_and_snapshot() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    boot(&cluster)?;
    set(&cluster, "a", "first")?;
    check(&cluster, "a", "first")?;
    reboot_and_check(&cluster, "a", "first")?;

    fp(&cluster, "snapshot create a s")?;
    fp(&cluster, "fork a --name b")?;
    check(&cluster, "b", "first")?;
    set(&cluster, "a", "parent")?;
    set(&cluster, "b", "child")?;
    reboot_and_check(&cluster, "a", "parent")?;
    reboot_and_check(&cluster, "b", "child")?;

    // This process ends before its guest has run.
    fp(&cluster, "vm reset a --to @s --paused")?;
    reboot_and_check(&cluster, "a", "first")
}

#[test]
fn variables_survive_a_suspension_and_moves() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    boot(&cluster)?;
    set(&cluster, "a", "live")?;
    fp(&cluster, "vm suspend a")?;
    fp(&cluster, "vm resume a")?;
    fp(&cluster, "vm move a --node node2")?;
    reboot_and_check(&cluster, "a", "live")?;

    // The second move starts on a node where the VM has not run since it arrived.
    set(&cluster, "a", "stopped")?;
    fp(&cluster, "vm stop a --force")?;
    fp(&cluster, "vm move a --node node1")?;
    fp(&cluster, "vm move a --node node2")?;
    start_and_check(&cluster, "a", "stopped")?;

    // The layer that has brought the variables is now part of a snapshot, and its variables are outdated.
    set(&cluster, "a", "later")?;
    fp(&cluster, "fork a --name b --node node1")?;
    reboot_and_check(&cluster, "b", "later")
}

#[test]
fn a_disk_that_boots_without_its_memory_has_its_variables() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    boot(&cluster)?;
    // The guest never writes to its disk, so only the variables differ between these snapshots.
    for value in ["older", "newer"] {
        set(&cluster, "a", value)?;
        fp(&cluster, &format!("snapshot create a {value}"))?;
    }
    fp(&cluster, "fork @newer --name b --boot-disk --node node2")?;
    check(&cluster, "b", "newer")?;
    fp(&cluster, "vm reset a --to @older --boot-disk")?;
    check(&cluster, "a", "older")?;

    set(&cluster, "a", "asleep")?;
    fp(&cluster, "vm suspend a")?;
    fp(&cluster, "vm move a --node node2")?;
    reboot_and_check(&cluster, "a", "asleep")
}

//! PCI devices in guests, with two NVMe disks in place of GPUs. `deploy/test-hosts.sh devices` runs these tests in an emulated
//! host that has such disks and an IOMMU.

use std::{collections::BTreeSet, env, fs, os::unix::fs::MetadataExt as _};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    containers::script,
    fpagent::Answer,
    guests::{put_script, shell},
    pages::Page,
    requests::Request,
    wait_for,
};
use os::{failpoint::KILL, sys::spawn::set_nice};

use super::node::{restart_with_failpoints, wait_killed};

/// The failpoint of releasing a device, then those of a fork in their order.
pub(super) const STEPS: [&str; 6] = [
    "device.unbound",
    "device.given-up",
    "device.unplugging",
    "device.unplugged",
    "device.allowed",
    "device.plugged",
];

/// Addresses of the two disks, whose content the tests overwrite.
fn disks() -> anyhow::Result<[String; 2]> {
    let both = env::var("FP_TEST_DEVICES").context("run deploy/test-hosts.sh devices")?;
    let (first, second) = both.split_once(' ').context("two addresses are needed")?;
    Ok([first.into(), second.into()])
}

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    eprintln!("fpagent {words}");
    cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>())
}

/// Writes the VM's name through its disk. Returns the disk's serial number and what was there before.
fn write(cluster: &Cluster, vm: &str) -> anyhow::Result<String> {
    let commands = format!(
        "set -e; until [ -b /dev/nvme?n1 ]; do sleep 1; done; set /dev/nvme?n1; cat /sys/class/nvme/*/serial
        dd if=$1 count=1 | tr -d '\\0'; echo {vm} | dd of=$1 conv=sync,fsync"
    );
    Ok(shell(cluster, 1, vm, &commands)?
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" "))
}

/// Checks which VM has each disk in the state, and that exactly its process has the disk open.
fn check_holders(cluster: &Cluster, expected: [&str; 2]) -> anyhow::Result<()> {
    let listed = cluster.node(1).json(&["device", "ls"])?;
    for (disk, vm) in disks()?.iter().zip(expected) {
        let mut all = listed["items"].as_array().into_iter().flatten();
        let device = all
            .find(|one| one["address"] == **disk && one["state"] != "host")
            .context("a device is lost")?;
        ensure!(device["vm"] == vm, "{vm:?} does not have {device}");
        let file = format!("/dev/vfio/{}", device["iommuGroup"]);
        let has_it = |pid: &u32| {
            let open = fs::read_dir(format!("/proc/{pid}/fd"))
                .into_iter()
                .flatten()
                .flatten();
            open.flat_map(|one| fs::read_link(one.path()))
                .any(|target| target == *file)
        };
        let openers: BTreeSet<u64> = cluster
            .processes()?
            .into_iter()
            .filter(has_it)
            .map(u64::from)
            .collect();
        let pid = if vm.is_empty() {
            None
        } else {
            cluster.vm(1, vm)?["pid"].as_u64()
        };
        ensure!(
            openers == pid.into_iter().collect(),
            "{openers:?} have {device}"
        );
        ensure!(
            fs::metadata(&file)?.uid() == 0,
            "{file} belongs to a VM's user"
        );
    }
    Ok(())
}

/// Sends a request, and kills the agent at each of the steps, in their order.
fn with_kills(cluster: &mut Cluster, steps: &[&str], words: &[&str]) -> anyhow::Result<Answer> {
    let mut request = None;
    for step in steps {
        eprintln!("killing the agent at {step}");
        cluster.node(1).arm(step, KILL)?;
        match request {
            None => request = Some(Request::begin(cluster, 1, words)),
            Some(_) => cluster.node_mut(1).start()?,
        }
        wait_killed(cluster, 1, step)?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_online(1)?;
    request.context("no steps")?.answer()
}

#[test]
#[ignore = "needs the host of deploy/test-hosts.sh devices"]
fn devices_are_never_lost_or_shared() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_image(1)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    release(&mut cluster)?;
    queue(&cluster)?;
    refuse(&cluster)?;
    fork(&mut cluster)?;
    rest_and_move(&mut cluster)?;

    // A restarted agent opens the memory of guests whose devices are plugged in.
    let log = cluster.node(1).log_text();
    assert!(!log.contains("cannot open the guest's memory"));
    Ok(())
}

fn release(cluster: &mut Cluster) -> anyhow::Result<()> {
    let [first, _] = disks()?;
    let disk = "/dev/$(lsblk -dno NAME,SERIAL | awk '$2 == \"first\" { print $1 }')";
    script(
        cluster.folder(),
        &format!("mkfs.ext4 -q {disk}; mkdir used; mount {disk} used"),
    )?;
    fp(cluster, &format!("device release node1 {first}"))?
        .refused(&["driver nvme is in use", "mounted"])?;
    ensure!(fp(cluster, "doctor")?.out.contains("driver nvme is in use"));
    script(cluster.folder(), "umount used")?;
    with_kills(
        cluster,
        &STEPS[..1],
        &["device", "release", "node1", &first],
    )?
    .success()
}

/// The guide creates `train` and its fork `trial`, and `next`, which waits.
fn queue(cluster: &Cluster) -> anyhow::Result<()> {
    let [_, second] = disks()?;
    Page::read("guides/devices.md")?
        .replace(&[
            ("0000:01:00.0", &second),
            ("gpu", "nvme"),
            ("debian", "tiny --memory 128M --timeout 5m"),
            ("--name trial", "--name trial --timeout 5m"),
        ])?
        .run(cluster)?;
    check_holders(cluster, ["train", "trial"])?;
    assert_eq!(
        [write(cluster, "train")?, write(cluster, "trial")?],
        ["first", "second"]
    );
    assert_eq!(cluster.vm(1, "next")?["reason"], "waits for free devices");
    fp(cluster, "fork train")?.refused(&["--device-wait"])?;
    // A crash returns the device.
    script(
        cluster.folder(),
        &format!("kill -9 {}", cluster.vm(1, "trial")?["pid"]),
    )?;
    cluster.wait_vm(1, "next", "running")?;
    assert_eq!(write(cluster, "next")?, "second trial");
    check_holders(cluster, ["train", "next"])
}

fn refuse(cluster: &Cluster) -> anyhow::Result<()> {
    put_script(
        cluster,
        1,
        "train",
        "/etc/forkypig/attach.d/note",
        "echo $1 >>/run/attached",
    )?;
    put_script(
        cluster,
        1,
        "train",
        "/etc/forkypig/detach.d/busy",
        "rm $0; echo still training >&2; exit 1",
    )?;
    fp(cluster, "fork train --device none")?.refused(&["does not release", "still training"])?;
    let hold = "cat /run/attached; set /dev/nvme?n1; sleep 9999 <$1 >&- 2>&- &";
    assert_eq!(shell(cluster, 1, "train", hold)?, "0000:01:00.0\n");
    fp(cluster, "snapshot create train no")?.refused(&["does not release", "/dev/nvme"])?;
    assert_eq!(write(cluster, "train")?, "first train");
    put_script(
        cluster,
        1,
        "train",
        "/etc/forkypig/detach.d/stop",
        "rm $0; killall sleep; sleep 1",
    )
}

fn fork(cluster: &mut Cluster) -> anyhow::Result<()> {
    with_kills(
        cluster,
        &STEPS[1..4],
        &["fork", "train", "--name", "late", "--device-wait"],
    )?
    .success()?;
    assert_eq!(write(cluster, "train")?, "first train");
    check_holders(cluster, ["train", "next"])?;
    with_kills(cluster, &STEPS[4..], &["vm", "rm", "--force", "next"])?.success()?;
    assert_eq!(write(cluster, "late")?, "second next");
    wait_for("the fork to have its device", TIMEOUT, || {
        Ok(check_holders(cluster, ["train", "late"]).ok())
    })?;
    fp(cluster, "vm rm --force late trial")?.success()
}

fn rest_and_move(cluster: &mut Cluster) -> anyhow::Result<()> {
    let [first, second] = disks()?;
    fp(cluster, "snapshot create train kept")?.success()?;
    fp(cluster, "vm reset train --to train@kept")?.success()?;
    assert_eq!(write(cluster, "train")?, "first train");
    fp(cluster, "vm suspend train")?.success()?;
    check_holders(cluster, ["", ""])?;
    fp(cluster, "vm resume train")?.success()?;
    assert_eq!(write(cluster, "train")?, "first train");

    cluster.add_node(1, "node2")?;
    cluster.wait_online(2)?;
    // Two agents without optimization nearly fill the emulated processor. With their usual priority, the guest would get
    // too little of it to eject its disk in time.
    for agent in &cluster.agents {
        set_nice(agent.pid().context("an agent does not run")?, 0)?;
    }
    fp(cluster, &format!("device reclaim node1 {second}"))?.success()?;
    let release = format!("device release node2 {second}");
    wait_for("the devices of node2", TIMEOUT, || {
        Ok(fp(cluster, &release)?.success().ok())
    })?;
    fp(cluster, "vm move train")?.success()?;
    assert_eq!(write(cluster, "train")?, "second late");
    check_holders(cluster, ["", "train"])?;
    assert_eq!(
        cluster
            .node(1)
            .json(&["device", "reclaim", "node1", &first])?["driver"],
        "nvme"
    );
    Ok(())
}

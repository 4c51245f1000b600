//! Guests on a host that is short of memory. A reserve above the host's size makes the agent page out all that it can.

use std::time::Duration;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::{self, Program},
    memory::{self, MIB, NO_FREE_MEMORY},
    wait_for,
};

fn restart(cluster: &mut Cluster, options: &[&str]) -> anyhow::Result<()> {
    cluster.node_mut(1).restart_with(options)?;
    cluster.wait_online(1)
}

fn wait_reason(cluster: &Cluster, vm: &str, words: &str) -> anyhow::Result<()> {
    wait_for(
        &format!("the reason of {vm} to say {words:?}"),
        TIMEOUT,
        || {
            Ok(cluster.vm(1, vm)?["reason"]
                .to_string()
                .contains(words)
                .then_some(()))
        },
    )
}

fn private_bytes(cluster: &Cluster, vm: &str) -> anyhow::Result<u64> {
    cluster.vm(1, vm)?["memoryUse"]["privateBytes"]
        .as_u64()
        .context("no memory use")
}

#[test]
fn paged_out_guests_keep_their_data_and_can_be_forked() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    guests::boot(&cluster, 1, &[("booted", &[])])?;
    let inherited = memory::write(&cluster, "booted", "inherited", 16)?;
    let before = private_bytes(&cluster, "booted")?;

    // The first capture comes after the guest's shared memory was paged out.
    restart(&mut cluster, &NO_FREE_MEMORY)?;
    wait_reason(&cluster, "booted", "paged out")?;
    wait_for("the host to get the memory back", TIMEOUT, || {
        Ok((private_bytes(&cluster, "booted")? + 16 * MIB < before).then_some(()))
    })?;
    memory::snapshot(&cluster, "booted", "first")?;
    assert_eq!(memory::digest(&cluster, "booted")?, inherited);

    // A fork overwrites blocks that are on disk already, while it is paged out.
    restart(&mut cluster, &[])?;
    cluster
        .node(1)
        .fp(&["fork", "@first", "--name", "child"])?
        .success()?;
    assert_eq!(memory::digest(&cluster, "child")?, inherited);
    restart(&mut cluster, &NO_FREE_MEMORY)?;
    memory::write(&cluster, "child", "own", 16)?;
    wait_reason(&cluster, "child", "paged out")?;
    let second = memory::write(&cluster, "child", "own", 16)?;
    memory::snapshot(&cluster, "child", "second")?;
    let third = memory::write(&cluster, "child", "inherited", 16)?;

    // Only the VM's record tells the next agent which pages have changed.
    restart(&mut cluster, &[])?;
    memory::snapshot(&cluster, "child", "third")?;
    memory::check(&cluster, 1, "second", &second)?;
    memory::check(&cluster, 1, "third", &third)
}

#[test]
fn a_held_guest_continues_when_its_agent_ends() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster.import("tiny", "")?;
    let create = [
        "vm", "create", "writer", "--image", "tiny", "--memory", "512M", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let pid = cluster.vm(1, "writer")?["pid"].as_u64().context("no pid")? as u32;

    restart(
        &mut cluster,
        &[&NO_FREE_MEMORY[..], &["--reserve-disk", "1000000G"]].concat(),
    )?;
    let script = "setsid sh -c 'dd if=/dev/zero of=/dev/shm/big bs=1M count=200; while :; do :; done' >/dev/null 2>&1 &";
    guests::shell(&cluster, 1, "writer", script)?;
    wait_reason(&cluster, "writer", "memory and disk are full")?;

    cluster.node_mut(1).terminate()?;
    let before = os::process::cpu_time(pid)?;
    wait_for("the guest to use its processor", TIMEOUT, || {
        Ok((os::process::cpu_time(pid)? > before + Duration::from_secs(2)).then_some(()))
    })?;

    restart(&mut cluster, &[])?;
    guests::shell(&cluster, 1, "writer", "test -s /dev/shm/big").map(drop)
}

#[test]
fn with_a_full_disk_a_writer_is_held_and_loses_nothing() -> anyhow::Result<()> {
    let disk = harness::small_disk::SmallDisk::ext4(1024 * MIB)?;
    let mut cluster = Cluster::start_in(1, disk.folder()?)?;
    cluster.import("tiny", "")?;
    cluster
        .node(1)
        .fp(&[
            "vm", "create", "writer", "--image", "tiny", "--memory", "512M", "--wait",
        ])?
        .success()?;

    let filler = disk.path().join("filler");
    rustix::fs::fallocate(
        std::fs::File::create(&filler)?,
        rustix::fs::FallocateFlags::empty(),
        0,
        disk.free()? - 33 * MIB,
    )?;
    restart(&mut cluster, &NO_FREE_MEMORY)?;
    let script = "cd /dev/shm; dd if=/dev/urandom of=piece bs=1M count=1 2>/dev/null; \
                  all() { for i in $(seq 160); do cat piece; done; }; all >big; \
                  [ \"$(all | md5sum)\" = \"$(md5sum <big)\" ] && echo equal";
    let writer = Program::start(&cluster, 1, "writer", &[], &["sh", "-c", script])?;
    wait_reason(&cluster, "writer", "memory and disk are full")?;

    std::fs::remove_file(filler)?;
    wait_reason(&cluster, "writer", "paged out")?;
    assert_eq!(writer.line()?, "equal");
    Ok(())
}

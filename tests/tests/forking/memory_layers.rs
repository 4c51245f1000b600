//! Snapshots of guests that work: each stores what changed, deleting one frees what only it needed, and memory that a
//! guest frees returns to the host.

use std::{process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::with_failpoints,
    guests::{amount, boot, shell},
    memory::{MIB, check, digest, snapshot, stored, wait_stored, write},
    soundness::record,
    wait_for,
};

/// What a guest writes in one step, MiB.
const STEP: u64 = 12;
/// The most that a capture may store for a step. The guest's kernel and programs write about 2 MiB more.
const MOST: u64 = ((STEP + 2) * 3 / 2 + 8) * MIB;

fn with_parent(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(nodes)?.with_single_copies()?;
    cluster.import_guest()?;
    boot(&cluster, 1, &[("parent", &["--node", "node1"])])?;
    Ok(cluster)
}

fn remove(cluster: &Cluster, snapshot: &str) -> anyhow::Result<()> {
    cluster.node(1).fp(&["snapshot", "rm", snapshot])?.success()
}

#[test]
fn a_snapshot_costs_what_changed_and_its_deletion_frees_that() -> anyhow::Result<()> {
    let cluster = with_parent(1)?;
    let mut digests = Vec::new();
    // The second step writes a file that stays. The others overwrite the same one.
    for (step, file) in ["a", "b", "a", "a"].into_iter().enumerate() {
        digests.push(write(&cluster, "parent", file, STEP)?);
        let before = stored(&cluster, 1)?;
        snapshot(&cluster, "parent", &format!("s{step}"))?;
        let added = stored(&cluster, 1)? - before;
        ensure!(
            step == 0 || (STEP * MIB..=MOST).contains(&added),
            "step {step} stored {added} bytes"
        );
    }
    // Only s2 has the second content of the file. The first content is in the base, which all others use, too.
    for (deleted, left) in [(&["s2"][..], &[1, 3][..]), (&["s0", "s1"], &[3])] {
        let before = stored(&cluster, 1)?;
        deleted.iter().try_for_each(|name| remove(&cluster, name))?;
        wait_stored(&cluster, 1, before - STEP * MIB)?;
        for step in left {
            check(&cluster, 1, &format!("s{step}"), &digests[*step])?;
        }
    }
    // The VM builds on its last capture, also when the snapshot is gone.
    remove(&cluster, "s3")?;
    let (expected, before) = (write(&cluster, "parent", "c", STEP)?, stored(&cluster, 1)?);
    cluster
        .node(1)
        .fp(&["vm", "suspend", "parent"])?
        .success()?;
    ensure!(stored(&cluster, 1)? <= before + MOST);
    cluster.node(1).fp(&["vm", "resume", "parent"])?.success()?;
    ensure!(digest(&cluster, "parent")? == expected);
    Ok(())
}

#[test]
fn a_snapshot_outlives_its_vm_and_the_agent_before_it_is_on_disk() -> anyhow::Result<()> {
    let mut cluster = with_parent(1)?;
    let expected = write(&cluster, "parent", "a", 1)?;
    let agent = cluster.node_mut(1);
    agent.set_program(with_failpoints());
    agent.restart_with(&[])?;
    agent.arm("secure.base-copied", os::failpoint::FULL)?;
    agent
        .fp(&["snapshot", "create", "parent", "kept", "--no-wait"])?
        .success()?;
    agent.fp(&["vm", "rm", "--force", "parent"])?.success()?;
    wait_for("the copy to fail", TIMEOUT, || {
        Ok(agent.was_reached().then_some(()))
    })?;
    ensure!(agent.json(&["snapshot", "show", "kept"])?["safety"] == "memory");
    agent.kill()?;
    agent.disarm()?;
    agent.start()?;
    agent.wait_answers()?;
    wait_for("the snapshot to be on disk", TIMEOUT, || {
        Ok((agent.json(&["snapshot", "show", "kept"])?["safety"] == "disk").then_some(()))
    })?;
    cluster.wait_online(1)?;
    check(&cluster, 1, "kept", &expected)
}

#[test]
fn another_host_fetches_and_trims_layers() -> anyhow::Result<()> {
    let cluster = with_parent(2)?;
    let mut digests = Vec::new();
    for step in 0..3 {
        digests.push(write(&cluster, "parent", "a", STEP)?);
        let before = stored(&cluster, 2)?;
        let create = [
            "snapshot",
            "create",
            "parent",
            &format!("s{step}"),
            "--replicas",
            "2",
            "--wait",
        ];
        cluster.node(1).fp(&create)?.success()?;
        ensure!(step == 0 || stored(&cluster, 2)? - before <= MOST);
    }
    let before = [stored(&cluster, 1)?, stored(&cluster, 2)?];
    remove(&cluster, "s0")?;
    for (number, before) in (1..).zip(before) {
        wait_stored(&cluster, number, before - STEP * MIB)?;
    }
    check(&cluster, 2, "s1", &digests[1])?;
    // The VM needs pages of the same files, and its new node has trimmed them.
    cluster
        .node(1)
        .fp(&["vm", "move", "parent", "--node", "node2"])?
        .success()?;
    remove(&cluster, "s1")?;
    remove(&cluster, "s2")?;
    let expected = write(&cluster, "parent", "b", STEP)?;
    snapshot(&cluster, "parent", "moved")?;
    check(&cluster, 1, "moved", &expected)
}

/// Waits until a VM's own memory is at most `bytes`. Sealed memory is examined every 20 s.
fn wait_private(cluster: &Cluster, vm: &str, bytes: u64) -> anyhow::Result<()> {
    let what = format!("{vm} to have at most {} MiB", bytes / MIB);
    wait_for(&what, TIMEOUT + Duration::from_secs(20), || {
        Ok((private(cluster, vm)? <= bytes).then_some(()))
    })
}

fn private(cluster: &Cluster, vm: &str) -> anyhow::Result<u64> {
    cluster.vm(1, vm)?["memoryUse"]["privateBytes"]
        .as_u64()
        .context("no memory")
}

/// A command that repeats one random MiB. In emulation, busybox's `head -c` would need minutes for as much.
fn print_mebibytes(count: u64) -> String {
    format!(
        "dd if=/dev/urandom of=/dev/block-of-data bs=1M count=1 2>/dev/null; \
         for _ in $(seq {count}); do cat /dev/block-of-data; done"
    )
}

#[test]
fn freed_memory_and_disk_return_to_the_host_and_are_not_stored() -> anyhow::Result<()> {
    const USED: u64 = 80;
    let cluster = with_parent(1)?;
    let fill = format!("{} >/dev/shm/large", print_mebibytes(USED));
    let expected = write(&cluster, "parent", "kept", 1)?;
    let free = |vm: &str, peak: u64| {
        shell(&cluster, 1, vm, "rm /dev/shm/large")?;
        wait_private(&cluster, vm, peak - USED * MIB / 2)
    };
    // Before the first capture.
    shell(&cluster, 1, "parent", &fill)?;
    free("parent", private(&cluster, "parent")?)?;
    // In the base of a snapshot.
    shell(&cluster, 1, "parent", &fill)?;
    snapshot(&cluster, "parent", "full")?;
    free("parent", private(&cluster, "parent")?)?;
    snapshot(&cluster, "parent", "empty")?;
    // In a fork, which must leave the files of its snapshot alone.
    cluster
        .node(1)
        .fp(&["fork", "@full", "--name", "child"])?
        .success()?;
    let with_large = digest(&cluster, "child")?;
    shell(
        &cluster,
        1,
        "child",
        &format!("{} 1<>/dev/shm/large", print_mebibytes(USED)),
    )?;
    free("child", private(&cluster, "child")?)?;
    cluster
        .node(1)
        .fp(&["vm", "rm", "--force", "child"])?
        .success()?;
    check(&cluster, 1, "full", &with_large)?;

    let before = stored(&cluster, 1)?;
    remove(&cluster, "full")?;
    wait_stored(&cluster, 1, before - USED * MIB / 2)?;
    check(&cluster, 1, "empty", &expected)?;

    let top = &record(&cluster, &cluster.vm(1, "parent")?)?.layers[0];
    let top = cluster.node(1).data.join(qemu::layout::layer(top));
    let on_disk = || anyhow::Ok(qemu::sparse::allocated_bytes(&top.metadata()?));
    shell(
        &cluster,
        1,
        "parent",
        &format!("{} >/root/large; sync", print_mebibytes(31)),
    )?;
    ensure!(on_disk()? > 30 * MIB);
    shell(&cluster, 1, "parent", "rm /root/large; sync")?;
    wait_for("the deleted file to leave the disk", TIMEOUT, || {
        Ok((on_disk()? < 8 * MIB).then_some(()))
    })
}

/// The pages are in blocks that the guest had freed. A new agent takes such blocks for zeros unless it knows better.
#[test]
fn a_parent_shares_its_layer_also_through_a_restart_and_without_the_snapshot() -> anyhow::Result<()>
{
    let mut cluster = with_parent(1)?;
    snapshot(&cluster, "parent", "base")?;
    shell(
        &cluster,
        1,
        "parent",
        "dd if=/dev/zero of=/dev/shm/freed bs=1M count=80 2>&1",
    )?;
    let peak = private(&cluster, "parent")?;
    shell(&cluster, 1, "parent", "rm /dev/shm/freed")?;
    wait_private(&cluster, "parent", peak - 56 * MIB)?;

    let expected = write(&cluster, "parent", "a", 48)?;
    snapshot(&cluster, "parent", "layer")?;
    let unshared = private(&cluster, "parent")?;
    check(&cluster, 1, "layer", &expected)?;
    wait_private(&cluster, "parent", unshared - 32 * MIB)?;

    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(1)?;
    let once = stored(&cluster, 1)?;
    snapshot(&cluster, "parent", "adopted")?;
    check(&cluster, 1, "adopted", &expected)?;

    // That capture has stored the pages again, so only the parent's mappings still need the first layer.
    let before = stored(&cluster, 1)?;
    ensure!(
        before > once + 8 * MIB,
        "the guest has not reused freed blocks"
    );
    remove(&cluster, "layer")?;
    wait_stored(&cluster, 1, before - 1)?;
    ensure!(digest(&cluster, "parent")? == expected);
    Ok(())
}

/// `FP_HISTORY` sets the number of steps.
#[test]
fn a_long_history_is_merged_and_stays_exact() -> anyhow::Result<()> {
    let cluster = with_parent(1)?;
    let mut digests = Vec::new();
    for step in 0..amount("FP_HISTORY", 45) {
        // Each step leaves a little that no later one overwrites, so that all layers stay in use.
        shell(
            &cluster,
            1,
            "parent",
            &format!("head -c 200000 /dev/urandom >/dev/shm/own{step}"),
        )?;
        digests.push(write(&cluster, "parent", "a", 4)?);
        snapshot(&cluster, "parent", &format!("s{step}"))?;
    }
    let map = record(&cluster, &cluster.vm(1, "parent")?)?
        .builds_on()
        .context("no map")?;
    ensure!(
        map.files().len() <= 33 && map.extents().len() <= 1024,
        "{map}"
    );
    for step in (0..digests.len()).filter(|step| step % 11 != 0) {
        remove(&cluster, &format!("s{step}"))?;
    }
    for step in (0..digests.len()).step_by(11) {
        check(&cluster, 1, &format!("s{step}"), &digests[step])?;
    }
    Ok(())
}

/// Returns the bytes of all files of memory that are in the page cache.
fn cached_bytes(cluster: &Cluster) -> anyhow::Result<u64> {
    let script = r#"fincore --bytes --noheadings --output RES "$0"/bases/*"#;
    let fincore = Command::new("sh")
        .args(["-c", script])
        .arg(&cluster.node(1).data)
        .output()?;
    let sizes = String::from_utf8(fincore.stdout)?;
    Ok(sizes
        .split_whitespace()
        .map(str::parse::<u64>)
        .sum::<Result<_, _>>()?)
}

#[test]
fn a_base_is_in_memory_once_and_stays_there_when_its_vm_ends() -> anyhow::Result<()> {
    let cluster = with_parent(1)?;
    let node = cluster.node(1);
    let written = write(&cluster, "parent", "a", STEP)?;
    node.fp(&["fork", "parent", "--name", "first"])?.success()?;
    snapshot(&cluster, "parent", "s")?;
    wait_for(
        "the copy of the base to leave the page cache",
        TIMEOUT,
        || Ok((cached_bytes(&cluster)? < STEP * MIB).then_some(())),
    )?;

    node.fp(&["vm", "rm", "--force", "parent"])?.success()?;
    wait_for("the copy of the base to be read again", TIMEOUT, || {
        Ok((cached_bytes(&cluster)? > 2 * STEP * MIB).then_some(()))
    })?;
    node.fp(&["fork", "@s", "--name", "second"])?.success()?;
    assert_eq!(digest(&cluster, "second")?, written);
    Ok(())
}

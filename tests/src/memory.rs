//! Changes the memory of guests, and observes what their snapshots store.

use std::{fs, io::ErrorKind, os::unix::fs::MetadataExt as _};

use crate::{
    cluster::{Cluster, TIMEOUT},
    guests::shell,
    wait_for,
};

/// Bytes in a MiB.
pub const MIB: u64 = 1 << 20;
/// Options with which an agent finds its host out of memory.
pub const NO_FREE_MEMORY: [&str; 2] = ["--reserve-memory", "100000G"];

/// Writes random data to a file in a guest's memory. A file that exists is overwritten in the same pages. Returns
/// [`digest`].
pub fn write(cluster: &Cluster, vm: &str, file: &str, mib: u64) -> anyhow::Result<String> {
    let script =
        format!("dd if=/dev/urandom of=/dev/shm/{file} bs=1M count={mib} conv=notrunc 2>&1");
    shell(cluster, 1, vm, &script)?;
    digest(cluster, vm)
}

/// Returns the checksums of all files that [`write`] has written.
pub fn digest(cluster: &Cluster, vm: &str) -> anyhow::Result<String> {
    shell(cluster, 1, vm, "md5sum /dev/shm/*")
}

/// Creates a snapshot, and waits until it is on disk.
pub fn snapshot(cluster: &Cluster, vm: &str, name: &str) -> anyhow::Result<()> {
    let create = ["snapshot", "create", vm, name, "--replicas", "1", "--wait"];
    cluster.node(1).fp(&create)?.success()
}

/// Checks that a fork of a snapshot on the node `number` has the files that [`digest`] has described.
pub fn check(
    cluster: &Cluster,
    number: usize,
    snapshot: &str,
    expected: &str,
) -> anyhow::Result<()> {
    let (node, place) = (cluster.node(1), format!("node{number}"));
    node.fp(&[
        "fork",
        &format!("@{snapshot}"),
        "--name",
        "probe",
        "--node",
        &place,
    ])?
    .success()?;
    let found = digest(cluster, "probe")?;
    anyhow::ensure!(
        found == expected,
        "a fork of {snapshot} has {found} instead of {expected}"
    );
    node.fp(&["vm", "rm", "--force", "probe"])?.success()
}

/// Disk space that the memory of a node's snapshots takes, bytes.
pub fn stored(cluster: &Cluster, number: usize) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for folder in ["bases", "streams"] {
        for entry in fs::read_dir(cluster.node(number).data.join(folder))? {
            match entry?.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                file => bytes += file?.blocks() * 512,
            }
        }
    }
    Ok(bytes)
}

/// Waits until [`stored`] is at most `bytes`.
pub fn wait_stored(cluster: &Cluster, number: usize, bytes: u64) -> anyhow::Result<()> {
    let what = format!("node {number} to store at most {} MiB", bytes / MIB);
    wait_for(&what, TIMEOUT, || {
        Ok((stored(cluster, number)? <= bytes).then_some(()))
    })
}

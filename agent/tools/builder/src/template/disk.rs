//! Grows the disk of a template until enough of it is free.

use client::failure::Failure;

use super::script::script;
use crate::{cluster::Cluster, machine::RunningVm, work::refused};

/// ext4 grows by groups of this many bytes.
const BLOCK_GROUP: u64 = 128 << 20;
/// The file system keeps a part of each addition for itself, so one may not be enough.
const ATTEMPTS: usize = 6;

pub async fn ensure_free(
    cluster: Cluster<'_>,
    machine: &RunningVm<'_>,
    bytes: u64,
) -> Result<(), Failure> {
    for _ in 0..ATTEMPTS {
        let output = machine.ask(script(&["free_bytes"])).await?;
        let free: u64 = output.trim().parse().map_err(refused)?;
        if free >= bytes {
            return Ok(());
        }

        let shortage = bytes - free;
        let addition = (shortage + shortage / 32).next_multiple_of(BLOCK_GROUP);
        cluster.grow_disk(machine, addition).await?;
    }

    Err(Failure::refused(
        "the disk has grown, but still has too little free space",
        "check that no program keeps writing, and that /etc/growroot-disabled does not exist",
    ))
}

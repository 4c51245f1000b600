//! Makes a day's writes as fast as possible, and checks that the disk space of the replicated state does not grow with
//! them.

use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

use futures::future::try_join_all;
use tokio::runtime::Runtime;

use crate::{
    figure::{Figure, largest},
    state::Claimed,
};

/// Number of forks in a day with one fork per second.
const FORKS: u32 = 24 * 3600;
/// Number of VMs in the cluster.
const VMS: u32 = 1_000;
/// Number of forks that run at the same time. With more, one log entry would contain several writes.
const SIDE_BY_SIDE: u32 = 2;
/// Number of times that the disk space is measured.
const SAMPLES: u32 = 40;

pub fn run(quick: bool) -> anyhow::Result<()> {
    let runtime = Runtime::new()?;
    let _entered = runtime.enter();
    let claimed = Claimed::new(&runtime, VMS)?;
    let forks = if quick { FORKS / 10 } else { FORKS };

    let mut sizes = Vec::new();
    for look in 1..=SAMPLES {
        let left = AtomicU32::new(forks / SAMPLES);
        let take = || {
            let taken = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                left.checked_sub(1)
            });
            taken.is_ok()
        };
        let work = (0..SIDE_BY_SIDE).map(|_| async {
            while take() {
                claimed.fork(0).await?;
            }
            anyhow::Ok(())
        });
        runtime.block_on(async { try_join_all(work).await })?;
        let mut bytes = 0;
        for agent in &claimed.cluster.agents {
            bytes = bytes.max(size(&agent.data.join("raft"))?);
        }
        eprintln!("    {look} of {SAMPLES}: {:.1} MiB", mib(bytes));
        sizes.push(mib(bytes));
    }

    // The size varies, because old log entries are deleted from time to time.
    let (early, late) = sizes.split_at(sizes.len() / 2);
    Figure {
        what: "`DATA/raft` at its largest, in the day's second half",
        value: largest(late),
        unit: "MiB",
        baseline: largest(early),
        beside: "the first half",
    }
    .print()?;
    runtime.block_on(claimed.host.stop())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Returns the disk space that the files in a folder take, in bytes. Skips files that are deleted meanwhile.
fn size(folder: &Path) -> io::Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let counted = match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => size(&path),
            Ok(found) => Ok(found.blocks() * 512),
            Err(error) => Err(error),
        };
        match counted {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            counted => bytes += counted?,
        }
    }
    Ok(bytes)
}

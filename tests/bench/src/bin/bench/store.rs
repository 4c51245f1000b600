//! Makes a day's writes as fast as possible, and checks that the disk space of the replicated state does not grow with
//! them.

use std::{
    fs, io,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
    time::Instant,
};

use futures::future::try_join_all;
use tokio::runtime::Runtime;

use crate::{
    host,
    report::{Held, Report},
    state::Claimed,
};

/// Number of forks in a day with one fork per second.
const FORKS: u32 = 24 * 3600;
/// Number of writes per fork: commit, capture, result, deletion of the child, and deletion of its files.
const WRITES: u32 = 5;
/// Number of VMs in the cluster.
const VMS: u32 = 1_000;
/// Number of forks that run at the same time. With more, one log entry would contain several writes.
const SIDE_BY_SIDE: u32 = 2;
/// Number of times that the disk space is measured.
const SAMPLES: u32 = 40;
/// Upper limit for the ratio of the largest size in the second half of the day to that in the first half. The size
/// varies, because old log entries are deleted from time to time.
const MAX_GROWTH: f64 = 1.1;
/// Upper limit for the size, in MiB.
const MAX_MIB: f64 = 64.0;

/// Runs the measurement and adds the results to `report`.
pub fn run(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let runtime = Runtime::new()?;
    let _entered = runtime.enter();
    let claimed = Claimed::new(&runtime, VMS)?;
    report.machine = host::describe(claimed.cluster.folder())?;
    let forks = if quick { FORKS / 10 } else { FORKS };
    let begun = Instant::now();
    let first = claimed.host.applied();
    let mut sizes = Vec::new();
    for look in 1..=SAMPLES {
        let left = AtomicU32::new(forks / SAMPLES);
        let take = || {
            let taken = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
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
        let mut largest = 0;
        for agent in &claimed.cluster.agents {
            largest = largest.max(size(&agent.data.join("raft"))?);
        }
        eprintln!("    {look} of {SAMPLES}: {:.1} MiB", mib(largest));
        sizes.push(mib(largest));
    }
    let entries = claimed.host.applied() - first;
    let took = begun.elapsed().as_secs_f64();
    let (early, late) = sizes.split_at(sizes.len() / 2);
    let most = |sizes: &[f64]| sizes.iter().copied().fold(0.0, f64::max);
    let writes = forks / SAMPLES * SAMPLES * WRITES;
    let note = format!("{writes} writes in {entries} entries, in {took:.0} s");
    let growth = Held::at_most(
        "store",
        "the largest in the day's second half, as a part of the first's",
        most(late) / most(early),
        MAX_GROWTH,
        "",
    );
    let largest = Held::at_most(
        "store",
        "DATA/raft, the largest",
        most(&sizes),
        MAX_MIB,
        "MiB",
    );
    report.held.extend([growth.noted(note), largest]);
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

//! Measures a node at work: how fast a fork runs, and how many forks a second the node sustains.

use std::time::{Duration, Instant};

use client::{ask, change, failure::Failure, map::lease::Lease, reach::Reach};
use futures::{future::try_join_all, try_join};
use proto::v1::{ForkRequest, GetSnapshotRequest, SnapshotSafety};
use tokio::time::sleep;

use super::{guest::Writer, sample::Sample};
use crate::views::bench::{SpeedView, SustainedView};

/// The most clients that fork at once.
const MAX_CLIENTS: u32 = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time from the sync of one snapshot to the next snapshot.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);

/// A guest of the benchmark.
pub struct Parent<'a> {
    pub reach: &'a Reach,
    pub lease: &'a Lease<'a>,
    pub vm: &'a str,
    pub node: &'a str,
}

impl Parent<'_> {
    /// Lets a fork fill `bytes` of new memory, and then the parent. Also returns the parent's writer.
    pub async fn compare_speed(&self, bytes: u64) -> Result<(SpeedView, Writer<'_>), Failure> {
        let sample = self.forks(self.vm, 1).await?;
        let mut fork_ms = 0.0;
        for fork in sample.forks() {
            fork_ms = Writer::fill(self.reach, fork, bytes).await?.fill_ms();
        }
        sample.delete_forks(self.reach).await?;

        let writer = Writer::fill(self.reach, self.vm, bytes).await?;
        Ok((
            SpeedView::new(writer.filled_bytes(), writer.fill_ms(), fork_ms),
            writer,
        ))
    }

    /// Forks `snapshot` from one client for each of the node's `cpus`, for `time`. Meanwhile takes snapshots of the
    /// parent, which writes.
    pub async fn sustain(
        &self,
        snapshot: &str,
        writer: &Writer<'_>,
        cpus: u32,
        time: Duration,
    ) -> Result<SustainedView, Failure> {
        let begun = Instant::now();
        let end = begun + time;
        let clients = cpus.clamp(1, MAX_CLIENTS);

        let forking = async {
            let counts = try_join_all((0..clients).map(|_| self.fork_until(snapshot, end))).await?;
            Ok(f64::from(counts.iter().sum::<u32>()) / begun.elapsed().as_secs_f64())
        };
        let syncing = async {
            let oldest = self.snapshot_until(end).await?;
            writer.stop().await.map(|()| oldest)
        };
        let (forks_per_second, oldest, _) = try_join!(forking, syncing, writer.overwrite())?;
        Ok(SustainedView::new(clients, forks_per_second, oldest))
    }

    /// Returns the id of a new snapshot.
    pub async fn snapshot(&self) -> Result<String, Failure> {
        let snapshot = change!(
            self.reach,
            snapshots.create_snapshot,
            CreateSnapshotRequest {
                vm: self.vm.to_owned(),
                keep: Some(self.lease.keeps()),
            }
        )?;
        Ok(snapshot.id)
    }

    /// Makes a fork, runs a command in it, and deletes it, again and again. Returns the number of forks.
    async fn fork_until(&self, snapshot: &str, end: Instant) -> Result<u32, Failure> {
        let source = format!("@{snapshot}");
        let mut count = 0;
        while Instant::now() < end {
            self.forks(&source, 1)
                .await?
                .delete_forks(self.reach)
                .await?;
            count += 1;
        }
        Ok(count)
    }

    /// Takes one snapshot after the other. Returns the longest time that one of them has waited for its sync.
    async fn snapshot_until(&self, end: Instant) -> Result<Duration, Failure> {
        let mut oldest = Duration::ZERO;
        while Instant::now() < end {
            let request = GetSnapshotRequest {
                snapshot: self.snapshot().await?,
            };
            let taken = Instant::now();
            while ask!(self.reach, snapshots.get_snapshot, request.clone())?.safety()
                == SnapshotSafety::Memory
                && Instant::now() < end
            {
                sleep(POLL_INTERVAL).await;
            }

            oldest = oldest.max(taken.elapsed());
            sleep(SNAPSHOT_PAUSE).await;
        }
        Ok(oldest)
    }

    /// Forks `source`, and waits until each fork has answered a command.
    pub async fn forks(&self, source: &str, count: u32) -> Result<Sample, Failure> {
        let request = ForkRequest {
            source: source.to_owned(),
            count,
            node: self.node.to_owned(),
            keep: Some(self.lease.keeps()),
            request_id: ulid::Ulid::generate().to_string(),
            ..Default::default()
        };
        Sample::take(self.reach, request).await
    }
}

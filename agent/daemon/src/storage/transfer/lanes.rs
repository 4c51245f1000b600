//! Fetches all parts of a file in segments, from all sources that have the file. [Some parts](super::first) of a file
//! that is in use come before that.

use std::{iter, sync::atomic::Ordering};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::SemaphorePermit;

use super::{
    errors::{FetchError, FetchFailure},
    file::FileName,
    pack::find_data,
    part::Part,
    queue::{Queue, Segment},
    quiet::Quiet,
    receive::Fetch,
    source::Source,
};

/// Number of concurrent requests to one node: the next request starts while the last answer ends.
const NODE_LANES: usize = 2;
/// Number of concurrent segments from the bucket, whose single connections are slow.
const BUCKET_LANES: usize = 8;
/// After this many segments without data, a lane asks for as many at once. The base of a VM with maxima has gigabytes
/// of holes.
const LARGE_HOLE: usize = 24;
/// Bytes at the beginning of a disk's file in which QEMU reads one table after another when it opens the file.
const DISK_HEADER: u64 = 1 << 20;

impl Fetch<'_> {
    /// Fetches all that the partial file lacks.
    pub(super) async fn fill(&self, part: &Part) -> Result<(), FetchFailure> {
        let size = part.file.metadata().map_err(self.here())?.len();
        let Some(served) = &part.served else {
            let whole = 0..size;
            return self.all_parts(part, &Mutex::new(Queue::of(&[whole]))).await;
        };

        if matches!(self.wanted.file, FileName::Image(_) | FileName::Layer(_)) {
            self.storage
                .transfers
                .arriving
                .predict(&self.wanted.file.shown(), 0..DISK_HEADER);
        }
        self.skip_holes(part, size).await;

        let mut missing = served.lacking();
        let missing_bytes: u64 = missing.iter().map(|range| range.end - range.start).sum();
        self.progress
            .done
            .fetch_add(size - missing_bytes, Ordering::Relaxed);

        // Awaited pages are fetched separately, and may still be missing when all others have arrived.
        while !missing.is_empty() {
            let queue = Mutex::new(Queue::of(&missing));
            tokio::select! {
                fetched = self.all_parts(part, &queue) => fetched?,
                () = self.first_parts(part, served, &queue) => {}
            }
            missing = served.lacking();
        }
        Ok(())
    }

    /// Reports the holes that the bucket's index shows as arrived, so that no guest waits for zeros.
    async fn skip_holes(&self, part: &Part, size: u64) {
        let Some(stored) = self.bucket_parts() else {
            return;
        };

        let mut at = 0;
        for data in stored.into_iter().chain(iter::once(size..size)) {
            if at < data.start {
                part.came(at..data.start).await;
            }
            at = data.end;
        }
    }

    /// Fetches all missing ranges, from all sources that provide them.
    async fn all_parts(&self, part: &Part, queue: &Mutex<Queue>) -> Result<(), FetchFailure> {
        while !queue.lock().is_empty() {
            let lanes = self
                .sources()
                .into_iter()
                .flat_map(lanes_of)
                .map(|source| async move {
                    let ended = self.lane(source, part, queue).await;
                    ended.err().map(|error| (source, error))
                });
            let problems: Vec<_> = join_all(lanes).await.into_iter().flatten().collect();

            if !queue.lock().is_empty() {
                self.pause_or_fail(&problems, part.served.as_ref()).await?;
            }
        }
        Ok(())
    }

    /// Fetches segments from one source until the queue is empty.
    async fn lane(
        &self,
        source: Source,
        part: &Part,
        queue: &Mutex<Queue>,
    ) -> Result<(), FetchError> {
        let is_memory = matches!(self.wanted.file, FileName::Base(_));
        let mut holes = 0;
        while !queue.lock().is_empty() {
            let _turn = self.lane_turn(source, part).await;
            let count = if holes < LARGE_HOLE { 1 } else { LARGE_HOLE };
            let Some(segment) = queue.lock().take_joined(count) else {
                break;
            };

            let mut received_to = 0;
            let fetched = self
                .segment(source, part, &segment, self.wanted.urgent, &mut received_to)
                .await;
            if let Err(error) = fetched {
                queue.lock().give_back(&segment, received_to);
                return Err(error);
            }
            holes = if is_memory && is_hole(part, &segment) {
                holes + 1
            } else {
                0
            };
        }
        Ok(())
    }

    /// Waits until a lane may fetch its next segment.
    async fn lane_turn(&self, source: Source, part: &Part) -> Option<SemaphorePermit<'_>> {
        if part.served.is_some() {
            self.quiet_of(source).begun(self.begun).await;
        }

        let is_awaited =
            self.wanted.urgent || (self.wanted.early.is_some() && part.served.is_none());
        if is_awaited || matches!(source, Source::Node(_)) {
            return None;
        }
        // The semaphore is never closed.
        self.storage
            .transfers
            .bucket_reads
            .background
            .acquire()
            .await
            .ok()
    }

    /// Delays background downloads from this file's sources, because a guest needs the file now.
    pub(super) fn note_wait(&self) {
        for source in self.sources() {
            self.quiet_of(source).end();
        }
    }

    fn quiet_of(&self, source: Source) -> &Quiet {
        match source {
            Source::Node(_) => &self.storage.transfers.quiet,
            Source::Bucket(_) => &self.storage.transfers.bucket_reads.quiet,
        }
    }
}

/// True if a segment has arrived without any data.
fn is_hole(part: &Part, segment: &Segment) -> bool {
    segment
        .iter()
        .all(|range| matches!(find_data(&part.file, range.clone(), 1), Ok(None)))
}

fn lanes_of(source: Source) -> iter::RepeatN<Source> {
    match source {
        Source::Node(_) => iter::repeat_n(source, NODE_LANES),
        Source::Bucket(_) => iter::repeat_n(source, BUCKET_LANES),
    }
}

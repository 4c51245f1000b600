//! Fetches all parts of a file in segments, from all sources that have the file. [Some parts](super::first) of a file
//! that is in use come before that.

use std::{iter, sync::atomic::Ordering};

use futures::future::join_all;
use os::sizing::Sizing;
use parking_lot::Mutex;

use super::{
    errors::{FetchError, FetchFailure},
    file::FileName,
    pack::find_data,
    part::Part,
    queue::{Queue, Segment, bytes_of, join_adjacent},
    quiet::Quiet,
    receive::Fetch,
    source::Source,
    store_reads,
    wanted::Start,
    window::{Need, Turn},
};

/// After this many segments without data, a lane asks for as many at once. The base of a VM with maxima has gigabytes
/// of holes.
const LARGE_HOLE: usize = 24;
/// Bytes at the beginning of a disk's file in which QEMU reads one table after another when it opens the file.
const DISK_HEADER: u64 = 1 << 20;

impl Fetch<'_> {
    /// Fetches all that the partial file lacks.
    pub(super) async fn fill(&self, part: &Part) -> Result<(), FetchFailure> {
        let size = part.file.metadata().map_err(self.here())?.len();
        self.skip_holes(part, size).await;
        let Some(served) = &part.served else {
            return self
                .all_parts(part, &Mutex::new(self.queue_of_data(size)))
                .await;
        };

        if matches!(
            self.wanted.file,
            FileName::Image(_) | FileName::DiskLayer(_)
        ) {
            self.storage
                .transfers
                .arriving
                .predict(&self.wanted.file.shown(), 0..DISK_HEADER);
        }

        let mut missing = served.lacking();
        let missing_bytes = bytes_of(&missing);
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

    /// The queue of a whole file, without the holes that the bucket's index shows.
    fn queue_of_data(&self, size: u64) -> Queue {
        let whole = 0..size;
        let mut data = self.bucket_parts().unwrap_or_else(|| vec![whole]);
        join_adjacent(&mut data);

        self.progress
            .done
            .fetch_add(size - bytes_of(&data), Ordering::Relaxed);
        Queue::of(&data)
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
            let turn = self.lane_turn(source, part).await;
            let taken = match &turn {
                _ if holes >= LARGE_HOLE => queue.lock().take_joined(LARGE_HOLE),
                Some(turn) => queue.lock().take_up_to(turn.bytes),
                None => queue.lock().take(),
            };
            let Some(segment) = taken else {
                break;
            };

            let mut received_to = 0;
            let fetched = self
                .segment(
                    source,
                    part,
                    &segment,
                    self.wanted.urgent,
                    turn,
                    &mut received_to,
                )
                .await;
            if let Err(error) = fetched {
                queue.lock().give_back(&segment, received_to);
                return Err(error);
            }
            // The bucket's index shows the holes, so they cost no request.
            holes = if is_memory && matches!(source, Source::Node(_)) && is_hole(part, &segment) {
                holes + 1
            } else {
                0
            };
        }
        Ok(())
    }

    /// Waits until a lane may fetch its next segment.
    async fn lane_turn(&self, source: Source, part: &Part) -> Option<Turn<'_>> {
        if part.served.is_some() {
            self.quiet_of(source).begun(self.begun).await;
        } else if let Start::AfterGuests { since } = self.wanted.start {
            self.quiet_of(source).begun(since).await;
        }

        if matches!(source, Source::Node(_)) {
            return None;
        }

        let is_awaited =
            self.wanted.urgent || (self.wanted.early.is_some() && part.served.is_none());
        let need = if is_awaited { Need::Soon } else { Need::Later };
        Some(self.storage.transfers.store_reads.lane_turn(need).await)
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
            Source::Bucket(_) => &self.storage.transfers.store_reads.quiet,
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
        Source::Node(_) => iter::repeat_n(source, Sizing::here().lanes),
        Source::Bucket(_) => iter::repeat_n(source, store_reads::LANES),
    }
}

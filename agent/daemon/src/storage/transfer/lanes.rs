//! Fetches the parts of a file. Pages for which a guest waits come first, in blocks. All others come in segments, from
//! all nodes that have the file.

use std::{
    collections::BTreeSet,
    fs::File,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use client::failure::chain;
use domain::NodeId;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use os::failpoint;
use parking_lot::Mutex;
use proto::peer::{ByteRange, ReadFileRequest, ReadFileResponse};
use tokio::time::{sleep, timeout};

use super::{
    errors::{FetchError, FetchFailure, SILENCE},
    pack,
    part::Part,
    queue::{Queue, Segment},
    receive::{Fetch, PAUSE, next},
};
use crate::{blocking::blocking, helpers::lazy_files::Served};

/// Number of concurrent requests to one node: the next request starts while the last answer ends.
const LANES: usize = 2;
/// Maximum number of concurrent requests for awaited pages.
const MAX_WANTED: usize = 16;
/// Size in bytes of the blocks in which awaited pages are fetched, which is the capacity of one message.
const BLOCK: u64 = pack::PART as u64;

impl Fetch<'_> {
    /// Fetches all missing ranges, from all nodes that provide them.
    pub(super) async fn all_parts(
        &self,
        part: &Part,
        queue: &Mutex<Queue>,
    ) -> Result<(), FetchFailure> {
        while !queue.lock().is_empty() {
            let sources = self.sources();
            let lanes = sources
                .iter()
                .flat_map(|source| std::iter::repeat_n(*source, LANES));
            let lanes = lanes.map(|source| async move {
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

    /// Fetches pages that guests wait for, before everything else. Runs until dropped. Fetches whole blocks, because
    /// neighbouring pages are often needed next.
    pub(super) async fn wanted_parts(&self, part: &Part, served: &Served, queue: &Mutex<Queue>) {
        let mut fetching = FuturesUnordered::new();
        let mut under_way = BTreeSet::new();
        loop {
            tokio::select! {
                range = served.wanted(), if fetching.len() < MAX_WANTED => {
                    for block in range.start / BLOCK..range.end.div_ceil(BLOCK) {
                        let lacking = served.lacking_of(block * BLOCK..(block + 1) * BLOCK);
                        if lacking.is_empty() || !under_way.insert(block) {
                            continue;
                        }
                        self.storage.transfers.quiet.end();
                        let mut queue = queue.lock();
                        lacking.iter().for_each(|range| queue.leave_out(range));
                        fetching.push(async move {
                            self.wanted_part(part, lacking).await;
                            block
                        });
                    }
                }
                Some(block) = fetching.next() => {
                    under_way.remove(&block);
                }
            }
        }
    }

    /// Fetches awaited pages from any node that provides them. Retries until it succeeds.
    async fn wanted_part(&self, part: &Part, segment: Segment) {
        loop {
            for source in self.sources() {
                let mut received_to = 0;
                match self
                    .segment(source, part, &segment, true, &mut received_to)
                    .await
                {
                    Ok(()) => return,
                    Err(error) => tracing::debug!(
                        file = self.wanted.file.relative(),
                        error = %chain(&error),
                        "cannot fetch awaited pages from a node"
                    ),
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Fetches segments from one node until the queue is empty.
    async fn lane(
        &self,
        source: NodeId,
        part: &Part,
        queue: &Mutex<Queue>,
    ) -> Result<(), FetchError> {
        loop {
            if part.served.is_some() {
                self.storage.transfers.quiet.begun(self.begun).await;
            }
            let Some(segment) = queue.lock().take() else {
                return Ok(());
            };
            let mut received_to = 0;
            let urgent = self.wanted.urgent;
            let fetched = self
                .segment(source, part, &segment, urgent, &mut received_to)
                .await;
            if let Err(error) = fetched {
                queue.lock().give_back(&segment, received_to);
                return Err(error);
            }
        }
    }

    /// Fetches one segment. Sets `received_to` to the offset up to which the segment has arrived, also on failure.
    async fn segment(
        &self,
        source: NodeId,
        part: &Part,
        segment: &Segment,
        urgent: bool,
        received_to: &mut u64,
    ) -> Result<(), FetchError> {
        let request = ReadFileRequest {
            file: Some(self.wanted.file.message()),
            ranges: segment
                .iter()
                .map(|range| ByteRange {
                    from: range.start,
                    to: range.end,
                })
                .collect(),
            urgent,
        };
        let mut client = self.storage.cluster.peers.file_client(source)?;
        let answer = timeout(SILENCE, client.read_file(request)).await;
        let mut parts = answer.map_err(|_| FetchError::Silent)??.into_inner();

        let ranges: Arc<[Range<u64>]> = segment.as_slice().into();
        while *received_to != pack::ALL_SENT {
            let message = next(&mut parts).await?;
            self.note_heard();
            self.note_moved(message.packed.len());
            let told_to = message.told_to;
            write_part(Arc::clone(&part.file), message, Arc::clone(&ranges)).await?;
            failpoint::reached("transfer.part-written");

            if told_to <= *received_to {
                return Err(FetchError::Cut);
            }
            let more = bytes_before(segment, told_to) - bytes_before(segment, *received_to);
            self.progress.done.fetch_add(more, Ordering::Relaxed);
            for range in segment {
                let came = range.start.max(*received_to)..range.end.min(told_to);
                if !came.is_empty() {
                    part.came(came).await;
                }
            }
            *received_to = told_to;
        }
        Ok(())
    }
}

/// Checks a received part against the `requested` ranges, and writes it to `file`.
async fn write_part(
    file: Arc<File>,
    part: ReadFileResponse,
    requested: Arc<[Range<u64>]>,
) -> Result<(), FetchError> {
    blocking(move || match pack::unpack(&part, &requested) {
        Ok(bytes) => pack::write(&file, &part.ranges, &bytes).map(Ok),
        Err(bad) => Ok(Err(FetchError::Bad(bad))),
    })
    .await?
}

/// The number of bytes of a segment that lie before `offset`.
fn bytes_before(segment: &Segment, offset: u64) -> u64 {
    segment
        .iter()
        .map(|range| range.end.min(offset).saturating_sub(range.start))
        .sum()
}

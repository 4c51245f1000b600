//! Fetches the parts of a file in use that cannot wait for their [lane](super::lanes): pages for which a guest waits, and
//! pages that it will probably need.
//!
//! A guest that has just started takes its faults one after another, so each costs a whole round trip. Two kinds of
//! prediction save most of them: the snapshot's [working set](super::ahead), and the neighbours of pages that the guest
//! has missed, which need no knowledge of the guest. Both fetch several times what the guest reads, so from a node they
//! only pay while round trips cost more than bytes.

use std::{ops::Range, time::Duration};

use client::failure::chain;
use common::metrics;
use futures::{FutureExt as _, StreamExt as _, future::Either, stream::FuturesUnordered};
use helpers::lazy_files::Served;
use os::PAGE;
use parking_lot::Mutex;
use qemu::{page_set::PageSet, sparse};
use tokio::time::{Instant, sleep};

use super::{
    part::Part,
    queue::{Queue, Segment, bytes_of, join_adjacent},
    receive::{Fetch, PAUSE},
    source::Source,
    window::{Need, Turn, Window},
};

/// Maximum number of concurrent requests for awaited pages.
const MAX_AWAITED: usize = 16;
/// Size of the regions of a file. A fault in a region predicts the rest of it.
const REGION: u64 = 1 << 20;
/// Size of a request to a node for predicted pages, and the number of such requests at once.
const PREFETCH_REQUEST: u64 = 512 << 10;
const MAX_PREFETCHES: usize = 2;
/// Predicted bytes of a file that are fetched from nodes ahead of the lanes. Further ones only move up in the queue.
const PREFETCH_BUDGET: u64 = 64 << 20;
/// A prefetch that takes longer shows a slow or busy link, on which it has delayed awaited pages. It costs half of the
/// budget, so that a single hiccup does not end the predictions.
const SLOW_PREFETCH: Duration = Duration::from_millis(20);

/// Hands out each missing page of a file once.
struct Unrequested<'a> {
    served: &'a Served,
    queue: &'a Mutex<Queue>,
    requested: Mutex<PageSet>,
}

impl Unrequested<'_> {
    /// The ranges within `bytes` that are neither here nor requested.
    fn within(&self, bytes: Range<u64>) -> Segment {
        let mut pages = PageSet::of(&pages_of(&self.served.lacking_of(bytes.clone())));
        let span = pages_of(&[bytes]);
        pages.remove_all(&self.requested.lock().within(&span));

        let size = self.served.size();
        pages
            .within(&span)
            .iter()
            .map(|run| sparse::bytes(run.start)..sparse::bytes(run.end).min(size))
            .collect()
    }

    /// Like [`Self::within`], and leaves the ranges to the caller. `None` if there are none.
    fn take(&self, bytes: Range<u64>) -> Option<Segment> {
        let segment = self.within(bytes.clone());
        self.requested.lock().extend(&pages_of(&segment));
        self.queue.lock().leave_out(&bytes);
        (!segment.is_empty()).then_some(segment)
    }

    /// Takes the beginning of `range`, and of further predictions that are waiting, for one request to a node. Returns the
    /// rest to the front of the predictions.
    fn take_predicted(&self, range: Range<u64>) -> Segment {
        let mut segment = Segment::new();
        let mut next = Some(range);
        while let Some(range) = next {
            let end = range
                .end
                .min(range.start + PREFETCH_REQUEST - bytes_of(&segment));
            segment.extend(self.take(range.start..end).into_iter().flatten());
            if end < range.end {
                self.served.predict_next(end..range.end);
            }

            let has_room = bytes_of(&segment) < PREFETCH_REQUEST;
            next = has_room
                .then(|| self.served.predicted().now_or_never())
                .flatten();
        }
        segment.sort_by_key(|range| range.start);
        join_adjacent(&mut segment);
        segment
    }
}

async fn timed(work: impl Future<Output = ()>) -> Duration {
    let begun = Instant::now();
    work.await;
    begun.elapsed()
}

fn pages_of(ranges: &[Range<u64>]) -> Vec<Range<u32>> {
    let page = PAGE as u64;
    ranges
        .iter()
        .map(|bytes| (bytes.start / page) as u32..bytes.end.div_ceil(page) as u32)
        .collect()
}

impl Fetch<'_> {
    /// Fetches awaited and predicted pages, and removes them from `queue`. Runs until dropped.
    pub(super) async fn first_parts(&self, part: &Part, served: &Served, queue: &Mutex<Queue>) {
        let unrequested = Unrequested {
            served,
            queue,
            requested: Mutex::default(),
        };
        tokio::join!(
            self.awaited_parts(part, &unrequested),
            self.predicted_parts(part, &unrequested)
        );
    }

    async fn awaited_parts(&self, part: &Part, unrequested: &Unrequested<'_>) {
        let mut fetching = FuturesUnordered::new();
        loop {
            tokio::select! {
                range = unrequested.served.wanted(), if fetching.len() < MAX_AWAITED => {
                    if !self.is_from_bucket() {
                        let start = range.start / REGION * REGION;
                        unrequested.served.predict_next(start..start + REGION);
                    }

                    for segment in self.take_blocks(unrequested, range) {
                        metrics::fetched_early("awaited");
                        tracing::trace!(file = self.wanted.file.relative(), ?segment, "a process waits for pages");
                        fetching.push(self.first_part(part, segment));
                    }
                }
                Some(()) = fetching.next() => {}
            }
        }
    }

    /// Takes the `awaited` bytes. From the bucket, where a request takes long, also takes the blocks around them.
    fn take_blocks(&self, unrequested: &Unrequested<'_>, awaited: Range<u64>) -> Vec<Segment> {
        self.note_wait();
        if !self.is_from_bucket() {
            return Vec::from_iter(unrequested.take(awaited));
        }

        let size = self.storage.transfers.store_reads.awaited_block();
        unrequested
            .within(awaited)
            .iter()
            .flat_map(|range| range.start / size..range.end.div_ceil(size))
            .filter_map(|block| unrequested.take(block * size..(block + 1) * size))
            .collect()
    }

    async fn predicted_parts(&self, part: &Part, unrequested: &Unrequested<'_>) {
        let mut fetching = FuturesUnordered::new();
        let mut budget = PREFETCH_BUDGET;
        loop {
            // The bucket's window limits the requests to it.
            let has_room = fetching.len() < MAX_PREFETCHES || self.is_from_bucket();
            let range = tokio::select! {
                range = unrequested.served.predicted(), if has_room => range,
                Some(took) = fetching.next() => {
                    if took > SLOW_PREFETCH {
                        budget = budget.saturating_sub(PREFETCH_BUDGET / 2);
                    }
                    continue;
                }
            };

            if self.is_from_bucket() {
                fetching.push(timed(Either::Left(self.predicted_blocks(
                    part,
                    unrequested,
                    range,
                ))));
            } else if budget == 0 {
                unrequested.queue.lock().prefer(&range);
            } else {
                let segment = unrequested.take_predicted(range);
                if !segment.is_empty() {
                    budget = budget.saturating_sub(bytes_of(&segment));
                    metrics::fetched_early("predicted");
                    self.note_wait();
                    fetching.push(timed(Either::Right(self.first_part(part, segment))));
                }
            }
        }
    }

    async fn predicted_blocks(
        &self,
        part: &Part,
        unrequested: &Unrequested<'_>,
        range: Range<u64>,
    ) {
        // Take the pages only now: until their turn, a guest that waits for them gets a request of its own.
        let turn = self
            .window()
            .turn(Need::Soon, range.end - range.start)
            .await;
        let Some(mut segment) = unrequested.take(range) else {
            return;
        };
        metrics::fetched_early("predicted");
        self.note_wait();

        // An unreadable file must not keep a turn from other files.
        if !self
            .try_sources(&self.sources(), part, &mut segment, Some(turn))
            .await
        {
            self.first_part(part, segment).await;
        }
    }

    /// Fetches a segment. Retries until it succeeds.
    async fn first_part(&self, part: &Part, mut segment: Segment) {
        loop {
            let sources = self.sources();
            let turn = if let Some(Source::Bucket(_)) = sources.first() {
                Some(self.window().turn(Need::Now, bytes_of(&segment)).await)
            } else {
                None
            };

            if self.try_sources(&sources, part, &mut segment, turn).await {
                return;
            }
            if self.sources() == sources {
                sleep(PAUSE).await;
            }
        }
    }

    /// Asks one source after another for a segment. Returns whether it has arrived; if not, `segment` is the rest.
    async fn try_sources(
        &self,
        sources: &[Source],
        part: &Part,
        segment: &mut Segment,
        mut turn: Option<Turn<'_>>,
    ) -> bool {
        for &source in sources {
            let mut received_to = 0;
            let fetched = self
                .segment(source, part, segment, true, turn.take(), &mut received_to)
                .await;
            segment.retain_mut(|range| {
                range.start = range.start.max(received_to);
                range.start < range.end
            });
            match fetched {
                Ok(()) => return true,
                Err(error) => tracing::debug!(
                    file = self.wanted.file.relative(),
                    error = %chain(&error),
                    "cannot fetch urgent pages from a source"
                ),
            }
        }
        false
    }

    fn window(&self) -> &Window {
        &self.storage.transfers.store_reads.window
    }

    fn is_from_bucket(&self) -> bool {
        matches!(self.sources().first(), Some(Source::Bucket(_)))
    }
}

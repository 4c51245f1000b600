//! Reads from one source, which is a node or the bucket: the size of a file, and its segments.

use std::{
    fs::File,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use common::{blocking::blocking, metrics};
use domain::{NodeId, UploadId};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use os::failpoint;
use proto::peer::{ByteRange, DescribeFileRequest, ReadFileRequest, ReadFileResponse};
use tokio::time::timeout;
use tonic::Streaming;

use super::{
    errors::{FetchError, SILENCE},
    pack,
    part::Part,
    queue::Segment,
    receive::Fetch,
    source::Source,
    stored::{Run, StoredFile},
    window::Turn,
};

/// Maximum number of concurrent requests to the bucket for one segment.
const RUNS: usize = 16;

impl Fetch<'_> {
    pub(super) async fn size_at(&self, source: Source) -> Result<u64, FetchError> {
        match source {
            Source::Node(node) => self.ask(source, self.size_at_node(node)).await,
            Source::Bucket(upload) => Ok(self.ask(source, self.stored_file(upload)).await?.size),
        }
    }

    /// Fetches one segment. Sets `received_to` to the offset up to which the segment has arrived, also on failure.
    /// A request to the bucket has a `turn`.
    pub(super) async fn segment(
        &self,
        source: Source,
        part: &Part,
        segment: &Segment,
        urgent: bool,
        turn: Option<Turn<'_>>,
        received_to: &mut u64,
    ) -> Result<(), FetchError> {
        match source {
            Source::Node(node) => {
                self.ask(
                    source,
                    self.read_node(node, part, segment, urgent, received_to),
                )
                .await
            }
            Source::Bucket(upload) => {
                let reading = self.read_bucket(upload, part, segment, received_to);
                let moved = self.ask(source, reading).await?;
                if let Some(turn) = turn {
                    turn.finish(moved);
                }
                Ok(())
            }
        }
    }

    /// The blocks of the file that have data in the bucket, ascending. `None` until its index was read.
    pub(super) fn bucket_parts(&self) -> Option<Vec<Range<u64>>> {
        Some(self.stored.lock().as_ref()?.blocks())
    }

    async fn size_at_node(&self, node: NodeId) -> Result<u64, FetchError> {
        let request = DescribeFileRequest {
            file: Some(self.wanted.file.message()),
        };
        let mut client = self.storage.cluster.peers.file_client(node)?;
        let answer = timeout(SILENCE, client.describe_file(request)).await;
        let mut messages = answer.map_err(|_| FetchError::Silent)??.into_inner();
        Ok(next(&mut messages).await?.size)
    }

    async fn read_node(
        &self,
        node: NodeId,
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
            relay: self.upstream == Some(node),
        };
        let mut client = self.storage.cluster.peers.file_client(node)?;
        let answer = timeout(SILENCE, client.read_file(request)).await;
        let mut parts = answer.map_err(|_| FetchError::Silent)??.into_inner();

        let ranges: Arc<[Range<u64>]> = segment.as_slice().into();
        while *received_to != pack::ALL_SENT {
            let message = next(&mut parts).await?;
            metrics::fetched(message.packed.len());
            self.note_moved(message.packed.len());
            let told_to = message.told_to;
            write_part(Arc::clone(&part.file), message, Arc::clone(&ranges)).await?;

            if told_to <= *received_to {
                return Err(FetchError::Cut);
            }
            self.advance(part, segment, received_to, told_to).await;
        }

        // A call that is dropped before its trailers is reset, and h2 ends a connection after too many resets.
        let _trailers = timeout(SILENCE, parts.message()).await;
        Ok(())
    }

    /// Returns the bytes that the requests have moved.
    async fn read_bucket(
        &self,
        upload: UploadId,
        part: &Part,
        segment: &Segment,
        received_to: &mut u64,
    ) -> Result<u64, FetchError> {
        let stored = self.stored_file(upload).await?;
        let runs = stored.runs(segment);
        let moved = runs.iter().map(Run::stored_bytes).sum();

        let mut ends = stream::iter(runs)
            .map(|run| {
                self.read_run(
                    Arc::clone(&stored),
                    run,
                    Arc::clone(&part.file),
                    segment.clone(),
                )
            })
            .buffered(RUNS);
        while let Some(end) = ends.try_next().await? {
            self.advance(part, segment, received_to, end).await;
        }
        self.advance(part, segment, received_to, pack::ALL_SENT)
            .await;
        Ok(moved)
    }

    /// Writes what a run has of `segment` to `file`. Returns the offset at which the run ends.
    async fn read_run(
        &self,
        stored: Arc<StoredFile>,
        run: Run,
        file: Arc<File>,
        segment: Segment,
    ) -> Result<u64, FetchError> {
        let objects = self.storage.cluster.bucket()?;
        let encrypted = stored.get(&objects, &run).await?;
        metrics::downloaded(encrypted.len());
        self.note_moved(encrypted.len());

        let end = run.end;
        let write =
            move |ranges: &[ByteRange], data: &[u8]| pack::write(&file, ranges, data, &segment);
        blocking(move || Ok(stored.unpack(&objects, &run, encrypted, write))).await??;
        Ok(end)
    }

    async fn stored_file(&self, upload: UploadId) -> Result<Arc<StoredFile>, FetchError> {
        let objects = self.storage.cluster.bucket()?;
        let _only_reader = self.reading_index.lock().await;
        let known = self.stored.lock().clone();
        if let Some(stored) = known.filter(|stored| stored.upload == upload) {
            return Ok(stored);
        }

        let stored = Arc::new(StoredFile::open(&objects, upload).await?);
        *self.stored.lock() = Some(Arc::clone(&stored));
        Ok(stored)
    }

    /// Records that a segment has arrived up to the offset `to`.
    async fn advance(&self, part: &Part, segment: &Segment, received_to: &mut u64, to: u64) {
        failpoint::reached("transfer.part-written");
        self.note_heard();
        for range in segment {
            let came = range.start.max(*received_to)..range.end.min(to);
            if !came.is_empty() {
                self.progress
                    .done
                    .fetch_add(came.end - came.start, Ordering::Relaxed);
                part.came(came).await;
            }
        }
        *received_to = to;
    }

    /// Counts received bytes.
    fn note_moved(&self, bytes: usize) {
        self.progress
            .moved
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Checks a received part against the `requested` ranges, and writes it to `file`.
async fn write_part(
    file: Arc<File>,
    part: ReadFileResponse,
    requested: Arc<[Range<u64>]>,
) -> Result<(), FetchError> {
    blocking(move || match pack::unpack(&part, &requested) {
        Ok(bytes) => pack::write(&file, &part.ranges, &bytes, &requested).map(Ok),
        Err(bad) => Ok(Err(FetchError::Bad(bad))),
    })
    .await?
}

/// Returns the next message of an answer. The end of the answer is an error.
async fn next<T>(stream: &mut Streaming<T>) -> Result<T, FetchError> {
    let message = timeout(SILENCE, stream.message()).await;
    let message = message.map_err(|_| FetchError::Silent)??;
    message.ok_or(FetchError::Cut)
}

//! Fetches the [working set](qemu::working_set) of a snapshot, and tells the downloads of its memory which parts the
//! guest will need. A failure here only makes the guest wait for more pages.

use std::{io, ops::Range, sync::Arc, time::Duration};

use client::failure::chain;
use common::blocking::blocking;
use domain::{FileId, SnapshotId, VmId};
use os::PAGE;
use qemu::{
    memory_map::MemoryMap,
    page_set::{PageSet, split},
    sparse,
    working_set::WorkingSet,
};
use tokio::time::timeout;

use super::{
    file::{Expected, FileName},
    stored,
    wanted::{Progress, Readers, Sources, Start, Wanted},
};
use crate::{Storage, names::stream_name};

/// How long a source may take to send a working set.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Pages on either side of a fault that Linux reads with it. The guest waits for all of them.
const READ_AROUND: u32 = 16;
/// Pages in a block of the bucket, which can only be read as a whole.
const BLOCK: u32 = (stored::BLOCK / PAGE as u64) as u32;
/// Maximum number of pages in a request: 1 MiB.
const REQUEST: u32 = 256;
/// Maximum number of requests for a set. Only a very scattered set needs more.
const MAX_REQUESTS: usize = 512;

/// Pages of one of a map's files.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    file: usize,
    pages: Range<u32>,
}

impl Storage {
    /// Fetches the working set of a snapshot. Returns whether a source had one.
    pub(super) async fn fetch_working_set(
        self: &Arc<Self>,
        snapshot: SnapshotId,
        stream: FileId,
    ) -> bool {
        let wanted = Wanted {
            file: FileName::WorkingSet(stream),
            expected: Expected::Parts,
            readers: Readers::Lineage(None),
            sources: Sources::HoldersOfSnapshot(snapshot),
            urgent: true,
            start: Start::Now,
            early: None,
        };
        match timeout(TIMEOUT, self.ensure_file(&wanted, &Progress::default())).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => {
                tracing::debug!(%snapshot, error = %chain(&error), "no source has a working set")
            }
            Err(_) => tracing::debug!(%snapshot, "no working set has arrived in time"),
        }
        false
    }

    /// Passes the working set of a stream to the files that are arriving, whichever snapshot they are fetched for.
    pub(super) async fn predict_reads(self: &Arc<Self>, stream: FileId) {
        let storage = Arc::clone(self);
        if let Err(error) = blocking(move || storage.predict_from_files(stream)).await {
            tracing::warn!(%error, "cannot fetch a working set ahead; its pages come on demand");
        }
    }

    fn predict_from_files(&self, stream: FileId) -> io::Result<()> {
        let engine = &self.host.engine;
        let stream = stream_name(stream);
        let Some(map) = engine.bases.map_of(&stream)? else {
            return Ok(());
        };
        let Some(set) = engine.working_sets.read(&stream, map.pages()) else {
            return Ok(());
        };

        for Request { file, pages } in requests(&set, &map) {
            let id: VmId = map.files()[file]
                .0
                .parse()
                .map_err(|_| io::ErrorKind::InvalidData)?;
            let bytes = sparse::bytes(pages.start)..sparse::bytes(pages.end);
            self.transfers
                .arriving
                .predict(&FileName::Base(id.0).shown(), bytes);
        }
        Ok(())
    }
}

/// Returns the requests for a set. Those with pages that are needed first come first.
fn requests(set: &WorkingSet, map: &MemoryMap) -> Vec<Request> {
    let mut first = vec![PageSet::default(); map.files().len()];
    add_blocks(&mut first, &set.first, map);
    let mut all = first.clone();
    add_blocks(&mut all, &set.later, map);

    let mut requests = Vec::new();
    for (file, pages) in all.iter().enumerate() {
        requests.extend(split(&pages.runs(), REQUEST).map(|pages| Request { file, pages }));
    }
    requests.sort_by_cached_key(|request| {
        first[request.file]
            .within(std::slice::from_ref(&request.pages))
            .is_empty()
    });
    requests.truncate(MAX_REQUESTS);
    requests
}

/// Adds to each of the map's `files` the blocks that are read when the guest touches `runs`.
fn add_blocks(files: &mut [PageSet], runs: &[Range<u32>], map: &MemoryMap) {
    for extent in runs.iter().flat_map(|run| map.within(run.clone())) {
        let Some(source) = extent.source else {
            continue;
        };
        let start = source.page.saturating_sub(READ_AROUND);
        let end = (source.page + extent.pages.len() as u32).saturating_add(READ_AROUND + BLOCK - 1);
        let blocks = start / BLOCK * BLOCK..end / BLOCK * BLOCK;
        files[source.file as usize].extend(&[blocks]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_the_guest_become_blocks_of_its_files() {
        let map = "A B;1000@0:0 1000 1000@1:5".parse().unwrap();
        let set = WorkingSet {
            first: vec![1200..1216, 2096..2112],
            later: vec![0..16, 48..320],
        };

        let expected = [(1, 80..144), (0, 0..256), (0, 256..336)];
        assert_eq!(
            requests(&set, &map),
            expected.map(|(file, pages)| Request { file, pages })
        );
    }
}

//! Reuses the pages of a similar local file: compares them with the page digests from another node, and copies equal
//! pages into the partial file.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{Arc, atomic::Ordering},
};

use client::failure::chain;
use domain::NodeId;
use proto::peer::{DescribeFileRequest, DescribeFileResponse};
use tokio::time::timeout;

use super::{
    difference::Difference,
    errors::{FetchError, FetchFailure, SILENCE},
    pack,
    part::Part,
    receive::{Fetch, RemoteDigests, next},
};
use crate::blocking::blocking;

impl<S: Fn() -> Vec<NodeId>> Fetch<'_, S> {
    /// Asks a node for the length of the file and, if there is a similar local file, for page digests.
    pub(super) async fn described(&self) -> Result<(u64, Option<RemoteDigests>), FetchFailure> {
        let mut problems = Vec::new();
        loop {
            for source in (self.sources)() {
                match self.describe(source).await {
                    Ok(described) => return Ok(described),
                    Err(error) => problems.push((source, error)),
                }
            }
            self.again(&std::mem::take(&mut problems), None).await?;
        }
    }

    /// Asks one node, see [`Fetch::described`].
    async fn describe(&self, source: NodeId) -> Result<(u64, Option<RemoteDigests>), FetchError> {
        let similar = match self.wanted.similar.as_ref().map(File::open) {
            // The similar file was removed in the meantime, so all pages are fetched.
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => None,
            other => other.transpose()?,
        };
        let request = DescribeFileRequest {
            file: Some(self.wanted.file.message()),
            digests: similar.is_some(),
        };
        let mut client = self.storage.cluster.peers.file_client(source)?;
        let answer = timeout(SILENCE, client.describe_file(request)).await;
        let mut runs = answer.map_err(|_| FetchError::Silent)??.into_inner();
        let DescribeFileResponse { size, .. } = next(&mut runs).await?;
        let remote = similar.map(|own| RemoteDigests {
            runs,
            own: Arc::new(own),
        });
        Ok((size, remote))
    }

    /// Returns the ranges to fetch, after equal pages of a similar local file have been copied into the partial file.
    pub(super) async fn missing(
        &self,
        part: &Part,
        mut remote: Option<RemoteDigests>,
    ) -> Result<Vec<Range<u64>>, FetchFailure> {
        let size = part.file.metadata().map_err(self.here())?.len();
        loop {
            let Some(comparing) = remote else {
                let missing = match &part.served {
                    Some(served) => served.lacking(),
                    None => std::iter::once(0..size)
                        .filter(|all| !all.is_empty())
                        .collect(),
                };
                let to_come: u64 = missing.iter().map(|range| range.end - range.start).sum();
                self.progress
                    .done
                    .fetch_add(size - to_come, Ordering::Relaxed);
                return Ok(missing);
            };
            match self.compare(part, size, comparing).await {
                Ok(missing) => return Ok(missing),
                Err(error) => tracing::debug!(
                    file = self.wanted.file.relative(),
                    error = %chain(&error),
                    "a node stopped sending the page digests of a file"
                ),
            }
            (_, remote) = self.described().await?;
        }
    }

    /// Compares a similar local file with page digests, and copies the equal pages. Returns the ranges to fetch.
    async fn compare(
        &self,
        part: &Part,
        size: u64,
        remote: RemoteDigests,
    ) -> Result<Vec<Range<u64>>, FetchError> {
        let RemoteDigests { mut runs, own } = remote;
        let mut difference = Difference::default();
        loop {
            let run = next(&mut runs).await?;
            self.note_heard();
            self.note_moved(prost::Message::encoded_len(&run));
            if run.last {
                break;
            }
            let own = Arc::clone(&own);
            difference = blocking(move || {
                difference.add(&run, size, &own)?;
                Ok(difference)
            })
            .await?;
        }
        let (file, Difference { missing, same }) = (Arc::clone(&part.file), difference);
        let ranges = same.clone();
        let copied = blocking(move || copy(&own, &file, &ranges)).await?;
        for range in same {
            part.came(range).await;
        }
        let to_come: u64 = missing.iter().map(|range| range.end - range.start).sum();
        tracing::debug!(
            file = self.wanted.file.relative(),
            copied,
            to_come,
            "copied the equal pages of a similar local file"
        );
        self.progress
            .done
            .fetch_add(size - to_come, Ordering::Relaxed);
        Ok(missing)
    }
}

/// Copies ranges from one file to another. Returns the number of bytes.
fn copy(from: &File, to: &File, ranges: &[Range<u64>]) -> io::Result<u64> {
    let (mut buffer, mut copied) = (vec![0; pack::PART], 0);
    for range in ranges {
        let mut at = range.start;
        while at < range.end {
            let length = (range.end - at).min(pack::PART as u64) as usize;
            let bytes = &mut buffer[..length];
            from.read_exact_at(bytes, at)?;
            to.write_all_at(bytes, at)?;
            at += length as u64;
        }
        copied += range.end - range.start;
    }
    Ok(copied)
}

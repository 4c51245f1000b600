//! Reads ranges of a file in the bucket. No byte is returned before its part is authenticated.

use std::{io, iter, ops::Range, slice};

use bytes::Bytes;
use domain::UploadId;
use prost::Message as _;
use proto::peer::{ByteRange, ReadFileResponse};
use store::{BucketError, ENCRYPTION_OVERHEAD, Objects};

use super::index::{Index, StoredError, chunk_name, index_name};
use crate::transfer::pack;

/// An upload whose index was read.
#[derive(Debug)]
pub struct StoredFile {
    pub upload: UploadId,
    /// Length of the file in bytes.
    pub size: u64,
    pub(super) index_bytes: u64,
    block_bytes: u64,
    /// In the order of the file.
    places: Vec<Place>,
    inline: Bytes,
}

/// Where the part of one block is.
#[derive(Debug)]
struct Place {
    /// The block's offset in the file.
    start: u64,
    chunk: usize,
    bytes: Range<u32>,
}

/// Adjacent parts of one chunk, which one request returns.
#[derive(Debug)]
pub struct Run {
    places: Range<usize>,
    pub(super) chunk: usize,
    pub(super) bytes: Range<u64>,
    /// The offset in the file at which the last block ends.
    pub end: u64,
}

impl Run {
    pub fn stored_bytes(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }
}

impl StoredFile {
    /// Reads the index, with one request.
    pub async fn open(objects: &Objects, upload: UploadId) -> Result<Self, StoredError> {
        let name = index_name(upload);
        let bytes = Bytes::from(confirm(objects, objects.get(&name).await).await?);
        let index = Index::parse(&name, &bytes)?;
        Ok(Self {
            upload,
            size: index.size,
            index_bytes: (bytes.len() + ENCRYPTION_OVERHEAD) as u64,
            block_bytes: index.block_bytes,
            places: places(&index).ok_or_else(|| StoredError::damaged(&name))?,
            inline: index.inline,
        })
    }

    /// The blocks that have data, ascending.
    pub fn blocks(&self) -> Vec<Range<u64>> {
        self.places.iter().map(|place| self.block(place)).collect()
    }

    fn block(&self, place: &Place) -> Range<u64> {
        place.start..self.size.min(place.start + self.block_bytes)
    }

    /// The runs with all data in `ranges`, which must be ascending.
    pub fn runs(&self, ranges: &[Range<u64>]) -> Vec<Run> {
        let mut runs = Vec::<Run>::new();
        for number in ranges.iter().flat_map(|range| self.places_in(range)) {
            let place = &self.places[number];
            let end = self.block(place).end;
            match runs.last_mut() {
                Some(run) if run.places.contains(&number) => {}
                Some(run) if run.places.end == number && run.chunk == place.chunk => {
                    run.places.end += 1;
                    run.bytes.end = place.bytes.end.into();
                    run.end = end;
                }
                _ => runs.push(Run {
                    places: number..number + 1,
                    chunk: place.chunk,
                    bytes: place.bytes.start.into()..place.bytes.end.into(),
                    end,
                }),
            }
        }
        runs
    }

    fn places_in(&self, range: &Range<u64>) -> Range<usize> {
        let first = self
            .places
            .partition_point(|place| self.block(place).end <= range.start);
        first..self.places.partition_point(|place| place.start < range.end)
    }

    /// True if the index is the only object.
    pub(super) fn is_inline(&self) -> bool {
        !self.inline.is_empty() || self.places.is_empty()
    }

    /// Returns the encrypted parts of a run.
    pub async fn get(&self, objects: &Objects, run: &Run) -> Result<Bytes, StoredError> {
        if self.is_inline() {
            return Ok(self
                .inline
                .slice(run.bytes.start as usize..run.bytes.end as usize));
        }
        let name = chunk_name(self.upload, run.chunk);
        confirm(
            objects,
            objects.get_encrypted(&name, run.bytes.clone()).await,
        )
        .await
    }

    /// Checks what [`Self::get`] has returned, and passes the ranges and the data of each part to `write`. Blocks.
    pub fn unpack(
        &self,
        objects: &Objects,
        run: &Run,
        mut encrypted: Bytes,
        mut write: impl FnMut(&[ByteRange], &[u8]) -> io::Result<()>,
    ) -> Result<(), StoredError> {
        let name = chunk_name(self.upload, run.chunk);
        for place in &self.places[run.places.clone()] {
            let encoded = objects.decrypt(
                &name,
                place.bytes.start.into(),
                &encrypted.split_to(place.bytes.len()),
            )?;
            let part = ReadFileResponse::decode(Bytes::from(encoded))
                .map_err(|_| StoredError::damaged(&name))?;
            let data = pack::unpack(&part, slice::from_ref(&self.block(place)))
                .map_err(|_| StoredError::damaged(&name))?;
            write(&part.ranges, &data)?;
        }
        Ok(())
    }
}

/// `None` if the index contradicts itself.
fn places(index: &Index) -> Option<Vec<Place>> {
    let mut places = Vec::new();
    let mut end = 0;
    for (number, chunk) in index.chunks.iter().enumerate() {
        let mut offset = 0;
        for (gap, length) in iter::zip(&chunk.gaps, &chunk.lengths) {
            let start = gap.checked_mul(index.block_bytes)?.checked_add(end)?;
            let bytes = offset..length.checked_add(offset)?;
            end = start.checked_add(index.block_bytes)?;
            offset = bytes.end;
            places.push(Place {
                start,
                chunk: number,
                bytes,
            });
        }

        let fits_inline = index.inline.is_empty() || index.inline.len() == offset as usize;
        if !fits_inline || chunk.gaps.len() != chunk.lengths.len() {
            return None;
        }
    }
    places
        .last()
        .is_none_or(|last| last.start < index.size)
        .then_some(places)
}

/// Lets an object count as missing only if the bucket is there. A folder that is not mounted lacks all objects.
pub(super) async fn confirm<T>(
    objects: &Objects,
    answer: Result<T, BucketError>,
) -> Result<T, StoredError> {
    if matches!(answer, Err(BucketError::Missing(_))) && objects.owner().await?.is_none() {
        return Err(BucketError::Unclaimed.into());
    }
    Ok(answer?)
}

//! Stores the outcomes of requests. Used only by `apply`.

use std::{
    collections::BTreeMap,
    fmt,
    hash::{DefaultHasher, Hasher as _},
    sync::Arc,
};

use crate::{
    KEPT_REQUESTS,
    layout::{LayoutError, Reader, Stored, Writer, layouts},
    response::Outcome,
};

/// Records per chunk. Chunks are shared between copies of the state; a change copies at most one chunk.
const CHUNK: usize = 250;
/// Size of a chunk's filter. It lets 3 % of the absent keys pass.
const FILTER_BITS: usize = 8192;

/// Outcomes of requests. A repeated request gets the stored outcome and is not carried out again. The number is
/// bounded: the oldest records are dropped first.
///
/// Each owner has a separate namespace, stored as OWNER/ID: owners cannot see or block each other's request ids.
///
/// Records are stored in chunks, newest last, which copies of the state share. A clone costs one pointer for each
/// chunk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Requests {
    chunks: Vec<Arc<Chunk>>,
}

#[derive(Clone, PartialEq, Eq)]
struct Chunk {
    /// Ordered by key.
    entries: Vec<Arc<Entry>>,
    /// A Bloom filter of the keys. Nearly every request is new, and would otherwise be searched in all chunks.
    filter: [u8; FILTER_BITS / 8],
}

#[derive(PartialEq, Eq)]
struct Entry {
    key: String,
    record: RequestRecord,
}

/// The outcome of one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestRecord {
    /// SHA-256 of the request's body.
    pub body: [u8; 32],
    pub outcome: Outcome,
}

impl Requests {
    /// Returns the record of an owner's request. `None` if the request is unknown or its record was dropped.
    pub fn get(&self, owner: &str, id: &str) -> Option<&RequestRecord> {
        let key = key(owner, id);
        let bit = filter_bit(&key);
        let candidates = self.chunks.iter().rev().filter(|chunk| chunk.has_bit(bit));
        candidates
            .filter_map(|chunk| chunk.entries.get(chunk.position(&key)))
            .find(|entry| entry.key == key)
            .map(|entry| &entry.record)
    }

    /// Iterates over an owner's requests whose ids start with `prefix`. Each item is the rest of the id and the record.
    pub fn beginning_with(
        &self,
        owner: &str,
        prefix: &str,
    ) -> impl Iterator<Item = (&str, &RequestRecord)> {
        let prefix = key(owner, prefix);
        self.chunks.iter().flat_map(move |chunk| {
            let prefix = prefix.clone();
            let from = chunk.entries[chunk.position(&prefix)..].iter();
            from.map_while(move |entry| Some((entry.key.strip_prefix(&prefix)?, &entry.record)))
        })
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.entries.len()).sum()
    }

    /// True if there are no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds the record of a new request. Drops the oldest chunk when there are too many records.
    pub(super) fn insert(&mut self, owner: &str, id: &str, record: RequestRecord) {
        let id = key(owner, id);
        match self
            .chunks
            .last_mut()
            .filter(|chunk| chunk.entries.len() < CHUNK)
        {
            Some(chunk) => {
                Arc::make_mut(chunk).insert(id, record);
            }
            None => self.chunks.push(Arc::new(Chunk::of([(id, record)]))),
        }
        if self.len() >= KEPT_REQUESTS + CHUNK {
            self.chunks.remove(0);
        }
    }
}

impl Chunk {
    fn of(records: impl IntoIterator<Item = (String, RequestRecord)>) -> Self {
        let mut chunk = Self {
            entries: Vec::new(),
            filter: [0; _],
        };
        for (key, record) in records {
            chunk.insert(key, record);
        }
        chunk
    }

    /// The index of the first entry whose key is not less than `key`.
    fn position(&self, key: &str) -> usize {
        self.entries.partition_point(|entry| *entry.key < *key)
    }

    fn has_bit(&self, bit: usize) -> bool {
        self.filter[bit / 8] & (1 << (bit % 8)) != 0
    }

    fn insert(&mut self, key: String, record: RequestRecord) {
        let bit = filter_bit(&key);
        self.filter[bit / 8] |= 1 << (bit % 8);
        self.entries
            .insert(self.position(&key), Arc::new(Entry { key, record }));
    }

    fn records(&self) -> impl Iterator<Item = (&String, &RequestRecord)> {
        self.entries.iter().map(|entry| (&entry.key, &entry.record))
    }
}

impl fmt::Debug for Chunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.records()).finish()
    }
}

/// Filters are not stored, so the hash may differ between releases.
fn filter_bit(key: &str) -> usize {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    hasher.finish() as usize % FILTER_BITS
}

fn key(owner: &str, id: &str) -> String {
    format!("{owner}/{id}")
}

layouts! {
    struct RequestRecord { body, outcome }
}

impl Stored for Chunk {
    fn write(&self, writer: &mut Writer) {
        writer.entries(self.entries.len(), self.records());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.read::<BTreeMap<_, _>>().map(Self::of)
    }
}

impl Stored for Requests {
    fn write(&self, writer: &mut Writer) {
        self.chunks.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.read().map(|chunks| Self { chunks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Response;

    #[test]
    fn the_last_ten_thousand_are_kept_and_no_more_than_a_chunk_beyond() {
        let mut requests = Requests::default();
        let record = || RequestRecord {
            body: [0; 32],
            outcome: Ok(Response::Done),
        };
        for i in 0..3 * KEPT_REQUESTS {
            requests.insert("a", &format!("r{i}"), record());
            assert!(requests.len() < KEPT_REQUESTS + CHUNK);
        }
        let newer = format!("r{}", 2 * KEPT_REQUESTS);
        for i in 2 * KEPT_REQUESTS..3 * KEPT_REQUESTS {
            assert!(requests.get("a", &format!("r{i}")).is_some());
            assert!(requests.get("a", &format!("r{i}x")).is_none());
        }
        assert!(requests.get("b", &newer).is_none());
        assert!(requests.get("a", "r0").is_none());
    }
}

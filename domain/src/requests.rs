//! Stores the outcomes of requests. Used only by `apply`.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use crate::{
    KEPT_REQUESTS,
    layout::{LayoutError, Reader, Stored, Writer, layouts},
    response::Outcome,
};

/// Records per chunk. Chunks are shared between copies of the state; a change copies at most one chunk.
const CHUNK: usize = 250;

/// Outcomes of requests. A repeated request gets the stored outcome and is not carried out again. The number is
/// bounded: the oldest records are dropped first.
///
/// Each owner has a separate namespace, stored as OWNER/ID: owners cannot see or block each other's request ids.
///
/// Records are stored in chunks, newest last, which copies of the state share. A clone costs one pointer for each
/// chunk.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Requests {
    chunks: Vec<Arc<BTreeMap<String, RequestRecord>>>,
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
        self.chunks.iter().rev().find_map(|chunk| chunk.get(&key))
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
            let from = chunk.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
            from.map_while(move |(id, record)| Some((id.strip_prefix(&prefix)?, record)))
        })
    }

    /// Number of records.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    /// True if there are no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds the record of a new request. Drops the oldest chunk when there are too many records.
    pub(super) fn insert(&mut self, owner: &str, id: &str, record: RequestRecord) {
        let id = key(owner, id);
        match self.chunks.last_mut().filter(|chunk| chunk.len() < CHUNK) {
            Some(chunk) => {
                Arc::make_mut(chunk).insert(id, record);
            }
            None => self.chunks.push(Arc::new(BTreeMap::from([(id, record)]))),
        }
        if self.len() >= KEPT_REQUESTS + CHUNK {
            self.chunks.remove(0);
        }
    }
}

fn key(owner: &str, id: &str) -> String {
    format!("{owner}/{id}")
}

layouts! {
    struct RequestRecord { body, outcome }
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
        assert!(requests.get("a", &newer).is_some());
        assert!(requests.get("b", &newer).is_none());
        assert!(requests.get("a", "r0").is_none());
    }
}

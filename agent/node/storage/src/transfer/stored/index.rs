//! The names of an upload's objects, and the index, which says where the part of each block is.

use std::io;

use bytes::Bytes;
use domain::UploadId;
use prost::Message;
use store::BucketError;

/// Bytes of a file for each part of a new upload. Guests read scattered pages, and each costs a whole block.
pub const BLOCK: u64 = 64 << 10;
/// The first byte of an index.
const VERSION: u8 = 1;

/// Reasons why a file cannot be read from the bucket, or written to it.
#[derive(Debug, thiserror::Error)]
pub enum StoredError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(
        "the object {object} has the format {version}, which this agent cannot read; upgrade the agent"
    )]
    Version { object: String, version: u8 },
    /// An error of the file on this node.
    #[error(transparent)]
    Local(#[from] io::Error),
}

impl StoredError {
    /// True if the bucket is there, but an object is missing or damaged.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Bucket(BucketError::Missing(_) | BucketError::Damaged(_))
        )
    }

    pub(super) fn damaged(object: &str) -> Self {
        BucketError::Damaged(object.to_owned()).into()
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Index {
    /// Length of the file in bytes.
    #[prost(uint64, tag = "1")]
    pub size: u64,
    #[prost(uint64, tag = "2")]
    pub block_bytes: u64,
    #[prost(message, repeated, tag = "3")]
    pub chunks: Vec<Chunk>,
    /// The only chunk of a small file, which is then no object of its own.
    #[prost(bytes = "bytes", tag = "4")]
    pub inline: Bytes,
}

/// The parts in one object. They follow each other in the order of the file.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Chunk {
    /// For each part, the number of blocks of zeros between it and the file's previous part.
    #[prost(uint64, repeated, tag = "1")]
    pub gaps: Vec<u64>,
    /// For each part, its length in the object.
    #[prost(uint32, repeated, tag = "2")]
    pub lengths: Vec<u32>,
}

impl Index {
    pub fn to_bytes(&self) -> Vec<u8> {
        [vec![VERSION], self.encode_to_vec()].concat()
    }

    pub fn parse(object: &str, bytes: &Bytes) -> Result<Self, StoredError> {
        match bytes.first() {
            Some(&VERSION) => {
                Self::decode(bytes.slice(1..)).map_err(|_| StoredError::damaged(object))
            }
            Some(&version) => Err(StoredError::Version {
                object: object.to_owned(),
                version,
            }),
            None => Err(StoredError::damaged(object)),
        }
    }
}

pub(super) fn folder(upload: UploadId) -> String {
    format!("files/{upload}")
}

pub(super) fn index_name(upload: UploadId) -> String {
    format!("{}/index", folder(upload))
}

pub(super) fn chunk_name(upload: UploadId, chunk: usize) -> String {
    format!("{}/{chunk}", folder(upload))
}

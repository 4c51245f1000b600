//! The bucket: object storage or a shared folder, which holds files as a node does.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    backups::Backups,
    image::Image,
    snapshot::{Content, FileId},
    values::Millis,
};
use crate::{
    ids::{NodeId, UploadId},
    layout::layouts,
    shared_map::SharedMap,
};

/// A cluster's bucket, and what it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    pub settings: Arc<BucketSettings>,
    /// The files that are complete in the bucket.
    pub files: SharedMap<BucketFile, Uploaded>,
    /// The uploads under way. None of these files is in `files`.
    pub uploads: SharedMap<BucketFile, Upload>,
    pub backups: Backups,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketSettings {
    pub location: BucketLocation,
    /// The key and the credentials, encrypted by the vault.
    pub sealed_secrets: Vec<u8>,
    /// Identifies the key without revealing it.
    pub key_id: String,
    /// A random number that is also in the bucket. A cluster that is restored from the bucket writes another one there,
    /// after which this cluster leaves the bucket alone.
    pub owner: u128,
    /// True after a trial restore: the cluster never writes or deletes objects.
    pub is_read_only: bool,
    pub backup_every: Millis,
    pub keep_backups: Millis,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketLocation {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a folder.
    pub url: String,
    /// The address of a service other than Amazon's.
    pub endpoint: Option<String>,
    pub region: Option<String>,
}

/// The name of a file that the bucket can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BucketFile {
    /// A base or a memory layer.
    Base(FileId),
    /// A disk layer of snapshots.
    Layer(FileId),
    Stream(FileId),
    /// A file of images, by its SHA-256.
    Image([u8; 32]),
    /// What the guest of the snapshot with this stream reads first. The snapshot is complete without it.
    WorkingSet(FileId),
}

/// An upload under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Upload {
    pub id: UploadId,
    pub node: NodeId,
    pub begun_at: Millis,
}

/// A complete upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Uploaded {
    pub id: UploadId,
    /// Total size of its objects.
    pub stored_bytes: u64,
}

/// What gets a copy on a second node without a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SecondCopies {
    Off,
    /// Paused sandboxes, and the snapshots of sandboxes. The setting of a cluster before
    /// 0.8.0, which changes it to `All`.
    #[default]
    Sandboxes,
    /// All suspended VMs, named snapshots and images.
    All,
}

/// Files, each with the id of one of its uploads.
pub type UploadIds = BTreeMap<BucketFile, UploadId>;

impl Bucket {
    pub fn has_all(&self, mut files: impl Iterator<Item = BucketFile>) -> bool {
        files.all(|file| self.files.contains_key(&file))
    }
}

impl Image {
    pub fn bucket_files(&self) -> impl Iterator<Item = BucketFile> {
        self.blobs().map(|blob| BucketFile::Image(blob.sha256))
    }
}

impl Content {
    /// The files without which the snapshot cannot be loaded, apart from those of its images.
    pub fn bucket_files(&self) -> impl Iterator<Item = BucketFile> {
        let disk = self.layers.iter().rev().copied().map(BucketFile::Layer);
        let memory = self.memory().map(|used| BucketFile::Base(used.file));

        disk.chain(memory).chain([BucketFile::Stream(self.stream)])
    }
}

layouts! {
    struct Bucket { settings, files, uploads, backups }
    struct BucketSettings { location, sealed_secrets, key_id, owner, is_read_only, backup_every, keep_backups }
    struct BucketLocation { url, endpoint, region }
    enum BucketFile { 0: Base(id), 1: Layer(id), 2: Stream(id), 3: Image(sha256), 4: WorkingSet(id) }
    struct Upload { id, node, begun_at }
    struct Uploaded { id, stored_bytes }
    enum SecondCopies { 0: Off, 1: Sandboxes, 2: All }
}

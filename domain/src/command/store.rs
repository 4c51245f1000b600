//! Commands that configure the bucket, and record which files it holds.

use std::collections::BTreeMap;

use super::eviction::Holding;
use crate::{
    ids::NodeId,
    layout::layouts,
    model::{BucketFile, BucketSettings, SecondCopies, UploadIds, Uploaded},
};

/// Gives the cluster a bucket, or changes its settings. Its key and its owner cannot change. Before it changes the
/// location, the proposer checks that the new one has this cluster's objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetBucket {
    pub settings: BucketSettings,
}

/// Forgets the bucket. Without `force`, this is refused while only the bucket holds an image or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsetBucket {
    pub force: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetSecondCopies {
    pub scope: SecondCopies,
}

/// Opens uploads, which protects their objects from the collector. Skips files that the bucket has or another node
/// uploads, so the proposer reads the result from the state. Replaces the node's own earlier uploads of these files.
/// Each attempt to propose this needs new ids, unless it has the same request key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginUploads {
    pub node: NodeId,
    pub uploads: UploadIds,
}

/// Records the uploads that are still open as complete. Then marks those of `objects`, in this order, whose files are
/// all in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinishUploads {
    pub files: BTreeMap<BucketFile, Uploaded>,
    pub objects: Vec<Holding>,
}

/// Closes the uploads that are still open, and so leaves their objects to the collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AbandonUploads {
    pub uploads: UploadIds,
}

/// Forgets complete uploads that turned out to be missing or damaged. Nodes that have the files upload them again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoseUploads {
    pub uploads: UploadIds,
}

/// Forgets [`crate::State::unneeded_bucket_files`], and so leaves their objects to the collector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseFiles;

layouts! {
    struct SetBucket { settings }
    struct UnsetBucket { force }
    struct SetSecondCopies { scope }
    struct BeginUploads { node, uploads }
    struct FinishUploads { files, objects }
    struct AbandonUploads { uploads }
    struct LoseUploads { uploads }
    struct ReleaseFiles {}
}

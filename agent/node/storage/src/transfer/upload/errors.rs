//! Reasons why an upload fails.

use std::io;

use domain::Rejection;
use raft::node::ProposeError;
use store::BucketError;

use crate::{errors::Unusable, transfer::stored::StoredError};

#[derive(Debug, thiserror::Error)]
pub(super) enum UploadError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Stored(#[from] StoredError),
    #[error(transparent)]
    Unusable(#[from] Unusable),
    #[error("{file} cannot be read on this node")]
    Unreadable {
        file: String,
        #[source]
        source: io::Error,
    },
    #[error("{0} is damaged on this node: its checksum is wrong")]
    Damaged(String),
    #[error("the cluster cannot record the upload")]
    Propose(#[from] ProposeError),
    #[error("the cluster refuses the upload")]
    Refused(#[from] Rejection),
}

impl UploadError {
    /// True if the uploads of other files are not affected.
    pub fn is_of_file(&self) -> bool {
        !matches!(
            self,
            Self::Bucket(_)
                | Self::Stored(StoredError::Bucket(_))
                | Self::Propose(_)
                | Self::Refused(_)
        )
    }
}

//! Reasons why a call about the store failed, and what the administrator can do.

use std::io;

use domain::ClusterId;
use store::BucketError;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("the agent cannot open the directory {path}: {cause}")]
    NoFolder { path: String, cause: io::Error },
    #[error("it does not see what another node has written there")]
    NotShared,
    #[error("node {node} cannot use the store: {problem}")]
    OnNode { node: String, problem: String },
    #[error(
        "the directory {0} in the store may be in use by a restored copy of this cluster, or by its original"
    )]
    Occupied(ClusterId),
    #[error(
        "the cluster has a store already, whose directory {0} is missing or incomplete at this location"
    )]
    NotCopied(ClusterId),
    #[error("the backup lacks the data that only these offline nodes have: {}", .0.join(", "))]
    Offline(Vec<String>),
    /// A backup or a check has failed for a reason outside the store.
    #[error("{0}")]
    Upkeep(String),
}

impl StoreError {
    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::Bucket(BucketError::WrongKey) => {
                "name the file of the store's key, which cannot be changed"
            }
            Self::Bucket(BucketError::Denied(_) | BucketError::BadCredentials) => {
                "give `fpagent store set` credentials that may put, get, list and delete objects"
            }
            Self::Bucket(BucketError::TakenOver | BucketError::ReadOnly) => {
                "for a store of its own, run `fpagent store unset` and set another location"
            }
            Self::Bucket(BucketError::Unclaimed | BucketError::Damaged(_)) => {
                "if only the object `owner` is missing or damaged, `fpagent store set` writes it again"
            }
            Self::Bucket(BucketError::NotSet | BucketError::SecretsUnreadable) => {
                "see docs/guides/store.md"
            }
            Self::Bucket(_) => {
                "check the location, --endpoint and --region, and the network of the nodes"
            }
            Self::NoFolder { .. } => "create the directory, or mount it on each node",
            Self::NotShared | Self::OnNode { .. } => {
                "each node must reach the same bucket, or mount the same directory"
            }
            Self::Occupied(_) => {
                "choose another location, or delete that directory if no cluster needs it"
            }
            Self::NotCopied(_) => {
                "copy that directory there first, or start anew after `fpagent store unset`"
            }
            Self::Offline(_) => "start their agents, then repeat the command",
            Self::Upkeep(_) => "see `fpagent status`, then repeat the command",
        }
    }
}

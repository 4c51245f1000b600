//! Confirms that the bucket has the files of what a node is about to evict.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::cluster::Cluster;
use domain::{BucketFile, Holding, LoseUploads, State, UploadId, UploadIds};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use storage::transfer::{Depth, StoredError, check_upload};
use store::{BucketError, Objects};
use tokio::time::{Instant, error::Elapsed, timeout};

/// Time limit for the check of one file, or for a proposal.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Number of files that are checked at once.
const AT_ONCE: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum ConfirmError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Stored(#[from] StoredError),
    #[error("the store does not answer")]
    Silent(#[from] Elapsed),
}

/// Whether each upload that one eviction has checked is complete.
#[derive(Debug, Default)]
pub struct CheckedUploads(BTreeMap<UploadId, bool>);

impl CheckedUploads {
    /// Returns those of `holdings` of which the bucket lacks a file. Reports such files, so they are uploaded again.
    pub async fn find_missing(
        &mut self,
        cluster: &Cluster,
        state: &State,
        mut holdings: BTreeSet<Holding>,
    ) -> Result<BTreeSet<Holding>, ConfirmError> {
        let objects = cluster.bucket()?;
        let mut uploads: UploadIds = holdings
            .iter()
            .filter_map(|holding| uploads_of(state, *holding))
            .flatten()
            .collect();
        uploads.retain(|_, id| !self.0.contains_key(id));

        // A folder that is not mounted lacks everything, and the checks can take long.
        timeout(TIMEOUT, objects.check_owner()).await??;
        let checks =
            stream::iter(Vec::from_iter(uploads.values().copied())).map(|id| check(&objects, id));
        self.0.extend(
            checks
                .buffer_unordered(AT_ONCE)
                .try_collect::<Vec<_>>()
                .await?,
        );
        timeout(TIMEOUT, objects.check_owner()).await??;

        uploads.retain(|_, id| !self.0[id]);
        if !uploads.is_empty() {
            report_lost(cluster, uploads).await;
        }
        holdings.retain(|holding| {
            uploads_of(state, *holding).is_none_or(|own| own.values().any(|id| !self.0[id]))
        });
        Ok(holdings)
    }
}

/// `None` if the state lacks an upload.
fn uploads_of(state: &State, holding: Holding) -> Option<UploadIds> {
    let files: Vec<BucketFile> = match holding {
        Holding::Image(id) => state.images.get(&id)?.bucket_files().collect(),
        Holding::Snapshot(id) => state
            .snapshots
            .get(&id)?
            .content
            .as_ref()?
            .bucket_files()
            .collect(),
    };
    let uploaded = &state.bucket.as_ref()?.files;
    files
        .into_iter()
        .map(|file| Some((file, uploaded.get(&file)?.id)))
        .collect()
}

async fn check(objects: &Arc<Objects>, id: UploadId) -> Result<(UploadId, bool), ConfirmError> {
    match timeout(TIMEOUT, check_upload(objects, id, Depth::Sizes)).await? {
        Ok(_) => Ok((id, true)),
        Err(error) if error.is_damage() => Ok((id, false)),
        Err(error) => Err(error.into()),
    }
}

async fn report_lost(cluster: &Cluster, uploads: UploadIds) {
    tracing::warn!(
        files = uploads.len(),
        "the store has lost files; this node keeps its copies"
    );
    if let Err(error) = cluster
        .propose(
            None,
            LoseUploads { uploads }.into(),
            Instant::now() + TIMEOUT,
        )
        .await
    {
        tracing::debug!(%error, "cannot report the lost files; the next eviction finds them again");
    }
}

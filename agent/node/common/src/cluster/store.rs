//! Opens the bucket that the state names.

use std::sync::Arc;

use domain::{BucketSettings, ClusterId, State};
use parking_lot::Mutex;
use store::{BucketError, Objects};
use trust::authority::Authority;

use super::vault::OpenVault;

/// Keeps the connections to the bucket until its settings change.
#[derive(Debug, Default)]
pub(super) struct BucketClient(Mutex<Option<Opened>>);

#[derive(Debug)]
struct Opened {
    settings: Arc<BucketSettings>,
    objects: Arc<Objects>,
}

impl BucketClient {
    pub(super) fn objects(
        &self,
        cluster: ClusterId,
        state: &State,
        authority: &Authority,
    ) -> Result<Arc<Objects>, BucketError> {
        let settings = &state.bucket.as_ref().ok_or(BucketError::NotSet)?.settings;

        let mut opened = self.0.lock();
        if let Some(opened) = opened
            .as_ref()
            .filter(|opened| opened.settings == *settings)
        {
            return Ok(Arc::clone(&opened.objects));
        }

        let secrets = OpenVault::open(state, authority)
            .and_then(|vault| vault.bucket_secrets(settings))
            .ok_or(BucketError::SecretsUnreadable)?;
        let objects = Arc::new(Objects::open(cluster, settings, &secrets)?);

        *opened = Some(Opened {
            settings: Arc::clone(settings),
            objects: Arc::clone(&objects),
        });
        Ok(objects)
    }
}

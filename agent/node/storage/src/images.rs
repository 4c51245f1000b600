//! Fetches the files of images to this node.

use std::{sync::Arc, time::Duration};

use client::failure::chain;
use domain::{Blob, DiskBlob, Image, ImageId, ReportImage};
use futures::future::try_join_all;
use tokio::time::Instant;

use super::{
    Storage,
    blobs::hex,
    errors::StorageError,
    stamp,
    transfer::{Start, Usable},
};

/// Pause before an image that could not be fetched is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Storage {
    fn image(&self, id: ImageId) -> Result<Arc<Image>, StorageError> {
        let image = self.cluster.state().images.get(&id).cloned();
        image.ok_or(StorageError::UnknownImage(id))
    }

    /// True if a file of an image is complete here, and needs no check.
    pub fn is_ready(&self, image: &Image, blob: &Blob) -> bool {
        let path = self.layout.image(&hex(&blob.sha256));
        if image.is_layered() {
            stamp::is_stamped(&path)
        } else {
            path.symlink_metadata().is_ok_and(|file| file.is_file())
        }
    }

    /// Fetches the missing files of an image, then reports to the cluster that this node has the image.
    pub async fn fetch_image(self: &Arc<Self>, id: ImageId) -> Result<(), StorageError> {
        self.complete_image(id, Start::Now).await
    }

    async fn complete_image(
        self: &Arc<Self>,
        id: ImageId,
        start: Start,
    ) -> Result<(), StorageError> {
        let image = self.image(id)?;
        let _until_reported = self.pin_blobs(image.blobs());
        for blob in image.blobs() {
            if !self.is_ready(&image, blob) {
                self.ensure_blob_with(&image, blob, start, None).await?;
            }
        }

        let node = self.cluster.here();
        if !self.image(id).is_ok_and(|now| now.nodes.contains(&node)) {
            self.cluster
                .report(ReportImage { image: id, node }.into())
                .await;
        }
        Ok(())
    }

    /// Fetches what a fork needs of an image first: the disk. The other files, which the guest needs only for a reboot,
    /// follow in the background.
    pub async fn fetch_image_disk(self: &Arc<Self>, id: ImageId) -> Result<(), StorageError> {
        let image = self.image(id)?;
        let is_held = image.nodes.contains(&self.cluster.here());
        if is_held && image.blobs().all(|blob| self.is_ready(&image, blob)) {
            return Ok(());
        }

        let _until_fetch_has_begun = self.pin_blobs(image.blobs());
        self.open_disk(&image).await?;

        // A kernel can be larger than all that a resumed guest needs.
        let since = Instant::now();
        self.spawn_fetch(id, Start::AfterGuests { since });
        Ok(())
    }

    /// Waits until an image's disk can be used, which may be before all of it is here.
    async fn open_disk(self: &Arc<Self>, image: &Arc<Image>) -> Result<(), StorageError> {
        let mut downloads = Vec::new();
        for blob in image.disk.iter().flat_map(DiskBlob::files) {
            if !self.is_ready(image, blob) {
                downloads.push(self.open_disk_file(image, blob.clone()));
            }
        }
        try_join_all(downloads).await.map(drop)
    }

    async fn open_disk_file(
        self: &Arc<Self>,
        image: &Arc<Image>,
        blob: Blob,
    ) -> Result<(), StorageError> {
        let usable = Arc::<Usable>::default();
        let storage = Arc::clone(self);
        let image = Arc::clone(image);
        let early = Arc::clone(&usable);
        let mut whole = self.tasks.spawn(async move {
            let _until_complete = storage.pin_blobs([&blob]);
            tokio::select! {
                () = storage.cancel.cancelled() => Err(StorageError::AgentEnds),
                fetched = storage.ensure_blob_with(&image, &blob, Start::Now, Some(early)) => fetched,
            }
        });

        tokio::select! {
            biased;
            fetched = &mut whole => fetched?,
            () = usable.until(1) => Ok(()),
        }
    }

    /// Like [`Self::fetch_image`], but lets VMs of a layered image boot while its disk arrives.
    async fn fetch_on_demand(
        self: &Arc<Self>,
        image: &Arc<Image>,
        start: Start,
    ) -> Result<(), StorageError> {
        if image.is_layered() {
            self.open_disk(image).await?;
            for blob in image.blobs() {
                if !self.layout.image(&hex(&blob.sha256)).exists() {
                    self.ensure_blob_with(image, blob, start, None).await?;
                }
            }
            self.wake.notify_one();
        }
        self.complete_image(image.id, start).await
    }

    /// Fetches an image in the background, unless a fetch of the image is already running.
    pub fn begin_fetch(self: &Arc<Self>, id: ImageId) {
        self.spawn_fetch(id, Start::Now);
    }

    fn spawn_fetch(self: &Arc<Self>, id: ImageId, start: Start) {
        let Ok(image) = self.image(id) else {
            return;
        };
        let pin = self.pin_blobs(image.blobs());
        if !self.fetching.lock().insert(id) {
            return;
        }

        let storage = Arc::clone(self);
        self.tasks.spawn(async move {
            let fetched = storage.cancel.run_until_cancelled(storage.fetch_on_demand(&image, start)).await;
            if let Some(Err(error)) = fetched {
                tracing::warn!(image = %id, error = %chain(&error), "cannot fetch an image; trying again");
                tokio::time::sleep(RETRY_PAUSE).await;
            }

            drop(pin);
            storage.fetching.lock().remove(&id);
            if storage.image(id).is_err() {
                storage.left_over.notify_one();
            }
            storage.wake.notify_one();
        });
    }
}

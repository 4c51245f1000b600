//! Fetches the files of images to this node.

use std::sync::Arc;

use client::failure::chain;
use domain::{Blob, Image, ImageId, ReportImage};

use super::{Storage, blobs::blobs_of, errors::StorageError, transfer::Usable};

impl Storage {
    /// Returns the image if some of its files are missing here, `None` if all are here.
    fn lacking(&self, id: ImageId) -> Result<Option<Arc<Image>>, StorageError> {
        let state = self.cluster.state();
        let image = state.images.get(&id);
        let image = image.ok_or(StorageError::UnknownImage(id))?;
        Ok((!self.has_image(&state, id)).then(|| Arc::clone(image)))
    }

    /// Fetches the missing files of an image, then reports to the cluster that this node has the image.
    pub async fn fetch_image(self: &Arc<Self>, id: ImageId) -> Result<(), StorageError> {
        let Some(image) = self.lacking(id)? else {
            return Ok(());
        };
        for blob in blobs_of(&image) {
            self.ensure_blob(&image, blob, None).await?;
        }
        self.cluster
            .report(
                ReportImage {
                    image: id,
                    node: self.cluster.here(),
                }
                .into(),
            )
            .await;
        Ok(())
    }

    /// Like [`Self::fetch_image`], but also waits for a disk that forks already use while it arrives.
    pub async fn complete_image(self: &Arc<Self>, image: &Image) -> Result<(), StorageError> {
        self.fetch_image(image.id).await?;
        for blob in blobs_of(image) {
            self.ensure_blob(image, blob, None).await?;
        }
        Ok(())
    }

    /// Fetches what a fork needs of an image first: the disk. The other files, which the guest needs only for a reboot,
    /// follow in the background.
    pub async fn fetch_image_disk(self: &Arc<Self>, id: ImageId) -> Result<(), StorageError> {
        let Some(image) = self.lacking(id)? else {
            return Ok(());
        };
        if let Some(disk) = &image.disk {
            self.begin_disk(&image, disk.blob.clone()).await?;
        }
        self.begin_fetch(id);
        Ok(())
    }

    /// Starts to fetch an image's disk, and waits until the disk can be used, which may be before all of it is here.
    async fn begin_disk(
        self: &Arc<Self>,
        image: &Arc<Image>,
        blob: Blob,
    ) -> Result<(), StorageError> {
        let usable = Arc::<Usable>::default();
        let storage = Arc::clone(self);
        let image = Arc::clone(image);
        let early = Arc::clone(&usable);
        let mut whole = self.tasks.spawn(async move {
            tokio::select! {
                () = storage.cancel.cancelled() => Err(StorageError::AgentEnds),
                fetched = storage.ensure_blob(&image, &blob, Some(early)) => fetched,
                () = storage.until_no_image(&image, &blob) => Err(StorageError::ImageGone(image.name.clone())),
            }
        });

        tokio::select! {
            biased;
            fetched = &mut whole => fetched?,
            () = usable.until(1) => Ok(()),
        }
    }

    /// Fetches an image in the background, unless a fetch of the image is already running.
    pub fn begin_fetch(self: &Arc<Self>, id: ImageId) {
        if !self.fetching.lock().insert(id) {
            return;
        }
        let storage = Arc::clone(self);
        self.tasks.spawn(async move {
            tokio::select! {
                () = storage.cancel.cancelled() => {}
                result = storage.fetch_image(id) => if let Err(error) = result {
                    tracing::warn!(image = %id, error = %chain(&error), "cannot fetch an image; trying again");
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
            }
            storage
                .fetching
                .lock()
                .remove(&id);
            storage.wake.notify_one();
        });
    }
}

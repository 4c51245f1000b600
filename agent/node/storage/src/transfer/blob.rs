//! Ensures that a file of an image is on this node and intact.

use std::sync::Arc;

use common::blocking::blocking;
use domain::{Blob, Image, ImageId, State};
use os::{files::remove_if_there, write_back::sync_folder};

use super::{
    file::{Expected, FileName},
    file_error,
    source::Candidates,
    wanted::{Progress, Readers, Sources, Start, Usable, Wanted},
};
use crate::{Storage, errors::StorageError, stamp};

impl Storage {
    /// Fetches an image's file if it is missing or damaged, and syncs it to disk.
    pub async fn ensure_blob(
        self: &Arc<Self>,
        image: &Image,
        blob: &Blob,
    ) -> Result<(), StorageError> {
        self.ensure_blob_with(image, blob, Start::Now, None).await
    }

    pub(crate) async fn ensure_blob_with(
        self: &Arc<Self>,
        image: &Image,
        blob: &Blob,
        start: Start,
        early: Option<Arc<Usable>>,
    ) -> Result<(), StorageError> {
        let ensured = tokio::select! {
            biased;
            fetched = self.fetch_blob(blob.sha256, start, early) => fetched,
            () = self.until_unused(image.id, &blob.sha256) => Err(StorageError::ImageGone(image.name.clone())),
        };
        let Err(error) = ensured else {
            return Ok(());
        };

        if let StorageError::ImageGone(_) = error {
            let file = (FileName::Image(blob.sha256), Expected::Name);
            self.give_up(&[file], &error.to_string()).await;
        }
        Err(StorageError::Image {
            name: image.name.clone(),
            source: Box::new(error),
        })
    }

    async fn fetch_blob(
        self: &Arc<Self>,
        sha256: [u8; 32],
        start: Start,
        early: Option<Arc<Usable>>,
    ) -> Result<(), StorageError> {
        let file = FileName::Image(sha256);
        let path = file.path(&self.layout);
        if stamp::is_stamped(&path) {
            return Ok(());
        }

        if self.is_damaged(sha256).await {
            // The only copy stays, so that each start of a VM fails with the cause.
            if Candidates::of(&self.cluster, Sources::HoldersOfBlob(sha256), file)
                .all()
                .is_empty()
            {
                return Err(StorageError::BlobLost(file.relative()));
            }
            remove_if_there(&path).map_err(file_error("remove a damaged file"))?;
        }

        let wanted = Wanted {
            file,
            expected: Expected::Name,
            readers: Readers::All,
            sources: Sources::HoldersOfBlob(sha256),
            urgent: false,
            start,
            early,
        };
        self.ensure_file(&wanted, &Progress::default()).await?;
        let images = self.layout.images();
        blocking(move || sync_folder(&images))
            .await
            .map_err(file_error("sync the images to disk"))
    }

    /// True if a file of a layered image is here, but has changed since it was stored. Files of other images may be from
    /// a release that set no stamps, and reading them all would delay the first VMs after an upgrade.
    pub async fn is_damaged(&self, sha256: [u8; 32]) -> bool {
        let file = FileName::Image(sha256);
        let path = file.path(&self.layout);
        if path.is_symlink() || !path.exists() || stamp::is_stamped(&path) {
            return false;
        }
        let state = self.cluster.state();
        if !state
            .images
            .values()
            .any(|image| image.is_layered() && image.has_blob(&sha256))
        {
            return false;
        }

        // One task reads the file. Those that wait find it stamped, or removed.
        let turn = self.transfers.turn(file);
        let _turn = turn.lock().await;
        if stamp::is_stamped(&path) || !path.exists() {
            return false;
        }
        let problem = match blocking(move || stamp::verify(&path, &sha256)).await {
            Ok(true) => return false,
            Ok(false) => "its checksum is wrong".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::error!(
            file = file.relative(),
            problem,
            "a file of an image is damaged"
        );
        self.damaged.note(&file.path(&self.layout));
        true
    }

    /// Waits until `image` is deleted, and no other image has the file.
    async fn until_unused(&self, image: ImageId, sha256: &[u8; 32]) {
        let mut published = self.cluster.raft.published();
        let unused = published
            .wait_for(|now| !now.view.images.contains_key(&image) && !is_used(&now.view, sha256));
        // The channel cannot close while the node exists.
        drop(unused.await);
    }
}

fn is_used(state: &State, sha256: &[u8; 32]) -> bool {
    state.images.values().any(|image| image.has_blob(sha256))
}

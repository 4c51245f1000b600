//! The files of an archive's image and application layers: finds those that the cluster has, and stores the others.

use std::{collections::BTreeMap, fs::File, sync::Arc};

use archive::manifest::{Key, Manifest};
use domain::{Actor, Blob, DiskBlob, DiskLayer, Image, MAX_DISK_LAYERS};
use futures::future::join_all;
use proto::v1::ImageFileKind;
use storage::{
    Storage,
    archive::staging::Staging,
    blobs::{Incoming, unhex},
    pins::FilePin,
    transfer::FileName,
};

use crate::{
    calls::cluster_access::ClusterAccess,
    errors::ApiError,
    parts::from_node,
    services::image::{
        commit::Committer,
        upload::{UploadedFiles, Uploads, write_failed},
    },
};

/// What a file is used as. Each purpose has its own checks, so a known file serves only the purpose that it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Whole(ImageFileKind),
    /// Any file of a layered disk, also the top one.
    DiskLayer,
}

from_node! {
    /// Provides the files of images for an import.
    ImageFiles {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        uploads: Uploads,
        committer: Committer,
    }
}

impl ImageFiles {
    /// Finds the archive's files among the images that `by` may see, and fetches them to this node.
    pub async fn known(
        &self,
        by: &Actor,
        manifest: &Manifest,
        pin: &FilePin,
    ) -> BTreeMap<Key, DiskBlob> {
        let mut fetches = Vec::new();
        for (key, purpose) in purposes(manifest) {
            if let Some(sha256) = manifest.files[&key].sha256.as_deref().and_then(unhex) {
                fetches
                    .push(async move { Some((key, self.fetch(by, purpose, sha256, pin).await?)) });
            }
        }
        join_all(fetches).await.into_iter().flatten().collect()
    }

    async fn fetch(
        &self,
        by: &Actor,
        purpose: Purpose,
        sha256: [u8; 32],
        pin: &FilePin,
    ) -> Option<DiskBlob> {
        let state = self.cluster.state();
        let (image, file) = state
            .images
            .values()
            .filter(|image| image.ownership.is_seen_by(by) && !image.is_lost())
            .find_map(|image| Some((image, find_file(image, purpose, sha256)?)))?;

        // If all copies are lost or damaged, the archive must deliver the file.
        pin.add_blob(sha256);
        self.storage.ensure_blob(image, &file.blob).await.ok()?;
        Some(file)
    }

    /// Checks and stores the received files, like those of any other image, and adds them to `blobs`.
    pub async fn keep(
        &self,
        blobs: &mut BTreeMap<Key, DiskBlob>,
        staging: &Staging,
        pin: &FilePin,
    ) -> Result<(), ApiError> {
        for (key, purpose) in purposes(&staging.manifest) {
            if !staging.has(key) {
                continue;
            }

            let incoming = self.take(staging, key)?;
            let file = match purpose {
                Purpose::DiskLayer => Some(self.uploads.keep_disk_layer(incoming, pin).await?),
                Purpose::Whole(kind) => {
                    let mut kept = UploadedFiles::default();
                    self.uploads
                        .finish_file(&mut kept, kind, incoming, pin)
                        .await?;
                    kept.kernel.or(kept.initrd).map(plain_file).or(kept.disk)
                }
            };
            blobs.extend(file.map(|file| (key, file)));
        }
        Ok(())
    }

    fn take(&self, staging: &Staging, key: Key) -> Result<Incoming, ApiError> {
        let mut incoming = self.uploads.new_file()?;
        incoming
            .replace_by(&staging.path(key), staging.take_hash(key))
            .map_err(write_failed)?;
        Ok(incoming)
    }

    /// True if the snapshot's disk can become an image that shares the layers of the archive's image.
    pub fn can_stack(manifest: &Manifest) -> bool {
        manifest.image.is_layered()
            && manifest.image.disk_layers.len() + manifest.disk.len() <= MAX_DISK_LAYERS
    }

    /// Stores the snapshot's layers on top of its image's `disk`.
    pub async fn stack(
        &self,
        staging: &Staging,
        mut disk: DiskBlob,
        pin: &FilePin,
    ) -> Result<DiskBlob, ApiError> {
        for key in staging.manifest.disk.iter().rev() {
            let top = self
                .uploads
                .keep_disk_layer(self.take(staging, *key)?, pin)
                .await?;
            let blob = std::mem::replace(&mut disk.blob, top.blob);
            disk.lower.push(DiskLayer { blob, origin: None });
        }

        disk.virtual_bytes = staging.manifest.machine.disk_bytes;
        Ok(disk)
    }

    /// Stores the snapshot's layers in `files`, topmost first, and its image's disk as one file.
    pub async fn flatten(
        &self,
        mut files: Vec<File>,
        below: Option<DiskBlob>,
        virtual_bytes: u64,
        pin: &FilePin,
    ) -> Result<DiskBlob, ApiError> {
        for blob in below.iter().flat_map(DiskBlob::files) {
            files.push(
                self.storage
                    .open_file(FileName::Image(blob.sha256))
                    .map_err(write_failed)?,
            );
        }

        let merged = self.committer.merge(files, virtual_bytes).await?;
        Ok(DiskBlob {
            blob: self.uploads.keep(merged, pin).await?,
            virtual_bytes,
            lower: Vec::new(),
        })
    }
}

fn purposes(manifest: &Manifest) -> BTreeMap<Key, Purpose> {
    let image = &manifest.image;
    let disk = if image.is_layered() {
        Purpose::DiskLayer
    } else {
        Purpose::Whole(ImageFileKind::Disk)
    };

    let mut all = BTreeMap::new();
    all.extend(
        image
            .kernel
            .map(|key| (key, Purpose::Whole(ImageFileKind::Kernel))),
    );
    all.extend(
        image
            .initrd
            .map(|key| (key, Purpose::Whole(ImageFileKind::Initrd))),
    );
    all.extend(image.disk_files().into_iter().map(|key| (key, disk)));
    all.extend(
        manifest
            .layers
            .values()
            .map(|key| (*key, Purpose::Whole(ImageFileKind::Layer))),
    );
    all
}

fn find_file(image: &Image, purpose: Purpose, sha256: [u8; 32]) -> Option<DiskBlob> {
    let file = match purpose {
        Purpose::Whole(ImageFileKind::Kernel) => plain_file(image.kernel.clone()?),
        Purpose::Whole(ImageFileKind::Initrd) => plain_file(image.initrd.clone()?),
        Purpose::Whole(kind)
            if !image.is_layered() && image.is_layer == (kind == ImageFileKind::Layer) =>
        {
            image.disk.clone()?
        }
        Purpose::DiskLayer if !image.is_layer => {
            let mut files = image.disk.as_ref()?.files();
            plain_file(files.find(|blob| blob.sha256 == sha256)?.clone())
        }
        _ => return None,
    };
    (file.blob.sha256 == sha256).then_some(file)
}

/// A file that is no disk by itself.
fn plain_file(blob: Blob) -> DiskBlob {
    DiskBlob {
        blob,
        virtual_bytes: 0,
        lower: Vec::new(),
    }
}

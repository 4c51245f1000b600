//! The files of an owner's images, on which its next import can build.
//!
//! Only the owner's own images count. So nobody gets a file by naming its hash, and nobody can plant a layer under the
//! key of another owner's base.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    sync::Arc,
};

use client::failure::chain;
use domain::{Blob, BucketFile, DiskLayer, Image, ObjectKind, Rejection, State};
use proto::v1::{FindImageFilesRequest, FindImageFilesResponse, ImportImageHeader};
use storage::{Storage, blobs::hex, pins::FilePin, transfer::FileName};

use super::upload::{UploadedFiles, Uploads, parse_hash};
use crate::{
    calls::cluster_access::ClusterAccess,
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Maximum number of hashes in a field of a request.
const MAX_HASHES: usize = 4096;

from_node! {
    /// Finds known files, and brings them to this node.
    KnownFiles {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        uploads: Uploads,
    }
}

impl KnownFiles {
    pub async fn find(
        &self,
        state: &State,
        owner: &str,
        request: &FindImageFilesRequest,
    ) -> Result<FindImageFilesResponse, ApiError> {
        let keys = parse_hashes("keys", &request.keys)?;
        let files = BTreeSet::from_iter(parse_hashes("files", &request.files)?);
        let mut images = images_of(state, owner);
        if let Some(online) = self.cluster.heartbeats.online() {
            images.retain(|image| {
                image.is_in_bucket
                    || image
                        .nodes
                        .iter()
                        .any(|node| online.contains(node) || *node == self.cluster.here())
            });
        }

        let mut found = FindImageFilesResponse::default();
        let mut layers = best_chain(&images, &keys);
        if let Some(lost) = self.first_lost(state, layers).await {
            layers = up_to_last_of(&layers[..lost], &keys);
        }
        found
            .disk_layers
            .extend(layers.iter().map(convert::disk_layer));

        for sha256 in files {
            let is_known = images.iter().any(|image| image.has_blob(&sha256));
            if is_known && !self.is_lost(state, sha256).await {
                found.files.push(hex(&sha256));
            }
        }
        Ok(found)
    }

    async fn first_lost(&self, state: &State, layers: &[DiskLayer]) -> Option<usize> {
        for (position, layer) in layers.iter().enumerate() {
            for blob in blobs_of(layer) {
                if self.is_lost(state, blob.sha256).await {
                    return Some(position);
                }
            }
        }
        None
    }

    /// True if neither another node nor the bucket should have a file, and this node has no intact copy.
    /// The import then replaces it.
    async fn is_lost(&self, state: &State, sha256: [u8; 32]) -> bool {
        let is_here = self.storage.open_file(FileName::Image(sha256)).is_ok();
        if is_here && !self.storage.is_damaged(sha256).await {
            return false;
        }

        let file = BucketFile::Image(sha256);
        let is_in_bucket = state
            .bucket
            .as_ref()
            .is_some_and(|bucket| bucket.files.contains_key(&file));
        let holders = state.holders_of_blob(&sha256);
        !is_in_bucket && holders.iter().all(|node| *node == self.cluster.here())
    }

    pub async fn open_outline(
        &self,
        state: &State,
        owner: &str,
        sha256: &str,
    ) -> Result<File, ApiError> {
        let sha256 = parse_hash("sha256", sha256)?;
        let found = images_of(state, owner).into_iter().find_map(|image| {
            let mut origins = image.disk_layers().iter().flat_map(|layer| &layer.origin);
            Some((
                image,
                origins.find(|origin| origin.outline.sha256 == sha256)?,
            ))
        });
        let (image, origin) = found.ok_or_else(|| unknown(&sha256))?;

        let pin = self.storage.pins.pin();
        self.fetch(image, &origin.outline, &pin).await?;
        self.storage
            .open_file(FileName::Image(sha256))
            .map_err(|error| ApiError::Internal(format!("the outline cannot be read: {error}")))
    }

    /// Returns the files that `header` names as known. They are then on this node.
    pub async fn take(
        &self,
        state: &State,
        owner: &str,
        header: &ImportImageHeader,
        pin: &FilePin,
    ) -> Result<UploadedFiles, ApiError> {
        let images = images_of(state, owner);
        let mut files = UploadedFiles::default();

        if !header.known_kernel.is_empty() {
            let sha256 = parse_hash("knownKernel", &header.known_kernel)?;
            files.kernel = Some(
                self.take_file(&images, |image| &image.kernel, sha256, pin)
                    .await?,
            );
        }
        if !header.known_initrd.is_empty() {
            let sha256 = parse_hash("knownInitrd", &header.known_initrd)?;
            files.initrd = Some(
                self.take_file(&images, |image| &image.initrd, sha256, pin)
                    .await?,
            );
        }

        let hashes = parse_hashes("knownDiskLayers", &header.known_disk_layers)?;
        if let Some(top) = hashes.last() {
            let image = images
                .iter()
                .find(|image| begins_with(image, &hashes))
                .ok_or_else(|| unknown(top))?;
            files.disk_layers = image.disk_layers()[..hashes.len()].to_vec();
            for layer in &files.disk_layers {
                for blob in blobs_of(layer) {
                    self.fetch(image, blob, pin).await?;
                }
            }
        }
        Ok(files)
    }

    async fn take_file(
        &self,
        images: &[&Image],
        field: fn(&Image) -> &Option<Blob>,
        sha256: [u8; 32],
        pin: &FilePin,
    ) -> Result<Blob, ApiError> {
        for image in images {
            if let Some(blob) = field(image)
                && blob.sha256 == sha256
            {
                self.fetch(image, blob, pin).await?;
                return Ok(blob.clone());
            }
        }
        Err(unknown(&sha256))
    }

    /// A file that cannot be fetched counts as unknown, so that the client sends it.
    async fn fetch(&self, image: &Image, blob: &Blob, pin: &FilePin) -> Result<(), ApiError> {
        pin.add_blob(blob.sha256);
        let download = self.storage.ensure_blob(image, blob);
        self.uploads
            .while_there_is_room(download)
            .await?
            .map_err(|error| {
                tracing::warn!(error = %chain(&error), "an import cannot build on a known file");
                unknown(&blob.sha256)
            })
    }
}

fn images_of<'a>(state: &'a State, owner: &str) -> Vec<&'a Image> {
    let all = state.images.values().map(Arc::as_ref);
    all.filter(|image| image.ownership.owner == owner).collect()
}

/// Returns the layer with the last of `keys` that some image has, and the layers below it. Prefers short chains, and then
/// older images, so that all imports choose the same files.
fn best_chain<'a>(images: &[&'a Image], keys: &[[u8; 32]]) -> &'a [DiskLayer] {
    let ranks: BTreeMap<_, usize> = keys.iter().zip(1..).collect();
    let mut best: &[DiskLayer] = &[];
    let mut best_rank = 0;
    for layers in images.iter().map(|image| image.disk_layers()) {
        for (position, layer) in layers.iter().enumerate() {
            let rank = layer
                .origin
                .as_ref()
                .and_then(|origin| ranks.get(&origin.key));
            if let Some(&rank) = rank
                && (rank > best_rank || rank == best_rank && position + 1 < best.len())
            {
                best = &layers[..=position];
                best_rank = rank;
            }
        }
    }
    best
}

/// Cuts a chain off above its last layer that has one of `keys`.
fn up_to_last_of<'a>(layers: &'a [DiskLayer], keys: &[[u8; 32]]) -> &'a [DiskLayer] {
    let last = layers.iter().rposition(|layer| {
        layer
            .origin
            .as_ref()
            .is_some_and(|origin| keys.contains(&origin.key))
    });
    last.map_or(&[], |last| &layers[..=last])
}

/// True if the lowest layers of an image have these hashes, and an import can build on them.
fn begins_with(image: &Image, hashes: &[[u8; 32]]) -> bool {
    let Some(lowest @ [.., top]) = image.disk_layers().get(..hashes.len()) else {
        return false;
    };
    top.origin.is_some() && lowest.iter().map(|layer| &layer.blob.sha256).eq(hashes)
}

fn blobs_of(layer: &DiskLayer) -> Vec<&Blob> {
    let outline = layer.origin.iter().map(|origin| &origin.outline);
    outline.chain([&layer.blob]).collect()
}

fn parse_hashes(field: &'static str, texts: &[String]) -> Result<Vec<[u8; 32]>, ApiError> {
    if texts.len() > MAX_HASHES {
        return Err(invalid(
            field,
            &format!("must have at most {MAX_HASHES} entries"),
        ));
    }
    texts.iter().map(|text| parse_hash(field, text)).collect()
}

fn unknown(sha256: &[u8; 32]) -> ApiError {
    ApiError::Rejected(Rejection::NotFound {
        kind: ObjectKind::Layer,
        name: hex(sha256),
    })
}

//! Reads and writes the manifests and blobs of artifacts that are no images. Blobs must fit into memory.

use bytes::Bytes;
use futures::TryStreamExt as _;
use oci_client::{
    Reference, RegistryOperation, errors::OciDistributionError, manifest::OCI_IMAGE_MEDIA_TYPE,
};

use super::{
    errors::ImageError,
    registry::{Connection, Login},
};
use crate::http;

/// A repository, and one reference in it. Each request is repeated while its errors may pass.
pub struct Repository(Connection);

impl Repository {
    pub async fn open(reference: &str, login: &Login, pushes: bool) -> Result<Self, ImageError> {
        let operation = if pushes {
            RegistryOperation::Push
        } else {
            RegistryOperation::Pull
        };
        let image: Reference = reference.parse()?;
        repeat(async || Connection::open(&image, false, login, operation).await)
            .await
            .map(Self)
    }

    /// The manifest that the reference had when it was opened. Empty if it had none.
    pub fn manifest(&self) -> &[u8] {
        &self.0.top
    }

    /// The last part of the repository's name, and the tag.
    pub fn name(&self) -> (&str, Option<&str>) {
        (
            self.0
                .image
                .repository()
                .rsplit('/')
                .next()
                .unwrap_or_default(),
            self.0.image.tag(),
        )
    }

    pub async fn tags(&self) -> Result<Vec<String>, ImageError> {
        Ok(self
            .0
            .client
            .list_tags(&self.0.image, &self.0.login, None, None)
            .await?
            .tags)
    }

    pub async fn manifest_of(&self, tag: String) -> Result<Vec<u8>, ImageError> {
        let image = Reference::with_tag(
            self.0.image.registry().into(),
            self.0.image.repository().into(),
            tag,
        );
        repeat(async || self.0.document(&image).await).await
    }

    pub async fn has_blob(&self, digest: &str) -> Result<bool, ImageError> {
        repeat(async || Ok(self.0.client.blob_exists(&self.0.image, digest).await?)).await
    }

    /// Downloads a blob of `size` bytes. The library compares it with its digest.
    pub async fn blob(&self, digest: &str, size: usize) -> Result<Bytes, ImageError> {
        repeat(async || {
            let mut stream = match self.0.client.pull_blob_stream(&self.0.image, digest).await {
                Err(_) if !self.has_blob(digest).await? => {
                    return Err(ImageError::LostBlob(digest.to_owned()));
                }
                Err(OciDistributionError::DigestError(_)) => {
                    return Err(ImageError::AlteredBlob(digest.to_owned()));
                }
                opened => opened?.stream,
            };
            let mut blob = Vec::with_capacity(size);
            loop {
                match stream.try_next().await {
                    Ok(Some(bytes)) if blob.len() + bytes.len() <= size => {
                        blob.extend_from_slice(&bytes)
                    }
                    Ok(None) if blob.len() == size => return Ok(blob.into()),
                    Err(error) if blob.len() < size => return Err(ImageError::Interrupted(error)),
                    _ => return Err(ImageError::AlteredBlob(digest.to_owned())),
                }
            }
        })
        .await
    }

    pub async fn push_blob(&self, digest: &str, blob: &Bytes) -> Result<(), ImageError> {
        repeat(async || {
            Ok(self
                .0
                .client
                .push_blob(&self.0.image, blob.clone(), digest)
                .await?)
        })
        .await
        .map(drop)
    }

    pub async fn push_manifest(&self, manifest: &[u8]) -> Result<(), ImageError> {
        let kind = || reqwest::header::HeaderValue::from_static(OCI_IMAGE_MEDIA_TYPE);
        repeat(async || {
            Ok(self
                .0
                .client
                .push_manifest_raw(&self.0.image, manifest.to_vec(), kind())
                .await?)
        })
        .await
        .map(drop)
    }
}

async fn repeat<T>(attempt: impl AsyncFn() -> Result<T, ImageError>) -> Result<T, ImageError> {
    http::repeat(ImageError::may_pass, attempt).await
}

//! Reads and writes the manifests and blobs of artifacts that are no images. Blobs must fit into memory.

use bytes::Bytes;
use oci_spec::distribution::Reference;
use reqwest::{Method, Url, header};
use serde::Deserialize;

use super::{
    connection::{Access, Connection, Request, Warn, read_document},
    errors::ImageError,
    login::Login,
};
use crate::{digest, http};

/// A repository, and one reference in it. Each request is repeated while its errors may pass.
pub struct Repository(Connection);

#[derive(Deserialize)]
struct TagList {
    tags: Option<Vec<String>>,
}

impl Repository {
    pub async fn open(
        reference: &str,
        login: &Login,
        access: Access,
        warn: Warn,
    ) -> Result<Self, ImageError> {
        let image: Reference = reference.parse()?;
        repeat(async || Connection::open(&image, false, login, access, warn).await)
            .await
            .map(Self)
    }

    /// The digest or the tag of the reference.
    pub fn version(&self) -> &str {
        self.0.version()
    }

    /// The last part of the repository's name, and the tag.
    pub fn name(&self) -> (&str, Option<&str>) {
        let image = &self.0.image;
        let name = image.repository().rsplit('/').next().unwrap_or_default();
        (name, image.tag())
    }

    pub async fn tags(&self) -> Result<Vec<String>, ImageError> {
        let request = self.0.request(Method::GET, "tags/list");
        let document = repeat(async || read_document(self.0.send(&request).await?).await).await?;
        let list: TagList = serde_json::from_slice(&document)?;
        Ok(list.tags.unwrap_or_default())
    }

    /// Returns the manifest or index with this tag or digest.
    pub async fn manifest(&self, version: &str) -> Result<Vec<u8>, ImageError> {
        repeat(async || self.0.document(version).await).await
    }

    pub async fn has_blob(&self, digest: &str) -> Result<bool, ImageError> {
        let request = self.0.request(Method::HEAD, &format!("blobs/{digest}"));
        match repeat(async || self.0.send(&request).await).await {
            Ok(_) => Ok(true),
            // Some registries deny what does not exist yet. If the denial is real, the upload gets it with its reason.
            Err(
                ImageError::Unknown
                | ImageError::Denied(..)
                | ImageError::DeniedElsewhere(..)
                | ImageError::WrongLogin(_),
            ) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Downloads a blob of `size` bytes, and compares it with its digest.
    pub async fn blob(&self, digest: &str, size: usize) -> Result<Bytes, ImageError> {
        let request = self.0.request(Method::GET, &format!("blobs/{digest}"));
        let downloaded =
            repeat(async || Ok(http::body(self.0.send(&request).await?, size).await?)).await;

        match downloaded {
            Ok(Some(blob)) if digest::of(&blob) == digest => Ok(blob.into()),
            Ok(_) => Err(ImageError::AlteredBlob(digest.to_owned())),
            Err(ImageError::Unknown) => Err(ImageError::LostBlob(digest.to_owned())),
            Err(error) => Err(error),
        }
    }

    pub async fn push_blob(&self, digest: &str, blob: &Bytes) -> Result<(), ImageError> {
        repeat(async || {
            let mut url = self.begin_upload().await?;
            url.query_pairs_mut().append_pair("digest", digest);

            let request = Request {
                method: Method::PUT,
                url,
                header: Some((header::CONTENT_TYPE, "application/octet-stream".to_owned())),
                body: Some(blob.clone()),
            };
            self.0.send(&request).await.map(drop)
        })
        .await
    }

    /// Returns where to send a blob.
    async fn begin_upload(&self) -> Result<Url, ImageError> {
        let request = Request {
            body: Some(Bytes::new()),
            ..self.0.request(Method::POST, "blobs/uploads/")
        };
        let answer = self.0.send(&request).await?;

        let location = answer.headers().get(header::LOCATION);
        location
            .and_then(|location| answer.url().join(location.to_str().ok()?).ok())
            .ok_or(ImageError::Protocol("an upload has no location"))
    }

    /// Stores a manifest or an index under a tag, or under its digest.
    pub async fn push_manifest(
        &self,
        version: &str,
        media_type: &str,
        document: &[u8],
    ) -> Result<(), ImageError> {
        let request = Request {
            header: Some((header::CONTENT_TYPE, media_type.to_owned())),
            body: Some(Bytes::copy_from_slice(document)),
            ..self.0.request(Method::PUT, &format!("manifests/{version}"))
        };
        repeat(async || self.0.send(&request).await.map(drop)).await
    }
}

async fn repeat<T>(attempt: impl AsyncFn() -> Result<T, ImageError>) -> Result<T, ImageError> {
    http::repeat(ImageError::may_pass, attempt).await
}

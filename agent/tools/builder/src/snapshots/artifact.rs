//! An archive as an OCI artifact: its manifest is the configuration, and each segment is a layer. Registries limit the
//! layers of an OCI manifest, so a large archive becomes an index of several.

use std::{collections::BTreeMap, num::NonZeroUsize};

use archive::{
    manifest::{self, SEGMENT_PARTS},
    record::{MAX_PART, VERSION},
};
use client::failure::Failure;
use container::{
    digest,
    image::{INDEX_TYPE, MANIFEST_TYPE, Repository},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::import::advised;

const LAYER_TYPE: &str = "application/vnd.forkypig.snapshot.segment.v1+zstd";
/// The annotation with the name of a layer's segment.
const SEGMENT: &str = "org.forkypig.segment";
/// Limit for the layers of all manifests: more than the largest archive has segments.
const MAX_LAYERS: usize = 1 << 19;

/// The media type of the configuration, for a version of the format.
fn config_type(version: u32) -> String {
    format!("application/vnd.forkypig.snapshot.config.v{version}+json")
}

#[derive(Deserialize)]
struct Index {
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
pub struct Artifact {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    media_type: String,
    pub digest: String,
    pub size: usize,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    annotations: BTreeMap<String, String>,
}

impl Descriptor {
    /// Describes a segment, or else the configuration.
    pub fn of(blob: &[u8], segment: Option<String>) -> Self {
        Self {
            media_type: if segment.is_some() {
                LAYER_TYPE.to_owned()
            } else {
                config_type(manifest::version_of(blob))
            },
            digest: digest::of(blob),
            size: blob.len(),
            annotations: segment
                .map(|name| (SEGMENT.to_owned(), name))
                .into_iter()
                .collect(),
        }
    }

    pub fn segment(&self) -> &str {
        self.annotations.get(SEGMENT).map_or("", String::as_str)
    }

    fn is_valid(&self, most: usize) -> bool {
        let digits = self.digest.strip_prefix(digest::PREFIX).unwrap_or_default();
        self.size <= most
            && digits.len() == 64
            && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

impl Artifact {
    /// Reads the artifact whose manifest or index is `top`.
    pub async fn fetch(repository: &Repository, top: &[u8]) -> Result<Self, Failure> {
        let manifests = serde_json::from_slice::<Index>(top)
            .map(|index| index.manifests)
            .unwrap_or_default();
        let Some((first, others)) = manifests.split_first() else {
            return Self::parse(top);
        };

        let mut artifact = Self::fetch_part(repository, first).await?;
        for other in others {
            let part = Self::fetch_part(repository, other).await?;
            artifact.layers.extend(part.layers);
            if part.config.digest != artifact.config.digest || artifact.layers.len() > MAX_LAYERS {
                return Err(Failure::refused(
                    "the manifests of this index are not the parts of one snapshot",
                    "pull one of them by its digest",
                ));
            }
        }
        Ok(artifact)
    }

    async fn fetch_part(repository: &Repository, manifest: &Descriptor) -> Result<Self, Failure> {
        Self::parse(
            &repository
                .manifest(&manifest.digest)
                .await
                .map_err(advised)?,
        )
    }

    fn parse(json: &[u8]) -> Result<Self, Failure> {
        let Some(artifact) = serde_json::from_slice::<Self>(json).ok().filter(|one| {
            (1..=VERSION).any(|version| one.config.media_type == config_type(version))
        }) else {
            return Err(Failure::refused(
                "this is not a snapshot that this version can read",
                "for a container image, use `fpagent image import NAME docker://…`",
            ));
        };

        let max_layer_bytes = SEGMENT_PARTS as usize * MAX_PART;
        let is_valid = artifact.config.is_valid(manifest::MAX_BYTES)
            && artifact
                .layers
                .iter()
                .all(|layer| layer.is_valid(max_layer_bytes));
        if !is_valid {
            return Err(Failure::refused(
                "the artifact has a layer that is too large, or an invalid digest",
                "",
            ));
        }
        Ok(artifact)
    }

    /// Stores manifests of at most `max_layers`, and sets the tag. Returns the digest of what the tag names.
    pub async fn publish(
        &self,
        repository: &Repository,
        max_layers: NonZeroUsize,
    ) -> Result<String, Failure> {
        if self.layers.len() <= max_layers.get() {
            return tag(repository, MANIFEST_TYPE, &self.manifest(&self.layers)).await;
        }

        let mut manifests = Vec::new();
        for layers in self.layers.chunks(max_layers.get()) {
            let manifest = self.manifest(layers);
            let descriptor = Descriptor {
                media_type: MANIFEST_TYPE.to_owned(),
                ..Descriptor::of(manifest.as_bytes(), None)
            };
            repository
                .push_manifest(&descriptor.digest, MANIFEST_TYPE, manifest.as_bytes())
                .await
                .map_err(advised)?;
            manifests.push(descriptor);
        }

        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests});
        tag(repository, INDEX_TYPE, &index.to_string()).await
    }

    fn manifest(&self, layers: &[Descriptor]) -> String {
        json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": self.config, "layers": layers}).to_string()
    }

    pub fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.size as u64).sum()
    }
}

async fn tag(repository: &Repository, media_type: &str, document: &str) -> Result<String, Failure> {
    repository
        .push_manifest(repository.version(), media_type, document.as_bytes())
        .await
        .map_err(advised)?;
    Ok(digest::of(document.as_bytes()))
}

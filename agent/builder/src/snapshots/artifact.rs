//! An archive as an OCI artifact: its manifest is the configuration, and each segment is a layer.

use std::collections::BTreeMap;

use archive::{
    manifest::{self, SEGMENT_PARTS},
    record::MAX_PART,
};
use client::failure::Failure;
use container::digest;
use serde::{Deserialize, Serialize};
use serde_json::json;

const CONFIG_TYPE: &str = "application/vnd.forkypig.snapshot.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.forkypig.snapshot.segment.v1+zstd";
/// The annotation with the name of a layer's segment.
const SEGMENT: &str = "org.forkypig.segment";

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
                LAYER_TYPE
            } else {
                CONFIG_TYPE
            }
            .to_owned(),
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
    pub fn parse(json: &[u8]) -> Result<Self, Failure> {
        let Some(artifact) = serde_json::from_slice::<Self>(json)
            .ok()
            .filter(|one| one.config.media_type == CONFIG_TYPE)
        else {
            return Err(Failure::refused(
                "this is not a snapshot that this version can read",
                "for a container image, use `fpagent image import NAME docker://…`",
            ));
        };
        match artifact.config.is_valid(manifest::MAX_BYTES)
            && artifact
                .layers
                .iter()
                .all(|layer| layer.is_valid(SEGMENT_PARTS as usize * MAX_PART))
        {
            true => Ok(artifact),
            false => Err(Failure::refused(
                "the artifact has a layer that is too large, or an invalid digest",
                "",
            )),
        }
    }

    pub fn encode(&self) -> String {
        let kind = "application/vnd.oci.image.manifest.v1+json";
        json!({"schemaVersion": 2, "mediaType": kind, "config": self.config, "layers": self.layers})
            .to_string()
    }

    pub fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.size as u64).sum()
    }
}

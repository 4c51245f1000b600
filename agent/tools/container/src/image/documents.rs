//! The fields that are needed of the JSON documents of an image. Docker's and OCI's formats agree on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use guest::container::Config;
use oci_spec::distribution::Reference;
use serde::{Deserialize, de::DeserializeOwned};

use super::errors::ImageError;

/// The annotation that holds the tag of a manifest in an OCI layout.
const ANNOTATION_REF_NAME: &str = "org.opencontainers.image.ref.name";

pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, ImageError> {
    Ok(serde_json::from_slice(text)?)
}

/// Refers to a document or a layer.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Descriptor {
    pub digest: String,
    pub size: u64,
    platform: Option<Platform>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Descriptor {
    fn tag(&self) -> Option<&str> {
        Some(self.annotations.as_ref()?.get(ANNOTATION_REF_NAME)?)
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct Platform {
    os: String,
    architecture: String,
    variant: Option<String>,
}

impl Platform {
    pub fn is_amd64(&self) -> bool {
        self.os == "linux" && self.architecture == "amd64"
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.os, self.architecture)
    }
}

/// Lists images by tag or by platform.
#[derive(Debug, Deserialize)]
pub(super) struct Index {
    #[serde(default)]
    pub manifests: Vec<Descriptor>,
}

impl Index {
    /// Keeps the images with `tag`. Without it, the index must have at most one tag.
    pub fn tagged(mut self, tag: Option<&str>) -> Result<Self, ImageError> {
        let tags = self.manifests.iter().filter_map(Descriptor::tag);
        let tags: BTreeSet<_> = tags.map(str::to_owned).collect();
        self.manifests.retain(|one| match tag {
            Some(_) => one.tag() == tag,
            None => tags.len() <= 1,
        });
        if self.manifests.is_empty() {
            Err(ImageError::Tags(tags.into_iter().collect()))
        } else {
            Ok(self)
        }
    }

    /// Selects the image for amd64 that needs the fewest features of the processor.
    pub fn for_amd64(&self) -> Result<Descriptor, ImageError> {
        let fitting = self
            .manifests
            .iter()
            .filter(|one| one.platform.as_ref().is_none_or(Platform::is_amd64));
        let best = fitting.min_by_key(|one| one.platform.as_ref()?.variant.clone());
        best.cloned().ok_or_else(|| {
            let platforms = self.manifests.iter().flat_map(|one| &one.platform);
            // Attestations are listed as images for the platform "unknown".
            let known = platforms.filter(|platform| platform.os != "unknown");
            ImageError::Platform(known.map(Platform::to_string).collect())
        })
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Manifest {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ImageConfig {
    #[serde(flatten)]
    pub platform: Platform,
    pub config: Option<Config>,
    pub rootfs: RootFs,
}

#[derive(Debug, Deserialize)]
pub(super) struct RootFs {
    pub diff_ids: Vec<String>,
}

/// An image in `manifest.json` of `docker save`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Saved {
    pub config: String,
    pub layers: Vec<String>,
    repo_tags: Option<Vec<String>>,
}

impl Saved {
    /// Selects the image with `tag`, or the only image.
    pub fn tagged(mut all: Vec<Self>, tag: Option<&str>) -> Result<Self, ImageError> {
        let known = all.iter().flat_map(Self::tags).cloned().collect();
        if let Some(tag) = tag {
            let reference: Reference = tag.parse()?;
            all.retain(|image| image.is_tagged(&reference));
        }
        match <[Self; 1]>::try_from(all) {
            Ok([only]) => Ok(only),
            Err(_) => Err(ImageError::Tags(known)),
        }
    }

    fn tags(&self) -> &[String] {
        self.repo_tags.as_deref().unwrap_or_default()
    }

    fn is_tagged(&self, reference: &Reference) -> bool {
        self.tags()
            .iter()
            .any(|tag| tag.parse().is_ok_and(|tag: Reference| tag == *reference))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn index(images: &[(&str, &str, Option<&str>)]) -> Index {
        let one = |(number, (tag, architecture, variant)): (usize, &(&str, &str, Option<&str>))| {
            json!({
                "digest": "", "size": number,
                "platform": {"os": "linux", "architecture": architecture, "variant": variant},
                "annotations": {ANNOTATION_REF_NAME: tag},
            })
        };
        let all: Vec<_> = images.iter().enumerate().map(one).collect();
        serde_json::from_value(json!({ "manifests": all })).unwrap()
    }

    #[test]
    fn an_image_is_selected_by_tag_and_platform() {
        let images = [
            ("a", "arm64", None),
            ("a", "amd64", Some("v3")),
            ("a", "amd64", None),
            ("b", "arm64", None),
        ];
        let select = |images, tag| index(images).tagged(tag)?.for_amd64();
        assert_eq!(select(&images, Some("a")).unwrap().size, 2);
        assert_eq!(select(&images[..3], None).unwrap().size, 2);
        assert!(matches!(
            select(&images, Some("b")),
            Err(ImageError::Platform(_))
        ));
        assert!(matches!(
            select(&images, Some("c")),
            Err(ImageError::Tags(_))
        ));
        assert!(matches!(select(&images, None), Err(ImageError::Tags(_))));
    }
}

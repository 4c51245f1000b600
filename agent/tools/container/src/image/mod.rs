//! Finds a container image in a registry, a folder or an archive.

mod cache;
mod connection;
mod documents;
mod errors;
mod files;
mod login;
mod registry;
mod repository;
mod save;

use std::{ops::Range, path::PathBuf};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use guest::container::Config;

use self::{
    documents::{Descriptor, ImageConfig, Index, Manifest, Saved, parse},
    files::ImageArchive,
    registry::Registry,
};
use crate::{digest, scratch::Scratch};

pub use self::{
    cache::file_digest,
    connection::{Access, INDEX_TYPE, MANIFEST_TYPE, Warn},
    errors::ImageError,
    files::Blob,
    login::Login,
    registry::Pull,
    repository::Repository,
    save::{full_name, save},
};

/// Number of layers that are downloaded at a time.
const DOWNLOADS: usize = 3;
/// Limit for indexes that lead to further indexes.
const NESTING: usize = 4;

/// Where an image is. The text form is that of containers-transports(5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// `docker://[REGISTRY/]NAME[:TAG][@DIGEST]`
    Registry(String),
    /// `oci:DIR[:TAG]` or `oci-archive:FILE[:TAG]`
    Layout(PathBuf, Option<String>),
    /// `docker-archive:FILE[:NAME:TAG]`
    Saved(PathBuf, Option<String>),
}

impl Location {
    /// Returns `None` if the text has none of the prefixes.
    pub fn parse(text: &str) -> Option<Self> {
        let (transport, rest) = text.split_once(':')?;
        let (path, tag) = match rest.split_once(':') {
            Some((path, tag)) => (path.into(), Some(tag.to_owned())),
            None => (rest.into(), None),
        };
        match transport {
            "docker" => Some(Self::Registry(rest.strip_prefix("//")?.to_owned())),
            "oci" | "oci-archive" => Some(Self::Layout(path, tag)),
            "docker-archive" => Some(Self::Saved(path, tag)),
            _ => None,
        }
    }
}

/// A layer on this machine.
#[derive(Debug)]
pub struct Layer {
    /// The position in its image, from 1.
    pub number: usize,
    /// A tar archive, which may be compressed.
    pub blob: Blob,
    /// The digest that the archive must have without compression.
    pub digest: String,
}

/// An image whose layers were not read yet. The default is the empty image.
#[derive(Default)]
pub struct Image {
    /// The digest of the configuration, which covers the layers.
    pub id: String,
    /// How the image is run.
    pub config: Config,
    /// The whole configuration, as the image has it.
    pub document: Vec<u8>,
    digests: Vec<String>,
    blobs: Blobs,
}

enum Blobs {
    Local(Vec<Blob>),
    Remote(Box<Registry>, Vec<Descriptor>),
}

impl Default for Blobs {
    fn default() -> Self {
        Self::Local(Vec::new())
    }
}

impl Image {
    /// Reads the description of an image for Linux on amd64.
    pub async fn find(
        location: &Location,
        pull: &Pull,
        scratch: &Scratch,
    ) -> Result<Self, ImageError> {
        match location {
            Location::Registry(reference) => {
                let (registry, top) = Registry::open(reference, pull, scratch).await?;
                let manifest = resolve(top, async |next| registry.manifest(next).await).await?;
                let config = registry.download(&manifest.config, scratch).await?;
                Self::new(&config, Blobs::Remote(registry.into(), manifest.layers))
            }
            Location::Layout(path, tag) => {
                let files = ImageArchive::open(path, scratch)?;
                let index: Index = parse(&files.find("index.json")?.document()?)?;
                let read = async |next: &Descriptor| Ok(files.blob(next)?.document()?);
                let top = read(&index.tagged(tag.as_deref())?.for_amd64()?).await?;
                let manifest = resolve(top, read).await?;
                let layers = manifest.layers.iter().map(|layer| files.blob(layer));
                let layers = Blobs::Local(layers.collect::<Result<_, _>>()?);
                Self::new(&files.blob(&manifest.config)?, layers)
            }
            Location::Saved(path, tag) => {
                let files = ImageArchive::open(path, scratch)?;
                let all = parse(&files.find("manifest.json")?.document()?)?;
                let saved = Saved::tagged(all, tag.as_deref())?;
                let layers = saved.layers.iter().map(|layer| files.find(layer));
                let layers = Blobs::Local(layers.collect::<Result<_, _>>()?);
                Self::new(&files.find(&saved.config)?, layers)
            }
        }
    }

    fn new(config: &Blob, blobs: Blobs) -> Result<Self, ImageError> {
        let text = config.document()?;
        let config: ImageConfig = parse(&text)?;
        if !config.platform.is_amd64() {
            return Err(ImageError::Platform(vec![config.platform.to_string()]));
        }
        let count = match &blobs {
            Blobs::Local(layers) => layers.len(),
            Blobs::Remote(_, layers) => layers.len(),
        };
        if count != config.rootfs.diff_ids.len() {
            return Err(ImageError::Damaged(
                "its manifest and its configuration list different layers",
            ));
        }
        Ok(Self {
            id: digest::of(&text),
            config: config.config.unwrap_or_default(),
            document: text,
            digests: config.rootfs.diff_ids,
            blobs,
        })
    }

    /// The digests of the layers without compression, the lowest first.
    pub fn digests(&self) -> &[String] {
        &self.digests
    }

    /// The bytes of each layer as it is stored, which is usually compressed.
    pub fn sizes(&self) -> Vec<u64> {
        match &self.blobs {
            Blobs::Local(layers) => layers.iter().map(|layer| layer.size).collect(),
            Blobs::Remote(_, layers) => layers.iter().map(|layer| layer.size).collect(),
        }
    }

    /// The bytes that [`Image::layers`] downloads.
    pub fn download_bytes(&self, range: Range<usize>) -> u64 {
        match &self.blobs {
            Blobs::Local(_) => 0,
            Blobs::Remote(_, layers) => layers[range]
                .iter()
                .map(|layer| layer.size)
                .fold(0, u64::saturating_add),
        }
    }

    /// Returns some layers, the lowest first. Downloads those of a registry.
    pub async fn layers(
        &self,
        range: Range<usize>,
        scratch: &Scratch,
    ) -> Result<Vec<Layer>, ImageError> {
        scratch.check_room(self.download_bytes(range.clone()))?;
        let blobs = match &self.blobs {
            Blobs::Local(layers) => layers[range.clone()].to_vec(),
            Blobs::Remote(registry, layers) => {
                let downloads = stream::iter(&layers[range.clone()])
                    .map(|layer| registry.download(layer, scratch));
                downloads.buffered(DOWNLOADS).try_collect().await?
            }
        };
        Ok(range
            .zip(blobs)
            .map(|(index, blob)| Layer {
                number: index + 1,
                blob,
                digest: self.digests[index].clone(),
            })
            .collect())
    }
}

/// Follows indexes to the manifest for amd64.
async fn resolve(
    mut document: Vec<u8>,
    read: impl AsyncFn(&Descriptor) -> Result<Vec<u8>, ImageError>,
) -> Result<Manifest, ImageError> {
    for _ in 0..NESTING {
        let index: Index = parse(&document)?;
        if index.manifests.is_empty() {
            return parse(&document);
        }
        document = read(&index.for_amd64()?).await?;
    }
    Err(ImageError::Damaged("its indexes lead to no manifest"))
}

//! Pushes snapshots to container registries, and pulls them. Neither stores anything on this machine.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    num::NonZeroUsize,
};

use archive::{manifest::Manifest, record::Record};
use bytes::Bytes;
use client::{ask, failure::Failure, progress::Progress, reach::Reach};
use container::{
    digest,
    image::{Access, Login, Repository},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use proto::v1::{
    ExportSnapshotRequest, GetSnapshotRequest, RegistryTransfer, export_snapshot_request::Selection,
};
use tokio::task::spawn_blocking;

use super::{
    artifact::{Artifact, Descriptor},
    calls::{self, Import},
};
use crate::{
    import::{advised, warn},
    work::refused,
};

/// Number of layers that are transferred at a time. Each is held in memory.
const AT_ONCE: usize = 4;
/// Default limit for the layers of one manifest. With the configuration, they are the 500 blobs that Amazon's ECR
/// takes.
pub const MAX_MANIFEST_LAYERS: NonZeroUsize = NonZeroUsize::new(499).unwrap();
/// Number of tags in which a push looks for its layers.
const SEARCHED_TAGS: usize = 20;

/// The tag is set last, so an interrupted push shows nothing. The next one finds the layers that have arrived.
pub async fn push(
    reach: &Reach,
    snapshot: &str,
    reference: &str,
    login: &Login,
    max_layers: NonZeroUsize,
) -> Result<RegistryTransfer, Failure> {
    check_names_registry(reference)?;

    let reading = Progress::spinner(format!("reading {snapshot}"));
    let snapshot = ask!(
        reach,
        snapshots.get_snapshot,
        GetSnapshotRequest {
            snapshot: snapshot.to_owned()
        }
    )?;
    let repository = Repository::open(reference, login, Access::Push, warn)
        .await
        .map_err(advised)?;
    let json = export(reach, &snapshot.id, Selection::ManifestOnly(true)).await?;
    let manifest = Manifest::parse(&json).map_err(refused)?;
    let known = known_layers(&repository, &manifest).await;
    let segments = manifest.segments();
    drop(reading);

    let uploader = Uploader {
        reach,
        snapshot: &snapshot.id,
        repository: &repository,
        known,
        progress: Progress::things("pushing layer", segments.len() as u64),
        moved_bytes: Cell::new(0),
    };
    let layers = stream::iter(segments)
        .map(|segment| uploader.layer(segment))
        .buffered(AT_ONCE)
        .inspect(|_| uploader.progress.another())
        .try_collect()
        .await?;
    let moved_bytes = uploader.moved_bytes.get();

    let artifact = Artifact {
        layers,
        config: uploader.upload(json, None).await?,
    };
    let digest = artifact.publish(&repository, max_layers).await?;
    Ok(RegistryTransfer {
        id: snapshot.id.clone(),
        name: snapshot.name.clone(),
        digest,
        total_bytes: artifact.bytes(),
        moved_bytes,
    })
}

fn check_names_registry(reference: &str) -> Result<(), Failure> {
    let host = reference.split_once('/').map_or("", |(host, _)| host);
    if !host.contains(['.', ':']) && host != "localhost" {
        // A typing error must not publish a machine's memory.
        return Err(Failure::usage(
            format!("{reference:?} names no registry"),
            "write REGISTRY/NAME:TAG, with docker.io for Docker Hub",
        ));
    }
    Ok(())
}

/// Reads a part of a snapshot's archive into memory.
async fn export(reach: &Reach, snapshot: &str, selection: Selection) -> Result<Bytes, Failure> {
    let request = ExportSnapshotRequest {
        snapshot: snapshot.to_owned(),
        selection: Some(selection),
        with_commands: false,
    };
    let parts = calls::export(reach, request).await?;
    parts
        .try_fold(Vec::new(), async |mut all, part| {
            all.extend_from_slice(&part.chunk);
            Ok(all)
        })
        .await
        .map(Bytes::from)
}

/// Sends the blobs of one snapshot that a repository lacks.
struct Uploader<'a> {
    reach: &'a Reach,
    snapshot: &'a str,
    repository: &'a Repository,
    /// Layers of earlier pushes, by segment.
    known: BTreeMap<String, Descriptor>,
    progress: Progress,
    moved_bytes: Cell<u64>,
}

impl Uploader<'_> {
    /// Returns the layer of a segment. Exports the segment only if no earlier layer can be used.
    async fn layer(&self, segment: String) -> Result<Descriptor, Failure> {
        if let Some(layer) = self.known.get(&segment)
            && self.is_stored(layer).await?
        {
            return Ok(layer.clone());
        }

        let selection = Selection::Segment(segment.clone());
        let blob = export(self.reach, self.snapshot, selection).await?;
        self.upload(blob, Some(segment)).await
    }

    async fn upload(&self, blob: Bytes, segment: Option<String>) -> Result<Descriptor, Failure> {
        let hashed = blob.clone();
        let layer = spawn_blocking(move || Descriptor::of(&hashed, segment))
            .await
            .map_err(refused)?;
        if self.is_stored(&layer).await? {
            return Ok(layer);
        }

        self.repository
            .push_blob(&layer.digest, &blob)
            .await
            .map_err(advised)?;
        let moved_bytes = self.moved_bytes.get() + blob.len() as u64;
        self.moved_bytes.set(moved_bytes);
        let size = units::show_size(moved_bytes);
        self.progress.say(format!("{size} sent; pushing layer"));
        Ok(layer)
    }

    async fn is_stored(&self, layer: &Descriptor) -> Result<bool, Failure> {
        self.repository
            .has_blob(&layer.digest)
            .await
            .map_err(advised)
    }
}

/// Finds the layers of earlier pushes that have segments of `manifest`. Tags that cannot be read only make a push
/// larger.
async fn known_layers(
    repository: &Repository,
    manifest: &Manifest,
) -> BTreeMap<String, Descriptor> {
    let mut tags = repository.tags().await.unwrap_or_default();
    // Registries do not say which tags are new. This order puts `v10` after `v9`.
    tags.sort_by_key(|tag| (Some(&**tag) == repository.name().1, tag.len(), tag.clone()));

    let segments = manifest.segments();
    let found = stream::iter(tags.split_off(tags.len().saturating_sub(SEARCHED_TAGS)))
        .map(|tag| reusable_layers(repository, manifest, &segments, tag))
        .buffered(AT_ONCE);
    let layers = found
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .flatten()
        .flatten();
    layers
        .map(|layer| (layer.segment().to_owned(), layer))
        .collect()
}

/// The layers of the artifact `tag` that are also valid for `manifest`, whose segments are `segments`.
async fn reusable_layers(
    repository: &Repository,
    manifest: &Manifest,
    segments: &BTreeSet<String>,
    tag: String,
) -> Option<Vec<Descriptor>> {
    let top = repository.manifest(&tag).await.ok()?;
    let Artifact { config, mut layers } = Artifact::fetch(repository, &top).await.ok()?;
    layers
        .iter()
        .find(|layer| segments.contains(layer.segment()))?;

    let earlier =
        Manifest::parse(&repository.blob(&config.digest, config.size).await.ok()?).ok()?;
    let new = manifest.segments_beyond(&earlier);
    layers.retain(|layer| !new.contains(layer.segment()));
    Some(layers)
}

/// Downloads only the layers that the node lacks. An empty `name` is made of the reference.
pub async fn pull(
    reach: &Reach,
    reference: &str,
    name: String,
    disk_only: bool,
    login: &Login,
) -> Result<RegistryTransfer, Failure> {
    let reading = Progress::spinner(format!(
        "comparing {reference} with the cluster's snapshots"
    ));
    let repository = Repository::open(reference, login, Access::Pull, warn)
        .await
        .map_err(advised)?;
    let top = repository
        .manifest(repository.version())
        .await
        .map_err(advised)?;
    let mut artifact = Artifact::fetch(&repository, &top).await?;
    let manifest =
        Record::Manifest(download(&repository, &artifact.config).await?.into()).encode()?;

    let name = if name.is_empty() {
        default_name(repository.name())
    } else {
        name
    };
    let mut import = Import::open(reach, name.clone(), disk_only).await?;
    let mut missing = BTreeSet::from_iter(import.offer(manifest).await?);
    let total_bytes = artifact.bytes();
    artifact
        .layers
        .retain(|layer| missing.remove(layer.segment()));
    drop(reading);

    let progress = Progress::bytes("pulling", artifact.bytes());
    let mut moved_bytes = 0;
    let layers = stream::iter(&artifact.layers)
        .map(|layer| download(&repository, layer))
        .buffer_unordered(AT_ONCE)
        .inspect_ok(|blob| {
            moved_bytes += blob.len() as u64;
            progress.at(moved_bytes);
        });
    let result = import
        .finish(layers.chain(stream::iter([Ok(Record::End.encode()?)])))
        .await?;

    let id = result
        .snapshot
        .map(|one| one.id)
        .or(result.image.map(|one| one.id))
        .unwrap_or_default();
    Ok(RegistryTransfer {
        id,
        name,
        digest: digest::of(&top),
        total_bytes,
        moved_bytes,
    })
}

async fn download(repository: &Repository, blob: &Descriptor) -> Result<Bytes, Failure> {
    repository
        .blob(&blob.digest, blob.size)
        .await
        .map_err(advised)
}

fn default_name((name, tag): (&str, Option<&str>)) -> String {
    let whole = tag
        .filter(|tag| *tag != "latest")
        .map_or_else(|| name.to_owned(), |tag| format!("{name}-{tag}"));
    format!("{whole:.63}")
        .to_lowercase()
        .replace(['_', '.'], "-")
}

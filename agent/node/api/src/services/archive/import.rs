//! Answers `ImportSnapshot`. One command records the snapshot with its images, after all files are in place.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    sync::Arc,
    time::Duration,
};

use archive::{
    BadArchive,
    manifest::{Key, Manifest},
    record::{Decoder, Record},
};
use client::failure::chain;
use common::{blocking::blocking, host::Host};
use domain::{Actor, Command, ImportImage, Snapshot, names};
use os::{failpoint, sizing::Sizing};
use proto::v1::{ImportSnapshotRequest, ImportSnapshotResponse};
use storage::{
    Storage,
    archive::{keys::key_of, staging::Staging},
    pins::FilePin,
    snapshots::files_of,
    transfer::{FileName, Until},
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout},
};
use tonic::{Status, Streaming};

use super::{command::Draft, image_files::ImageFiles};
use crate::{
    calls::{
        call::{DEFAULT_TIMEOUT, new_request_key},
        cluster_access::ClusterAccess,
        disk_space::has_room,
        steps::CommandLines,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
    services::{
        image::upload::{Uploads, write_failed},
        snapshot::{SnapshotApi, saving::SYNC_TIMEOUT},
    },
};

/// Time limit for a client that sends nothing.
const IDLE: Duration = Duration::from_secs(3600);
/// Number of local files in which the parts of one file are looked for.
const SIMILAR: usize = 8;

from_node! {
    /// Takes archives.
    SnapshotImporter {
        cluster: ClusterAccess,
        host: Arc<Host>,
        storage: Arc<Storage>,
        uploads: Uploads,
        image_files: ImageFiles,
        snapshots: SnapshotApi,
    }
}

pub struct ImportCall {
    pub by: Actor,
    pub author: String,
    pub first: ImportSnapshotRequest,
    pub requests: Streaming<ImportSnapshotRequest>,
    pub answers: mpsc::Sender<Result<ImportSnapshotResponse, Status>>,
}

struct Records {
    requests: Streaming<ImportSnapshotRequest>,
    decoder: Decoder,
    /// True once the input has ended too early.
    is_interrupted: bool,
}

impl Records {
    async fn next(&mut self) -> Result<Record, ApiError> {
        loop {
            if let Some(record) = self.decoder.take().map_err(failed)? {
                return Ok(record);
            }
            let Ok(Ok(Some(request))) = timeout(IDLE, self.requests.message()).await else {
                self.is_interrupted = true;
                return Err(failed(BadArchive::Truncated));
            };
            self.decoder.push(&request.chunk);
        }
    }

    /// Reads the first record. Returns the manifest and its JSON.
    async fn manifest(&mut self) -> Result<(Manifest, Vec<u8>), ApiError> {
        let Record::Manifest(json) = self.next().await? else {
            return Err(failed(BadArchive::Foreign));
        };
        blocking(|| Ok((Manifest::parse(&json)?, json)))
            .await
            .map_err(failed)
    }
}

impl SnapshotImporter {
    pub async fn import(&self, call: ImportCall) -> Result<ImportSnapshotResponse, ApiError> {
        let ImportCall {
            by,
            author,
            first,
            requests,
            answers,
        } = call;
        let mut records = Records {
            requests,
            decoder: Decoder::default(),
            is_interrupted: false,
        };
        records.decoder.push(&first.chunk);
        let (manifest, json) = records.manifest().await?;
        let name = snapshot_name(&first.name, &manifest)?;

        let pin = self.storage.pins.pin();
        let blobs = self.image_files.known(&by, &manifest, &pin).await;
        let mut draft = Draft {
            name,
            owner: by.owner.clone(),
            author,
            node: self.cluster.here(),
            blobs,
        };
        let keys = self.admit(&by, &draft, &manifest, first.disk_only).await?;

        let similar = self.similar_files(&by, &keys, manifest.since).await;
        let layout = self.host.engine.layout.clone();
        let owner = by.owner.clone();
        let staging = Arc::new(
            blocking(move || Staging::open(&layout, &owner, &json, manifest, &keys))
                .await
                .map_err(failed)?,
        );

        let imported = async {
            self.request_missing(&staging, similar, &answers).await?;
            failpoint::reached("import.planned");

            self.receive(&mut records, &staging).await?;
            failpoint::reached("import.received");

            self.image_files
                .keep(&mut draft.blobs, &staging, &pin)
                .await?;
            failpoint::reached("import.images-kept");

            if first.disk_only {
                self.record_image(&by, &draft, &staging, &pin).await
            } else {
                self.record_snapshot(&by, &draft, &staging).await
            }
        }
        .await;

        // An interrupted import keeps its folder, so that the next attempt can continue.
        if !records.is_interrupted
            && let Err(error) = blocking(move || staging.remove()).await
        {
            tracing::warn!(%error, "cannot delete the directory of an import");
        }
        drop(pin);
        self.storage.left_over.notify_one();
        imported
    }

    /// Refuses what would be refused at the end. Returns the files to collect.
    async fn admit(
        &self,
        by: &Actor,
        draft: &Draft,
        manifest: &Manifest,
        is_disk_only: bool,
    ) -> Result<BTreeSet<Key>, ApiError> {
        let mut keys = if is_disk_only {
            self.try_out_image(by, draft, manifest)?;
            manifest
                .image_files()
                .chain(manifest.disk.iter().copied())
                .collect()
        } else {
            self.try_out_snapshot(by, draft, manifest)?;
            BTreeSet::from_iter(manifest.files.keys().copied())
        };

        keys.retain(|key| !draft.blobs.contains_key(key));
        let is_stacked = is_disk_only && ImageFiles::can_stack(manifest);
        self.check_disk_space(manifest, &keys, is_stacked).await?;
        Ok(keys)
    }

    fn try_out_image(
        &self,
        by: &Actor,
        draft: &Draft,
        manifest: &Manifest,
    ) -> Result<(), ApiError> {
        if manifest.disk.is_empty() && manifest.image.disk.is_none() {
            return Err(invalid("diskOnly", "the snapshot has no disk"));
        }
        if !manifest.mounts.is_empty() {
            let problem =
                "would leave out the files of the snapshot's application layers: import all of it";
            return Err(invalid("diskOnly", problem));
        }
        if manifest
            .image
            .hardware
            .contains(&archive::manifest::PlainHardware::Cdrom)
        {
            let problem =
                "the snapshot has a CD: import all of it, and then use `fpagent image commit`";
            return Err(invalid("diskOnly", problem));
        }

        let mut command = ImportImage {
            name: draft.name.clone(),
            ..draft.image(manifest)
        };
        if let Some(disk) = &mut command.disk
            && !ImageFiles::can_stack(manifest)
        {
            disk.lower.clear();
        }
        self.cluster.try_out(by, None, command.into()).map(drop)
    }

    fn try_out_snapshot(
        &self,
        by: &Actor,
        draft: &Draft,
        manifest: &Manifest,
    ) -> Result<(), ApiError> {
        let command = draft.snapshot(&self.cluster.state(), manifest);
        self.cluster.try_out(by, None, command.into()).map(drop)
    }

    async fn check_disk_space(
        &self,
        manifest: &Manifest,
        keys: &BTreeSet<Key>,
        is_stacked: bool,
    ) -> Result<(), ApiError> {
        // The files of images are hashed with their holes, so their whole size is limited.
        let sparse: BTreeSet<Key> = manifest.snapshot_files().collect();
        let sizes = keys.iter().map(|key| {
            if sparse.contains(key) && !is_stacked {
                manifest.files[key].data_bytes
            } else {
                manifest.files[key].size
            }
        });
        let needed: u64 = sizes.sum();
        self.storage.room_requests.make_room(needed).await;

        let free = self
            .host
            .free_bytes()
            .map_err(failed)?
            .saturating_sub(self.host.reserves.disk);
        if needed > free {
            let [needed, free] = [needed, free].map(units::show_size);
            return Err(ApiError::DiskFull(format!(
                "the import needs {needed} of disk space, and node {} has {free}",
                self.host.name
            )));
        }
        Ok(())
    }

    /// Opens the files with these keys, of the snapshots that `by` may see. Fetches the snapshot with the stream `since`,
    /// or else the one that has most of them.
    async fn similar_files(
        &self,
        by: &Actor,
        keys: &BTreeSet<Key>,
        since: Option<Key>,
    ) -> BTreeMap<Key, Vec<File>> {
        let state = self.cluster.state();
        let mut related: Vec<_> = state
            .snapshots
            .values()
            .filter(|snapshot| snapshot.ownership.is_seen_by(by))
            .map(|snapshot| (Arc::clone(snapshot), files_with_keys(snapshot, keys)))
            .filter(|(_, files)| !files.is_empty())
            .collect();
        related.sort_by_key(|(snapshot, files)| {
            let stream = snapshot
                .content
                .as_ref()
                .map(|content| key_of(FileName::Stream(content.stream)));
            (
                stream == since,
                files.len(),
                snapshot.nodes.contains(&self.cluster.here()),
            )
        });

        let _pin = match related
            .last()
            .and_then(|(best, _)| Some((best.id, best.content.clone()?)))
        {
            Some((id, content)) => self.storage.obtain(id, &content, Until::Whole).await.ok(),
            None => None,
        };

        let mut similar = BTreeMap::<_, Vec<_>>::new();
        let mut seen = BTreeSet::new();
        for name in related
            .iter()
            .rev()
            .flat_map(|(_, files)| files.iter().copied())
            .filter(|name| seen.insert(*name))
        {
            let files = similar.entry(key_of(name)).or_default();
            if files.len() < SIMILAR {
                files.extend(self.storage.open_file(name));
            }
        }
        similar
    }

    /// Takes all parts that the `similar` files have, and tells the client which segments it must send.
    async fn request_missing(
        &self,
        staging: &Arc<Staging>,
        similar: BTreeMap<Key, Vec<File>>,
        answers: &mpsc::Sender<Result<ImportSnapshotResponse, Status>>,
    ) -> Result<(), ApiError> {
        self.uploads
            .while_there_is_room(Arc::clone(staging).reuse(similar))
            .await?
            .map_err(failed)?;

        let answer = ImportSnapshotResponse {
            missing: staging.missing_segments().into_iter().collect(),
            ..Default::default()
        };
        let _input_ends_too = answers.send(Ok(answer)).await;
        Ok(())
    }

    async fn receive(&self, records: &mut Records, staging: &Arc<Staging>) -> Result<(), ApiError> {
        let mut writes = JoinSet::new();
        let max_writes = Sizing::here().archive_threads;
        loop {
            let has_ended = match records.next().await? {
                Record::Part { file, index, frame } => {
                    has_room(&self.host)?;
                    let staging = Arc::clone(staging);
                    writes.spawn_blocking(move || staging.receive(file, index, &frame));
                    false
                }
                Record::Manifest(_) | Record::End => true,
            };

            while (has_ended || writes.len() > max_writes)
                && let Some(written) = writes.join_next().await
            {
                written.map_err(failed)?.map_err(failed)?;
            }
            if has_ended {
                return match staging.missing_segments().len() {
                    0 => Ok(()),
                    count => Err(invalid(
                        "archive",
                        &format!(
                            "it lacks {count} segments; if it was exported with --since, import that snapshot first"
                        ),
                    )),
                };
            }
        }
    }

    async fn record_snapshot(
        &self,
        by: &Actor,
        draft: &Draft,
        staging: &Arc<Staging>,
    ) -> Result<ImportSnapshotResponse, ApiError> {
        let mut command = draft.snapshot(&self.cluster.state(), &staging.manifest);
        if command.history.iter().any(|step| !step.command.is_empty()) {
            let deadline = Instant::now() + DEFAULT_TIMEOUT;
            let lines = CommandLines::for_storing(&self.cluster, deadline).await?;
            for step in &mut command.history {
                step.command = lines.stored(&step.command)?;
            }
        }

        let id = command.operation.snapshot();
        let content = command.content.clone();
        let expected = self
            .storage
            .expect_import(id, command.operation.child(0), &content)
            .await;
        let (_pin, lineage) = expected.map_err(|error| ApiError::WorkFailed(chain(&error)))?;

        let staging = Arc::clone(staging);
        let layout = self.host.engine.layout.clone();
        let group = lineage.group();
        command.content = blocking(move || staging.install(&layout, content, group))
            .await
            .map_err(failed)?;
        failpoint::reached("import.installed");

        self.propose(by, command.into()).await?;
        failpoint::reached("import.recorded");
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let snapshot = self.snapshots.named_snapshot_message(by, id, deadline);
        Ok(ImportSnapshotResponse {
            snapshot: Some(snapshot.await?),
            ..Default::default()
        })
    }

    async fn record_image(
        &self,
        by: &Actor,
        draft: &Draft,
        staging: &Staging,
        pin: &FilePin,
    ) -> Result<ImportSnapshotResponse, ApiError> {
        let manifest = &staging.manifest;
        let mut command = ImportImage {
            name: draft.name.clone(),
            ..draft.image(manifest)
        };

        command.disk = Some(match command.disk.take() {
            Some(below) if ImageFiles::can_stack(manifest) => {
                self.image_files.stack(staging, below, pin).await?
            }
            below => {
                let layers = staging
                    .disk_layers(self.host.engine.layout.readers())
                    .map_err(failed)?;
                self.image_files
                    .flatten(layers, below, manifest.machine.disk_bytes, pin)
                    .await?
            }
        });
        self.propose(by, command.into()).await?;
        let state = self.cluster.state();
        let mut image = convert::image(&state, by, names::image(&state, by, &draft.name)?);
        image.warnings.push(proto::CACHE_MISSING.to_owned());
        Ok(ImportSnapshotResponse {
            image: Some(image),
            ..Default::default()
        })
    }

    async fn propose(&self, by: &Actor, command: Command) -> Result<(), ApiError> {
        let key = new_request_key();
        self.cluster
            .propose_for(by, Some(key), command, Instant::now() + DEFAULT_TIMEOUT)
            .await??;
        Ok(())
    }
}

/// The requested name, or else the name in the archive.
fn snapshot_name(requested: &str, manifest: &Manifest) -> Result<String, ApiError> {
    match (requested, manifest.name.as_str()) {
        ("", "") => Err(invalid(
            "name",
            "the exported snapshot has none: give one with --name",
        )),
        ("", name) | (name, _) => Ok(name.to_owned()),
    }
}

fn files_with_keys(snapshot: &Snapshot, keys: &BTreeSet<Key>) -> Vec<FileName> {
    snapshot
        .content
        .iter()
        .flat_map(files_of)
        .filter(|file| keys.contains(&key_of(*file)))
        .collect()
}

fn failed(error: impl Into<io::Error>) -> ApiError {
    match error.into() {
        error if error.kind() == io::ErrorKind::InvalidData => {
            ApiError::BadArchive(error.to_string())
        }
        error => write_failed(error),
    }
}

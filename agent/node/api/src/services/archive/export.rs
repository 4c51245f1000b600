//! Answers `ExportSnapshot`.

use std::{error::Error, io, sync::Arc};

use archive::{
    manifest::{self, Key, Manifest, Step, segment},
    record::Record,
};
use bytes::Bytes;
use client::failure::chain;
use common::blocking::blocking;
use domain::{
    Actor, HistoryStep, Snapshot, SnapshotId, State,
    history::{Line, MAX_IMPORTED_STEPS},
    names,
};
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use proto::{
    rpc::Answers,
    v1::{ExportSnapshotRequest, ExportSnapshotResponse, export_snapshot_request::Selection},
};
use storage::{Storage, archive::export::Export, errors::StorageError, transfer::Until};
use tokio_util::io::ReaderStream;

use crate::{
    calls::{cluster_access::ClusterAccess, steps::CommandLines},
    errors::ApiError,
    parts::from_node,
    services::image::commit::Committer,
};

/// Bytes of a manifest or a disk in one message.
const CHUNK: usize = 1 << 20;

/// The bytes of an answer, and the number of their pieces.
type Chunks = (BoxStream<'static, io::Result<Bytes>>, usize);

/// The open files of a snapshot, and their manifest.
struct Description {
    export: Arc<Export>,
    manifest: Manifest,
    /// The manifest as it is sent.
    json: Vec<u8>,
}

from_node! {
    /// Streams snapshots.
    Exporter {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        committer: Committer,
    }
}

impl Exporter {
    pub async fn export(
        &self,
        by: &Actor,
        request: ExportSnapshotRequest,
    ) -> Result<Answers<ExportSnapshotResponse>, ApiError> {
        let state = self.cluster.state();
        let snapshot = names::snapshot(&state, by, &request.snapshot)?;
        let lines = CommandLines::of(&self.cluster, &state);
        let history = history(&state, by, snapshot, request.with_commands, &lines);
        let mut warning = None;
        let chunks = match request.selection {
            Some(Selection::DiskOnly(true)) => {
                let chunks;
                (chunks, warning) = self.disk(by, snapshot).await?;
                chunks
            }
            Some(Selection::ManifestOnly(true)) => {
                in_pieces(&self.describe(snapshot, history, None).await?.json.into())
            }
            Some(Selection::Segment(name)) => {
                let (export, mut parts) = self.open(snapshot).await?;
                parts.retain(|(file, index)| segment(*file, *index) == name);
                (export.records(parts.clone()), parts.len())
            }
            Some(Selection::Since(earlier)) => {
                let earlier = self
                    .describe(
                        names::snapshot(&state, by, &earlier)?,
                        history.clone(),
                        None,
                    )
                    .await?
                    .manifest;
                self.archive(snapshot, history, Some(earlier)).await?
            }
            _ => self.archive(snapshot, history, None).await?,
        };
        Ok(self.answers(by.clone(), snapshot.id, chunks, warning))
    }

    /// Ends with an error if the snapshot is deleted, because its pages may then be freed, or if it is no longer
    /// shared.
    fn answers(
        &self,
        by: Actor,
        id: SnapshotId,
        (chunks, count): Chunks,
        mut warning: Option<String>,
    ) -> Answers<ExportSnapshotResponse> {
        let cluster = self.cluster.clone();
        chunks
            .enumerate()
            .map(move |(number, chunk)| {
                if !cluster
                    .state()
                    .snapshots
                    .get(&id)
                    .is_some_and(|snapshot| snapshot.ownership.is_seen_by(&by))
                {
                    return Err(failed(StorageError::SnapshotGone).into());
                }
                Ok(ExportSnapshotResponse {
                    chunk: chunk.map_err(failed)?,
                    progress: ((number + 1) as f32 / count as f32).min(1.0),
                    warnings: warning.take().into_iter().collect(),
                })
            })
            .boxed()
    }

    /// Fetches and opens the files. Also returns the parts that may have data.
    async fn open(
        &self,
        snapshot: &Arc<Snapshot>,
    ) -> Result<(Arc<Export>, Vec<(Key, u32)>), ApiError> {
        let content = match &snapshot.content {
            Some(content) if !snapshot.is_lost() => content.clone(),
            _ => {
                return Err(failed(io::Error::other(
                    "it is lost, or still being captured",
                )));
            }
        };

        let state = self.cluster.state();
        let storage = Arc::clone(&self.storage);
        let snapshot = Arc::clone(snapshot);
        let _until_opened = storage.pin_snapshot(snapshot.id, &content).await;
        let _pin = storage
            .obtain(snapshot.id, &content, Until::Whole)
            .await
            .map_err(failed)?;
        let images: Vec<_> = snapshot
            .spec
            .images()
            .filter_map(|id| state.images.get(&id).cloned())
            .collect();
        let blob_pin = storage.pins.pin();
        for image in images {
            blob_pin.add_blobs(image.blobs());
            storage.fetch_image(image.id).await.map_err(failed)?;
        }

        blocking(move || {
            let export = Export::open(&storage, &state, &snapshot, &content)?;
            export.candidates().map(|parts| (export, parts))
        })
        .await
        .map_err(failed)
    }

    async fn describe(
        &self,
        snapshot: &Arc<Snapshot>,
        history: Vec<Step>,
        since: Option<Key>,
    ) -> Result<Description, ApiError> {
        let (export, parts) = self.open(snapshot).await?;
        let mut manifest = Arc::clone(&export).manifest(parts).await.map_err(failed)?;
        manifest.history = history;
        manifest.since = since;
        blocking(move || {
            let json = serde_json::to_vec(&manifest)?;
            if json.len() > manifest::MAX_BYTES {
                return Err(io::Error::other(
                    "it has more data than an archive can hold",
                ));
            }
            // An archive that no import would accept must not look like a backup.
            Ok(Description {
                export,
                manifest: Manifest::parse(&json)?,
                json,
            })
        })
        .await
        .map_err(failed)
    }

    async fn archive(
        &self,
        snapshot: &Arc<Snapshot>,
        history: Vec<Step>,
        earlier: Option<Manifest>,
    ) -> Result<Chunks, ApiError> {
        let Description {
            export,
            manifest,
            json,
        } = self
            .describe(
                snapshot,
                history,
                earlier.as_ref().map(|earlier| earlier.stream),
            )
            .await?;
        blocking(move || {
            let mut parts = match earlier {
                Some(earlier) => manifest.parts_beyond(&earlier),
                None => manifest.parts().collect(),
            };
            // The receiver hashes the image while the rest arrives.
            parts.sort_by_key(|(file, _)| manifest.files[file].sha256.is_none());

            let (head, pieces) = in_pieces(&Record::Manifest(json).encode()?);
            let count = pieces + parts.len() + 1;
            Ok((
                head.chain(export.records(parts))
                    .chain(stream::iter([Record::End.encode()]))
                    .boxed(),
                count,
            ))
        })
        .await
        .map_err(failed)
    }

    async fn disk(
        &self,
        by: &Actor,
        snapshot: &Snapshot,
    ) -> Result<(Chunks, Option<String>), ApiError> {
        let image = self
            .cluster
            .state()
            .images
            .get(&snapshot.spec.image)
            .cloned();
        let image = image.ok_or_else(|| failed(StorageError::SnapshotGone))?;
        let (chain, warning) = self.committer.open_chain(by, snapshot, &image).await?;
        let disk = self
            .committer
            .merge(chain, snapshot.spec.disk_bytes)
            .await?;
        let file = tokio::fs::File::open(disk.path()).await.map_err(failed)?;
        let count = (file.metadata().await.map_err(failed)?.len() as usize).div_ceil(CHUNK);
        let chunks = ReaderStream::with_capacity(file, CHUNK).boxed();
        Ok(((chunks, count), warning))
    }
}

fn in_pieces(bytes: &Bytes) -> Chunks {
    let pieces: Vec<_> = bytes
        .chunks(CHUNK)
        .map(|piece| Ok(bytes.slice_ref(piece)))
        .collect();
    (stream::iter(pieces).boxed(), bytes.len().div_ceil(CHUNK))
}

fn failed(error: impl Error) -> ApiError {
    ApiError::WorkFailed(format!("cannot export the snapshot: {}", chain(&error)))
}

/// The history for an archive. Without their commands, unnamed checkpoints say nothing.
fn history(
    state: &State,
    by: &Actor,
    snapshot: &Snapshot,
    with_commands: bool,
    lines: &CommandLines,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for (back, ancestor) in Line::of_snapshot(state, by, snapshot.id).snapshots() {
        let shows_commands = with_commands && by.sees(&ancestor.vm.owner);
        let mut step = HistoryStep::of(ancestor);
        match ancestor.step() {
            Some(own) if shows_commands => step.command.clone_from(&own.command),
            Some(_) if back > 0 && !ancestor.is_named() => continue,
            _ => {}
        }
        steps.push(step);

        for mut step in ancestor.imported.iter().cloned() {
            if !shows_commands && !step.command.is_empty() {
                if step.name.is_empty() {
                    continue;
                }
                step.command.clear();
            }
            steps.push(step);
        }
    }

    steps
        .into_iter()
        .take(MAX_IMPORTED_STEPS)
        .map(|step| Step {
            name: step.name,
            author: step.note.author,
            message: step.note.message,
            command: Some(lines.shown(&step.command)),
            time_ms: step.created_at,
            added_bytes: step.added_bytes,
        })
        .collect()
}

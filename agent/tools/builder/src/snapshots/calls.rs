//! The calls that export and import archives.

use bytes::Bytes;
use client::{
    failure::Failure,
    reach::{Reach, broken},
};
use futures::{Stream, TryStreamExt as _};
use proto::v1::{
    ExportSnapshotRequest, ExportSnapshotResponse, ImportSnapshotRequest, ImportSnapshotResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Bytes in one message.
pub const CHUNK: usize = 1 << 20;

pub async fn export(
    reach: &Reach,
    request: ExportSnapshotRequest,
) -> Result<impl Stream<Item = Result<ExportSnapshotResponse, Failure>> + use<>, Failure> {
    Ok(reach
        .call(async |attempt| attempt.archives().export_snapshot(request.clone()).await)
        .await?
        .map_err(interrupted))
}

/// An open import. Dropping it interrupts the import.
pub struct Import {
    requests: mpsc::Sender<ImportSnapshotRequest>,
    answers: Streaming<ImportSnapshotResponse>,
}

impl Import {
    pub async fn open(reach: &Reach, name: String, disk_only: bool) -> Result<Self, Failure> {
        let first = ImportSnapshotRequest {
            name,
            disk_only,
            chunk: Bytes::new(),
        };
        reach
            .call(async |attempt| {
                let (requests, sent) = mpsc::channel(2);
                let _channel_is_empty = requests.try_send(first.clone());
                let answers = attempt
                    .archives()
                    .import_snapshot(ReceiverStream::new(sent))
                    .await?;
                Ok(answers.map(|answers| Self { requests, answers }))
            })
            .await
    }

    /// Sends the record of the manifest, and returns the segments that the node lacks.
    pub async fn offer(&mut self, manifest: Bytes) -> Result<Vec<String>, Failure> {
        send(&self.requests, manifest).await;
        Ok(answer(&mut self.answers).await?.missing)
    }

    /// Sends the rest of the archive, and returns the result. Stops reading `chunks` at a refusal.
    pub async fn finish(
        self,
        chunks: impl Stream<Item = Result<Bytes, Failure>>,
    ) -> Result<ImportSnapshotResponse, Failure> {
        let Self {
            requests,
            mut answers,
        } = self;
        let mut chunks = std::pin::pin!(chunks);
        let sending = async {
            while let Some(chunk) = chunks.try_next().await? {
                send(&requests, chunk).await;
            }
            drop(requests);
            Ok(())
        };
        let result = async {
            loop {
                let next = answer(&mut answers).await?;
                if next.snapshot.is_some() || next.image.is_some() {
                    return Ok(next);
                }
            }
        };
        tokio::select! {
            result = result => result,
            Err(failure) = sending => Err(failure),
        }
    }
}

async fn send(requests: &mpsc::Sender<ImportSnapshotRequest>, bytes: Bytes) {
    for piece in bytes.chunks(CHUNK) {
        // If the call has ended, its answers carry the reason.
        let _ended = requests
            .send(ImportSnapshotRequest {
                chunk: bytes.slice_ref(piece),
                ..Default::default()
            })
            .await;
    }
}

async fn answer(
    answers: &mut Streaming<ImportSnapshotResponse>,
) -> Result<ImportSnapshotResponse, Failure> {
    let next = answers.message().await.map_err(interrupted)?;
    next.ok_or_else(|| {
        Failure::refused(
            "the agent has ended the import without a result",
            "repeat the command",
        )
    })
}

/// Only a status that was created on this side has a source.
fn interrupted(status: Status) -> Failure {
    match std::error::Error::source(&status) {
        Some(_) => broken(&status, "repeat the command"),
        None => status.into(),
    }
}

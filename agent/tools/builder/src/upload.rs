//! Sends the files of an image to an agent.

mod source;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use client::{failure::Failure, progress::Progress, reach::Reach};
use futures::{Stream, stream};
use proto::v1::{Image, ImportImageHeader, ImportImageRequest, import_image_request::Part};
use tokio::sync::mpsc;
use tonic::Status;

use self::source::{Piece, UploadSource};

pub use self::source::LocalFile;

/// Imports an image, and shows the progress.
pub async fn send(
    reach: &Reach,
    header: &ImportImageHeader,
    files: &[LocalFile],
) -> Result<Image, Failure> {
    let total = files.iter().map(|file| file.size).sum();
    let progress = Progress::bytes(format!("importing {}", header.name), total);

    // If a file cannot be read, end the call with an error: the agent must never take a part of a
    // file for the whole.
    let unreadable = std::cell::RefCell::new(None);
    let imported = reach.change(&header.request_id, async |attempt| {
        let mut upload = Upload::new(header.clone(), files.to_vec());
        let sent = upload.sent();
        let request = attempt.request(upload.stream());
        let mut images = attempt.images();
        let mut call = std::pin::pin!(images.import_image(request));

        let mut redraw = tokio::time::interval(Duration::from_millis(100));
        loop {
            tokio::select! {
                answer = &mut call => return answer,
                failure = upload.failure() => {
                    *unreadable.borrow_mut() = Some(failure);
                    return Err(Status::aborted("a file could not be read"));
                }
                _ = redraw.tick() => {
                    let sent = sent.load(Ordering::Relaxed);
                    progress.at(sent);
                    if sent >= total {
                        progress.say(format!("converting {}", header.name));
                    }
                }
            }
        }
    });

    let imported = imported.await;
    match unreadable.into_inner() {
        Some(failure) => Err(failure),
        None => imported,
    }
}

/// One try to send an image.
pub struct Upload {
    parts: Option<Parts>,
    sent: Arc<AtomicU64>,
    failure: mpsc::Receiver<Failure>,
}

struct Parts {
    header: Option<ImportImageHeader>,
    files: std::vec::IntoIter<LocalFile>,
    current: Option<UploadSource>,
    sent: Arc<AtomicU64>,
    failed: mpsc::Sender<Failure>,
}

impl Upload {
    /// Prepares the upload of `header`, followed by `files`.
    pub fn new(header: ImportImageHeader, files: Vec<LocalFile>) -> Self {
        let sent = Arc::new(AtomicU64::new(0));
        let (failed, failure) = mpsc::channel(1);
        let parts = Parts {
            header: Some(header),
            files: files.into_iter(),
            current: None,
            sent: sent.clone(),
            failed,
        };
        Self {
            parts: Some(parts),
            sent,
            failure,
        }
    }

    /// Returns the counter of the bytes that were sent.
    pub fn sent(&self) -> Arc<AtomicU64> {
        self.sent.clone()
    }

    /// Returns the messages to send. If a file cannot be read, the stream blocks instead of ending:
    /// an end would tell the agent that the image is complete.
    pub fn stream(&mut self) -> impl Stream<Item = ImportImageRequest> + Send + 'static + use<> {
        stream::unfold(self.parts.take(), |parts| async move {
            let mut parts = parts?;
            match parts.next().await {
                Ok(part) => part.map(|part| (ImportImageRequest { part: Some(part) }, Some(parts))),
                Err(failure) => {
                    // The receiver is gone only if the call was dropped.
                    let _ = parts.failed.send(failure).await;
                    std::future::pending().await
                }
            }
        })
    }

    /// Waits for a file that cannot be read. Never returns if all files are readable.
    pub async fn failure(&mut self) -> Failure {
        match self.failure.recv().await {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }
}

impl Parts {
    async fn next(&mut self) -> Result<Option<Part>, Failure> {
        if let Some(header) = self.header.take() {
            return Ok(Some(Part::Header(header)));
        }
        if let Some(source) = &mut self.current {
            let piece = source.next().await?;
            self.sent.fetch_add(source.newly_read(), Ordering::Relaxed);
            match piece {
                Some(Piece::Data(data)) => return Ok(Some(Part::Chunk(data))),
                Some(Piece::Zeros(count)) => return Ok(Some(Part::Zeros(count))),
                None => self.current = None,
            }
        }
        let Some(file) = self.files.next() else {
            return Ok(None);
        };
        self.current = Some(UploadSource::open(&file).await?);
        Ok(Some(match file.layer_key {
            Some(key) => Part::BeginDiskLayer(key),
            None => Part::BeginFile(file.kind().into()),
        }))
    }
}

#[cfg(test)]
mod tests;

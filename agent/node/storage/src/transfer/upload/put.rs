//! Verifies one local file, and writes its objects to the bucket.

use std::{
    fs::File, io, os::unix::fs::OpenOptionsExt as _, panic::resume_unwind, pin::pin, thread,
    time::Duration,
};

use common::{blocking::blocking, metrics};
use domain::UploadId;
use futures::{StreamExt as _, TryStreamExt as _};
use os::{backoff::Backoff, failpoint, sys::spawn::GUEST_NICE};
use parking_lot::Mutex;
use rustix::{fs::OFlags, process::setpriority_process, thread::gettid};
use store::{BucketError, Objects};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::errors::UploadError;
use crate::{
    Storage,
    transfer::{
        file::{Expected, FileName},
        receive::EARLY,
        stored::{Depth, Limits, Object, StoredError, Writer, check_upload},
        window::Need,
    },
};

/// Number of chunks of a file that are sent at once.
const PUTS: usize = 3;
/// Smaller objects, such as most indexes, do not wait behind chunks.
const SMALL_OBJECT: u64 = 256 << 10;
/// The pauses between the attempts of a request. A short outage must not restart the upload of a large file.
const BACKOFF: Backoff = Backoff::from_secs(1, 30);
const RETRIES: u32 = 6;
/// The longest wait for operations to end. The work then continues for as long, so that a busy node uploads, too.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Uploads files, one at a time.
pub(super) struct FileUploader<'a> {
    storage: &'a Storage,
    /// Until this time, the work does not wait for operations.
    runs_until: Mutex<Instant>,
}

impl<'a> FileUploader<'a> {
    pub fn new(storage: &'a Storage) -> Self {
        Self {
            storage,
            runs_until: Mutex::new(Instant::now()),
        }
    }

    /// Opens a file, and compares it with its checksum.
    pub async fn open_verified(
        &self,
        name: FileName,
        expected: Expected,
    ) -> Result<File, UploadError> {
        self.storage.snapshots.check_file(&name.relative())?;
        self.yield_to_operations().await;

        let path = name.path(&self.storage.layout);
        let bases = self.storage.host.engine.bases.clone();
        let verified = at_low_priority(move || {
            // A link leads to a file that is still arriving.
            let file = File::options()
                .read(true)
                .custom_flags(OFlags::NOFOLLOW.bits() as i32)
                .open(path)?;
            io::Result::Ok(name.is_whole(&file, expected, &bases)?.then_some(file))
        });
        verified
            .await
            .map_err(|source| UploadError::Unreadable {
                file: name.relative(),
                source,
            })?
            .ok_or_else(|| UploadError::Damaged(name.relative()))
    }

    /// Returns the total size of the objects.
    pub async fn upload(
        &self,
        name: FileName,
        file: File,
        upload: UploadId,
    ) -> Result<u64, UploadError> {
        let objects = self.storage.cluster.bucket()?;
        let (sender, chunks) = mpsc::channel(1);
        let packing = at_low_priority(move || pack(&objects, upload, name, file, &sender));

        let (index, chunk_bytes) = tokio::join!(packing, self.put_chunks(chunks));
        let chunk_bytes = chunk_bytes?;
        let index_bytes = self.put(index?).await?;
        failpoint::reached("upload.index-written");

        // A folder may have been unmounted for a part of the time.
        if chunk_bytes > 0 {
            let cluster = &self.storage.cluster;
            retry(self.storage, || async {
                check_upload(&cluster.bucket()?, upload, Depth::Sizes).await
            })
            .await?;
        }
        Ok(chunk_bytes + index_bytes)
    }

    async fn put_chunks(&self, chunks: mpsc::Receiver<Object>) -> Result<u64, StoredError> {
        let mut sizes = pin!(
            ReceiverStream::new(chunks)
                .map(|chunk| self.put(chunk))
                .buffer_unordered(PUTS)
        );
        let mut total = 0;
        while let Some(size) = sizes.try_next().await? {
            failpoint::reached("upload.chunk-written");
            total += size;
        }
        Ok(total)
    }

    /// Returns the object's size.
    async fn put(&self, object: Object) -> Result<u64, StoredError> {
        self.yield_to_operations().await;

        let bytes = object.encrypted.len() as u64;
        let need = if bytes < SMALL_OBJECT {
            Need::Soon
        } else {
            Need::Later
        };
        retry(self.storage, || async {
            let turn = self
                .storage
                .transfers
                .uploads
                .window
                .turn(need, bytes)
                .await;
            let objects = self.storage.cluster.bucket()?;
            objects
                .put_encrypted(&object.name, object.encrypted.clone())
                .await?;
            turn.finish(bytes);
            Ok::<_, BucketError>(())
        })
        .await?;
        metrics::uploaded(object.encrypted.len());
        Ok(bytes)
    }

    async fn yield_to_operations(&self) {
        let runs_until = *self.runs_until.lock();
        if Instant::now() >= runs_until
            && timeout(MAX_PAUSE, self.storage.snapshots.until_idle())
                .await
                .is_err()
        {
            *self.runs_until.lock() = Instant::now() + MAX_PAUSE;
        }
    }
}

/// Repeats a request while the bucket fails, for about a minute.
pub(super) async fn retry<T, E: Into<StoredError>, Answer: Future<Output = Result<T, E>>>(
    storage: &Storage,
    request: impl Fn() -> Answer,
) -> Result<T, StoredError> {
    for failures in 0..RETRIES {
        match request().await.map_err(Into::into) {
            Err(StoredError::Bucket(
                error @ (BucketError::Failed(_)
                | BucketError::Silent
                | BucketError::Busy(_)
                | BucketError::Denied(_)),
            )) => {
                storage.transfers.uploads.note_failure(error.to_string());
            }
            answer => return answer,
        }
        sleep(BACKOFF.pause(failures)).await;
    }
    request().await.map_err(Into::into)
}

/// Sends the chunks of a file to `chunks`, and returns the index. Blocks.
fn pack(
    objects: &Objects,
    upload: UploadId,
    name: FileName,
    file: File,
    chunks: &mpsc::Sender<Object>,
) -> Result<Object, StoredError> {
    let is_used_whole = matches!(name, FileName::Stream(_)) || file.metadata()?.len() < EARLY;
    let limits = if is_used_whole {
        Limits::WHOLE
    } else {
        Limits::ON_DEMAND
    };

    let mut writer = Writer::new(objects, upload, file, limits)?;
    while let Some(chunk) = writer.next_chunk()? {
        chunks.blocking_send(chunk).map_err(io::Error::other)?;
    }
    writer.finish()
}

/// Runs `work` on a new thread that has no more priority than a guest. A thread of the pool only waits for it, because it
/// might not be allowed to raise its priority again.
async fn at_low_priority<T: Send + 'static, E: From<io::Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let lowered = move || {
        // Fails only if the agent's priority is even lower.
        let _lowered = setpriority_process(Some(gettid()), GUEST_NICE);
        work()
    };
    blocking(move || {
        let thread = thread::Builder::new()
            .name("upload".to_owned())
            .spawn(lowered)?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
    .await?
}

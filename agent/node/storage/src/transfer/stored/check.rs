//! Checks that an upload is complete and intact.

use std::{collections::BTreeMap, slice, sync::Arc};

use common::blocking::blocking;
use domain::UploadId;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use store::{BucketError, Objects};

use super::{
    index::{StoredError, chunk_name, folder},
    read::{Run, StoredFile, confirm},
};

/// Number of chunks that are read at once.
const READS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Reads the index, and compares it with a listing of the chunks.
    Sizes,
    /// Reads and checks every part.
    Content,
}

/// Returns the total size of the upload's objects.
pub async fn check_upload(
    objects: &Arc<Objects>,
    upload: UploadId,
    depth: Depth,
) -> Result<u64, StoredError> {
    let file = Arc::new(StoredFile::open(objects, upload).await?);
    let chunks = file.runs(slice::from_ref(&(0..file.size)));

    let mut bytes = file.index_bytes;
    if !file.is_inline() {
        bytes += confirm(objects, check_sizes(objects, upload, &chunks).await).await?;
    }

    if depth == Depth::Content {
        let reads = stream::iter(chunks)
            .map(|chunk| check_content(Arc::clone(objects), Arc::clone(&file), chunk));
        reads.buffer_unordered(READS).try_collect::<()>().await?;
    }
    Ok(bytes)
}

async fn check_sizes(
    objects: &Objects,
    upload: UploadId,
    chunks: &[Run],
) -> Result<u64, BucketError> {
    let listing = objects.list(&folder(upload)).await?;
    let sizes: BTreeMap<_, _> = listing
        .into_iter()
        .map(|object| (object.name, object.bytes))
        .collect();

    let mut total = 0;
    for chunk in chunks {
        let name = chunk_name(upload, chunk.chunk);
        match sizes.get(&name) {
            None => return Err(BucketError::Missing(name)),
            Some(size) if *size != chunk.bytes.end => return Err(BucketError::Damaged(name)),
            Some(size) => total += size,
        }
    }
    Ok(total)
}

async fn check_content(
    objects: Arc<Objects>,
    file: Arc<StoredFile>,
    chunk: Run,
) -> Result<(), StoredError> {
    let encrypted = file.get(&objects, &chunk).await?;
    blocking(move || Ok(file.unpack(&objects, &chunk, encrypted, |_, _| Ok(())))).await?
}

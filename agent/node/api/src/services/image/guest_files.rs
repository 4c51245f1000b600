//! Sends the node's files for container guests to a client that has none, such as one on a Mac.

use std::{fs, io, path::Path};

use bytes::Bytes;
use client::installed::{CONTAINER_FILES, is_digest};
use futures::{StreamExt as _, stream};
use proto::{rpc::Answers, v1::ReadGuestFilesResponse};
use sha2::{Digest as _, Sha256};
use tokio_util::io::ReaderStream;
use tonic::Status;

use crate::errors::invalid;

/// Bytes in one message.
const CHUNK: usize = 256 << 10;

pub(super) async fn read(
    folder: &Path,
    known: &[String],
) -> Result<Answers<ReadGuestFilesResponse>, Status> {
    if !known.iter().all(|digest| is_digest(digest)) {
        return Err(invalid("known", "must be SHA-256 digests in lowercase hex").into());
    }

    let opened = tokio::task::spawn_blocking({
        let folder = folder.to_owned();
        move || open(&folder)
    });
    let opened = opened.await.map_err(io::Error::other)?;
    let (digest, mut files) = opened.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => {
            Status::not_found("the node has no files for guests either: see `fpagent doctor`")
        }
        _ => error.into(),
    })?;
    if known.contains(&digest) {
        files.clear();
    }

    let first = ReadGuestFilesResponse {
        digest,
        ..Default::default()
    };
    let chunks = stream::iter(CONTAINER_FILES.into_iter().zip(files)).flat_map(|(name, file)| {
        let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK);
        chunks.map(|chunk: io::Result<Bytes>| {
            Ok(ReadGuestFilesResponse {
                name: name.to_owned(),
                chunk: chunk?,
                ..Default::default()
            })
        })
    });
    Ok(stream::iter([Ok(first)]).chain(chunks).boxed())
}

/// Returns the digest, and the files from which it was computed. An upgrade may replace their names meanwhile.
fn open(folder: &Path) -> io::Result<(String, Vec<fs::File>)> {
    use io::{Read as _, Seek as _};

    let mut hash = Sha256::new();
    let mut files = Vec::new();
    let mut buffer = vec![0; CHUNK];
    for name in CONTAINER_FILES {
        let mut file = fs::File::open(folder.join(name))?;
        while let count @ 1.. = file.read(&mut buffer)? {
            hash.update(&buffer[..count]);
        }
        file.rewind()?;
        files.push(file);
    }
    Ok((credentials::api_key::hex(&hash.finalize()), files))
}

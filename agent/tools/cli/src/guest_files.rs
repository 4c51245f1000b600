//! Finds the kernel and the initrd for container images. A computer without the package fetches them from its cluster.

use std::{
    env,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use client::{failure::Failure, installed, progress::Progress, reach::Reach};
use credentials::{api_key::hex, files};
use proto::v1::{ReadGuestFilesRequest, ReadGuestFilesResponse};
use sha2::{Digest as _, Sha256};
use tonic::Streaming;

use crate::{args::build::TinyArg, context::Context};

/// Returns the directory of `--guest`. If that is the default and missing, returns a cached copy of the cluster's.
pub async fn folder(context: &Context, option: &TinyArg) -> Result<PathBuf, Failure> {
    if option.folder != installed::tiny_image() || option.folder.exists() {
        return Ok(option.folder.clone());
    }
    let fetched = fetch(&context.reach()?).await;
    fetched.map_err(|failure| {
        failure.and("container images need the node's kernel, or one in --guest DIR")
    })
}

/// Each set of files has a directory that is named by its digest, and is complete once it has that name.
async fn fetch(reach: &Reach) -> Result<PathBuf, Failure> {
    let cache = cache()?;
    let in_cache = |error| Failure::refused(format!("cannot use {}: {error}", cache.display()), "");
    let entries = fs::read_dir(&cache).map_err(in_cache)?.flatten();
    let complete = entries.filter(|entry| {
        installed::CONTAINER_FILES
            .iter()
            .all(|name| entry.path().join(name).exists())
    });
    let known = Vec::from_iter(
        complete
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| installed::is_digest(name)),
    );

    let request = ReadGuestFilesRequest { known };
    // Without a deadline, which would limit the whole download.
    let mut answers = reach
        .call(async |attempt| attempt.images().read_guest_files(request.clone()).await)
        .await?;
    let digest = answers.message().await?.unwrap_or_default().digest;
    if request.known.contains(&digest) {
        return Ok(cache.join(digest));
    }

    let partial = tempfile::tempdir_in(&cache).map_err(in_cache)?;
    // This also keeps the name inside the cache.
    if download(answers, partial.path(), in_cache).await? != digest {
        return Err(Failure::refused(
            "the node's files have changed during their download",
            "try again",
        ));
    }

    let folder = cache.join(digest);
    if !installed::CONTAINER_FILES
        .iter()
        .all(|name| folder.join(name).exists())
    {
        let _mostly_absent = fs::remove_dir_all(&folder);
    }
    match fs::rename(partial.path(), &folder) {
        // Another command was faster.
        Err(_) if folder.exists() => Ok(folder),
        renamed => renamed.map(|()| folder).map_err(in_cache),
    }
}

/// Returns the digest of what has arrived.
async fn download(
    mut answers: Streaming<ReadGuestFilesResponse>,
    folder: &Path,
    failed: impl Fn(io::Error) -> Failure,
) -> Result<String, Failure> {
    let _progress = Progress::spinner("fetching the kernel for container images");
    let files =
        installed::CONTAINER_FILES.map(|name| Ok((name, File::create_new(folder.join(name))?)));
    let files = files
        .into_iter()
        .collect::<io::Result<Vec<_>>>()
        .map_err(&failed)?;

    let mut hash = Sha256::new();
    while let Some(ReadGuestFilesResponse { name, chunk, .. }) = answers.message().await? {
        hash.update(&chunk);
        if let Some((_, file)) = files.iter().find(|(known, _)| *known == name) {
            (&*file).write_all(&chunk).map_err(&failed)?;
        }
    }
    files
        .iter()
        .try_for_each(|(_, file)| apply::sync(file))
        .map_err(failed)?;
    Ok(hex(&hash.finalize()))
}

fn cache() -> Result<PathBuf, Failure> {
    let caches = env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let caches = caches.or_else(|| Some(env::home_dir()?.join(".cache")));
    let caches = caches
        .ok_or_else(|| Failure::usage("this user has no home directory", "set XDG_CACHE_HOME"))?;

    let folder = caches.join("fpagent/guest");
    files::private_folder(&folder)?;
    Ok(folder)
}

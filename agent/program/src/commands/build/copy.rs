//! The steps that create files: `COPY`, `ADD`, `WORKDIR` and `VOLUME`.

use std::sync::Arc;

use client::failure::Failure;
use container::{
    bundle::Bundle,
    context::Context,
    dockerfile::{Source, Transfer},
    http,
};
use serde_json::json;

use super::{
    cluster::{Cluster, new_name},
    steps::Steps,
};
use crate::commands::machine::{Machine, check, show, tool};
use crate::{
    commands::container::{Work, about, refused},
    progress::Progress,
};

/// The guest's part: deploy/guest/tiny/etc/container/copy.
const SCRIPT: &str = "/dev/.forkypig/copy";

pub(super) async fn folders(
    steps: &mut Steps<'_>,
    paths: &[String],
    user: &str,
) -> Result<(), Failure> {
    let create = async |machine: &Machine<'_>| {
        let (uid, gid) = machine.owner(user).await?;
        for path in paths {
            machine
                .run(tool(&[SCRIPT, "folder", &format!("{uid}:{gid}"), path]))
                .await?;
        }
        Ok(())
    };
    steps.step(json!(["folders", paths, user]), create).await
}

/// Copies files of the build's folder, downloads and here-documents. Their content decides whether the step has changed.
pub(super) async fn from_context(
    steps: &mut Steps<'_>,
    transfer: &Transfer,
    files: &Arc<Context>,
) -> Result<(), Failure> {
    let (work, mut bundle) = (Work::new()?, Bundle::default());
    for source in &transfer.sources {
        match source {
            Source::Path(url)
                if transfer.is_add && (url.contains("://") || url.starts_with("git@")) =>
            {
                download(&mut bundle, url, transfer, &work)
                    .await
                    .map_err(|failure| about(url, &failure))?;
            }
            _ if transfer.checksum.is_some() => {
                return Err(Failure::refused("--checksum needs a URL", ""));
            }
            Source::Text { content, .. } => {
                let (file, path) = work.scratch().create()?;
                work.scratch().append(&file, content.as_bytes())?;
                bundle.add_file("text".as_ref(), path, Some(0o644))?;
            }
            Source::Path(pattern) => {
                let (files, pattern, unpacks) =
                    (Arc::clone(files), pattern.clone(), transfer.is_add);
                let listed = work.run("listing files", move |scratch| {
                    let mut paths = files.find(&pattern)?.into_iter();
                    paths
                        .try_for_each(|path| bundle.add_local(&files, &path, unpacks, scratch))
                        .map(|()| bundle)
                });
                bundle = listed.await?;
            }
        }
    }
    let read = work.run("reading files", move |scratch| {
        bundle.digest(scratch).map(|digest| (bundle, digest))
    });
    let (bundle, digest) = read.await?;
    let copy = async |machine: &Machine<'_>| unpack(machine, bundle, transfer, &work).await;
    steps.step(json!(["copy", transfer, digest]), copy).await
}

async fn download(
    bundle: &mut Bundle,
    url: &str,
    transfer: &Transfer,
    work: &Work,
) -> Result<(), Failure> {
    let path = url.split(['?', '#']).next().unwrap_or(url);
    if path.ends_with(".git") || !path.starts_with("http") {
        return Err(Failure::refused(
            "ADD downloads only files, by HTTP or HTTPS",
            "clone a repository with RUN",
        ));
    }
    let file = http::download(url, transfer.checksum.as_deref(), work.scratch());
    let file = work.shown("downloading", 0, file).await.map_err(refused)?;
    let name = path
        .rsplit('/')
        .find(|name| !name.is_empty())
        .unwrap_or(path);
    Ok(bundle.add_file(name.as_ref(), file, Some(0o600))?)
}

/// Copies files out of a fork of another stage.
pub(super) async fn from_snapshot(
    steps: &mut Steps<'_>,
    transfer: &Transfer,
    cluster: Cluster<'_>,
    snapshot: &str,
) -> Result<(), Failure> {
    let copy = async |machine: &Machine<'_>| {
        let (work, other) = (Work::new()?, cluster.fork(snapshot, new_name()).await?);
        let bundle = pack(&other, &transfer.sources, &work).await?;
        cluster.remove(other).await?;
        unpack(machine, bundle, transfer, &work).await
    };
    steps.step(json!(["copy", transfer, snapshot]), copy).await
}

async fn pack(machine: &Machine<'_>, sources: &[Source], work: &Work) -> Result<Bundle, Failure> {
    let mut bundle = Bundle::default();
    for source in sources {
        let Source::Path(pattern) = source else {
            return Err(Failure::refused(
                "a here-document cannot be copied with --from",
                "",
            ));
        };
        let found = machine
            .ask(tool(&[SCRIPT, "find", &format!("/{pattern}")]))
            .await?;
        if found.is_empty() && !pattern.contains(['*', '?', '[']) {
            return Err(Failure::refused(
                format!("the source of --from has no {pattern:?}"),
                "",
            ));
        }
        for path in found.split_terminator('\0') {
            let (file, archive) = work.scratch().create()?;
            let mut store = |bytes: &[u8]| work.scratch().append(&file, bytes);
            let packed = machine.exec(tool(&[SCRIPT, "pack", path]), None, &mut store);
            check(work.shown("fetching files", 0, packed).await?)?;
            let is_folder = path.ends_with('/');
            let read = work.run("reading files", move |scratch| {
                bundle
                    .add_archive(&archive, is_folder, scratch)
                    .map(|()| bundle)
            });
            bundle = read.await?;
        }
    }
    Ok(bundle)
}

async fn unpack(
    machine: &Machine<'_>,
    bundle: Bundle,
    transfer: &Transfer,
    work: &Work,
) -> Result<(), Failure> {
    let mode = transfer.mode.as_ref().map(|mode| {
        let number = u32::from_str_radix(mode, 8)
            .ok()
            .filter(|mode| *mode <= 0o7777);
        number.ok_or_else(|| {
            Failure::refused(format!("--chmod={mode} is no octal mode such as 755"), "")
        })
    });
    let mode = mode.transpose()?;
    let owner = match &transfer.owner {
        None => None,
        Some(owner) => Some(match owner.parse() {
            Ok(number) => (number, number),
            Err(_) => machine.owner(owner).await?,
        }),
    };
    let count = if bundle.is_one_file() { "one" } else { "many" };
    let archive = work
        .run("packing files", move |scratch| {
            bundle.write(owner, mode, scratch)
        })
        .await?;
    let _progress = Progress::spinner("copying files");
    let (uid, gid) = owner.unwrap_or_default();
    let start = tool(&[
        SCRIPT,
        "unpack",
        &format!("{uid}:{gid}"),
        &transfer.destination,
        count,
    ]);
    check(machine.exec(start, Some(&archive), &mut show).await?)
}

//! The steps that create files: `COPY`, `ADD`, `WORKDIR` and `VOLUME`.

use std::{io, os::unix::ffi::OsStrExt as _, sync::Arc};

use client::{failure::Failure, progress::Progress};
use container::{
    bundle::Bundle,
    context::Context,
    dockerfile::{Transfer, TransferSource},
    git, http,
    ignore::Ignore,
    scratch::Scratch,
};
use guest::container::BUSYBOX;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, new_name},
    machine::{RunningVm, check, show, tool},
    steps::Steps,
    work::{Work, about, refused},
};

/// The guest's part: deploy/guest/tiny/etc/container/copy.
const SCRIPT: &str = "/dev/.forkypig/copy";
/// Reads paths below `$0` that each end with NUL. Prints `y` for each folder or link to one, and `n` for all others.
const FIND_FOLDERS: &str =
    r#"xargs -0 sh -c 'for path; do [ -d "$0/$path" ] && printf y || printf n; done' "$0""#;

pub async fn folders(steps: &mut Steps<'_>, paths: &[String], user: &str) -> Result<(), Failure> {
    steps
        .step(json!(["folders", paths, user]), async |machine| {
            let (uid, gid) = machine.owner(user).await?;
            for path in paths {
                machine
                    .run(tool(&[SCRIPT, "folder", &format!("{uid}:{gid}"), path]))
                    .await?;
            }
            Ok(())
        })
        .await
}

/// The files of a `COPY`, an `ADD` or a bind mount.
pub struct CopiedFiles {
    transfer: Transfer,
    origin: Origin,
}

enum Origin {
    /// Files on this machine, and their digest.
    Here(Bundle, String, Work),
    /// The last snapshot of another stage. It is forked only if the step has to run.
    Snapshot(String),
}

impl CopiedFiles {
    /// Collects files of the build's folder, downloads and here-documents.
    pub async fn here(transfer: Transfer, context: &Arc<Context>) -> Result<Self, Failure> {
        let work = Work::new()?;
        let mut bundle = Bundle::default();
        for source in &transfer.sources {
            bundle.append(match source {
                TransferSource::Path(url) if transfer.is_add && git::is_remote(url) => {
                    let fetched = fetch(url, &transfer, &work).await;
                    fetched.map_err(|failure| about(url, &failure))?
                }
                _ if transfer.checksum.is_some() => {
                    return Err(Failure::refused("--checksum needs a URL", ""));
                }
                TransferSource::Text { name, content, .. } => {
                    let (file, path) = work.scratch().create()?;
                    let mut one = Bundle::default();
                    work.scratch().append(&file, content.as_bytes())?;
                    one.add_file(name.as_ref(), path, Some(0o644))?;
                    one
                }
                TransferSource::Path(pattern) => {
                    let context = Arc::clone(context);
                    let pattern = pattern.clone();
                    let transfer = transfer.clone();
                    work.run("listing files", move |scratch| {
                        list(&context, &pattern, &transfer, scratch)
                    })
                    .await?
                }
            });
        }

        let read = work.run("reading files", move |scratch| {
            bundle.digest(scratch).map(|digest| (bundle, digest))
        });
        let (bundle, digest) = read.await?;
        let origin = Origin::Here(bundle, digest, work);
        Ok(Self { transfer, origin })
    }

    /// Refers to files of another stage.
    pub fn in_snapshot(transfer: Transfer, snapshot: String) -> Self {
        let origin = Origin::Snapshot(snapshot);
        Self { transfer, origin }
    }

    /// Changes whenever the result of [`Self::deliver`] may change.
    pub fn key(&self) -> Value {
        let (Origin::Here(_, id, _) | Origin::Snapshot(id)) = &self.origin;
        json!(["copy", self.transfer, id])
    }

    /// Copies the files into a VM.
    pub async fn deliver(
        self,
        machine: &RunningVm<'_>,
        cluster: Cluster<'_>,
    ) -> Result<(), Failure> {
        let (bundle, work) = match self.origin {
            Origin::Here(bundle, _, work) => (bundle, work),
            Origin::Snapshot(snapshot) => {
                let work = Work::new()?;
                let other = cluster.fork(&snapshot, new_name()).await?;
                let bundle = pack(&other, &self.transfer, &work).await?;
                cluster.remove(other).await?;
                (bundle, work)
            }
        };
        unpack(machine, bundle, &self.transfer, &work).await
    }
}

fn list(
    context: &Context,
    pattern: &str,
    transfer: &Transfer,
    scratch: &Scratch,
) -> io::Result<Bundle> {
    let mut all = Bundle::default();
    for path in context.find(pattern)? {
        let mut one = Bundle::default();
        let unpacks = transfer.unpacks.unwrap_or(transfer.is_add);
        one.add_local(context, &path, unpacks, scratch)?;
        all.append(selected(one, &path, pattern, transfer)?);
    }
    Ok(all)
}

/// Applies `--exclude` and `--parents` to the files of `path`, which has matched `pattern`.
fn selected(
    mut files: Bundle,
    path: &std::path::Path,
    pattern: &str,
    transfer: &Transfer,
) -> io::Result<Bundle> {
    let excludes = Ignore::new(transfer.excludes.iter().map(String::as_str))?;
    let was_empty = files.is_empty();
    files.exclude(&excludes);
    if transfer.keeps_parents && (was_empty || !files.is_empty()) {
        files.keep_parents(path, pattern);
        // A pattern may also name the folders that are kept.
        files.exclude(&excludes);
    }
    Ok(files)
}

/// Downloads a file or a repository.
async fn fetch(url: &str, transfer: &Transfer, work: &Work) -> Result<Bundle, Failure> {
    if git::is_repository(url) {
        return fetch_repository(url, transfer, work).await;
    }

    let file = http::download(url, transfer.checksum.as_deref(), work.scratch());
    let file = work.shown("downloading", 0, file).await.map_err(refused)?;

    let path = url.split(['?', '#']).next().unwrap_or(url);
    let name = path.rsplit('/').find(|name| !name.is_empty());
    let name = name.unwrap_or(path).to_owned();
    let unpacks = transfer.unpacks == Some(true);
    let read = work.run("reading files", move |scratch| {
        let mut files = Bundle::default();
        files
            .add_download(&name, file, unpacks, scratch)
            .map(|()| files)
    });
    read.await
}

async fn fetch_repository(url: &str, transfer: &Transfer, work: &Work) -> Result<Bundle, Failure> {
    let url = url.to_owned();
    let transfer = transfer.clone();
    let checked_out = work.run("fetching", move |scratch| {
        let commit = transfer.checksum.as_deref().unwrap_or_default();
        let (root, folder) = git::check_out(&url, commit, scratch)?;
        let ignore = if transfer.keeps_git_folder {
            ""
        } else {
            "**/.git"
        };
        let mut files = Bundle::default();
        files.add_local(&Context::new(&root, ignore)?, &folder, false, scratch)?;
        selected(files, &folder, "", &transfer)
    });
    checked_out.await
}

/// Fetches the files of `--from` out of a fork of their stage.
async fn pack(
    machine: &RunningVm<'_>,
    transfer: &Transfer,
    work: &Work,
) -> Result<Bundle, Failure> {
    let mut all = Bundle::default();
    for source in &transfer.sources {
        let TransferSource::Path(pattern) = source else {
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
                let mut one = Bundle::default();
                one.add_archive(&archive, is_folder, scratch).map(|()| one)
            });
            all.append(selected(read.await?, path.as_ref(), pattern, transfer)?);
        }
    }
    Ok(all)
}

/// Writes the files of `bundle` to the destination of `transfer`.
pub async fn unpack(
    machine: &RunningVm<'_>,
    mut bundle: Bundle,
    transfer: &Transfer,
    work: &Work,
) -> Result<(), Failure> {
    spare_existing_folders(machine, &mut bundle, &transfer.destination, work).await?;

    let mode = transfer.mode.clone();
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
            bundle.write(owner, mode.as_deref(), scratch)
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

/// Takes the optional folders that the guest has out of the bundle. `tar` would give them another owner and mode.
async fn spare_existing_folders(
    machine: &RunningVm<'_>,
    bundle: &mut Bundle,
    destination: &str,
    work: &Work,
) -> Result<(), Failure> {
    let folders = bundle.optional_folders().clone();
    if folders.is_empty() {
        return Ok(());
    }

    let list: Vec<u8> = folders
        .iter()
        .flat_map(|folder| [folder.as_os_str().as_bytes(), b"\0"].concat())
        .collect();
    let (file, path) = work.scratch().create()?;
    work.scratch().append(&file, &list)?;

    let query = tool(&[BUSYBOX, "sh", "-c", FIND_FOLDERS, destination]);
    let marks = machine.ask_with(query, Some(&path)).await?;
    let existing = folders
        .into_iter()
        .zip(marks.chars())
        .filter_map(|(folder, mark)| (mark == 'y').then_some(folder));
    bundle.remove_folders(&existing.collect());
    Ok(())
}

//! `fpagent snapshot export`, `snapshot import`, `push` and `pull`.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write as _},
    os::fd::AsFd as _,
    path::Path,
    thread,
};

use builder::{
    snapshots::{
        calls::{self, CHUNK, Import},
        registry,
    },
    work::{about, refused},
};
use bytes::Bytes;
use client::{failure::Failure, progress::Progress};
use container::image::Login;
use futures::TryStreamExt as _;
use proto::v1::{ExportSnapshotRequest, RegistryTransfer, export_snapshot_request::Selection};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use units::show_size;

use super::image::COPIED_WITHIN;
use crate::{
    args::archive::{ExportArgs, ImportArgs, PullArgs, PushArgs},
    context::Context,
    local_file,
    output::warn,
    signals::interruptible,
    views::{image::ImageView, snapshot::SnapshotView},
};

const NO_NETWORK: &str = "its forks have no network access unless you give --egress or --allow";

pub(super) async fn export(context: &Context, args: ExportArgs) -> Result<(), Failure> {
    let in_file = |error| file_failure(&args.file, error);
    let (mut file, temporary) = if args.file == Path::new("-") {
        (standard(io::stdout().as_fd())?, None)
    } else {
        local_file::create(&args.file, 0o600).map_err(in_file)?
    };

    let reach = context.reach_for(COPIED_WITHIN)?;
    let progress = Progress::spinner(format!("reading {}", args.snapshot));
    let selection = args
        .since
        .clone()
        .map(Selection::Since)
        .or(args.disk_only.then_some(Selection::DiskOnly(true)));

    let mut bytes = 0;
    let writing = async {
        let request = ExportSnapshotRequest {
            snapshot: args.snapshot.clone(),
            selection,
            with_commands: args.with_commands,
        };
        let mut parts = calls::export(&reach, request).await?;
        while let Some(part) = parts.try_next().await? {
            warn(&part.warnings);
            file.write_all(&part.chunk).map_err(in_file)?;
            bytes += part.chunk.len() as u64;
            progress.say(format!(
                "exporting: {:.0} %, {} written",
                part.progress * 100.0,
                show_size(bytes)
            ));
        }
        Ok(())
    };

    // Only a temporary file needs cleaning up after a signal.
    let Some(temporary) = temporary else {
        return writing.await;
    };
    interruptible(writing).await?;
    temporary.finish(&file).map_err(in_file)?;
    drop(progress);

    if context.for_people() {
        context.say(format_args!(
            "{} exported to {}: {}",
            args.snapshot,
            args.file.display(),
            show_size(bytes)
        ))
    } else {
        context.data(&json!({"file": args.file.to_string_lossy(), "bytes": bytes}))
    }
}

fn file_failure(path: &Path, error: io::Error) -> Failure {
    about(path.display(), &refused(error))
}

/// Returns standard input or output as a file without a buffer.
fn standard(stream: std::os::fd::BorrowedFd<'_>) -> Result<File, Failure> {
    if stream.is_terminal() {
        Err(Failure::usage(
            "an archive cannot pass through a terminal",
            "name a file, or use a pipe",
        ))
    } else {
        Ok(stream.try_clone_to_owned()?.into())
    }
}

pub(super) async fn import(
    context: &Context,
    ImportArgs { file: path, result }: ImportArgs,
) -> Result<(), Failure> {
    let in_file = |error| file_failure(&path, error);
    let file = if path == Path::new("-") {
        standard(io::stdin().as_fd())?
    } else {
        File::open(&path).map_err(in_file)?
    };
    let reach = context.reach()?;
    let size = file.metadata().map_err(in_file)?.len();

    let progress = Progress::flow("importing");
    let mut sent = 0;
    let chunks = read_aside(file).map_err(in_file).inspect_ok(|chunk| {
        sent += chunk.len() as u64;
        progress.at_of(sent, size, String::new());
    });
    let imported = Import::open(&reach, result.name.unwrap_or_default(), result.disk_only)
        .await?
        .finish(chunks)
        .await?;
    drop(progress);

    match imported.snapshot {
        Some(snapshot) => {
            eprintln!("{} imported; {NO_NETWORK}", snapshot.name);
            context.one(SnapshotView::from(snapshot))
        }
        None => {
            let image = imported.image.unwrap_or_default();
            warn(&image.warnings);
            context.one(ImageView::from(image))
        }
    }
}

/// Reads on a thread that does not keep the program from ending, even if a pipe stays silent.
fn read_aside(file: File) -> ReceiverStream<io::Result<Bytes>> {
    let (chunks, read) = mpsc::channel(2);
    thread::spawn(move || {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK);
            let count = (&file).take(CHUNK as u64).read_to_end(&mut chunk);
            if matches!(count, Ok(0)) || chunks.blocking_send(count.map(|_| chunk.into())).is_err()
            {
                return;
            }
        }
    });
    ReceiverStream::new(read)
}

pub(super) async fn push(context: &Context, args: PushArgs) -> Result<(), Failure> {
    eprintln!(
        "note: a snapshot contains all that was in the guest's memory, also keys and passwords; \
         everybody who can pull it can read them"
    );
    let pushed = registry::push(
        &context.reach_for(COPIED_WITHIN)?,
        &args.snapshot,
        &args.reference,
        &Login::Stored,
        args.max_layers,
    )
    .await?;
    report(context, &pushed, &format!("{} pushed", args.reference))
}

pub(super) async fn pull(
    context: &Context,
    PullArgs { reference, result }: PullArgs,
) -> Result<(), Failure> {
    let pulled = registry::pull(
        &context.reach()?,
        &reference,
        result.name.unwrap_or_default(),
        result.disk_only,
        &Login::Stored,
    )
    .await;
    let pulled = pulled.map_err(|failure| about(&reference, &failure))?;
    report(context, &pulled, &format!("{} pulled", pulled.name))?;
    if result.disk_only {
        warn(&[proto::CACHE_MISSING.to_owned()]);
    } else {
        eprintln!("fork it with `fpagent fork @{}`; {NO_NETWORK}", pulled.name);
    }
    Ok(())
}

fn report(context: &Context, transfer: &RegistryTransfer, what: &str) -> Result<(), Failure> {
    let RegistryTransfer {
        id,
        name,
        digest,
        total_bytes,
        moved_bytes,
    } = transfer;
    if context.for_people() {
        context.say(format_args!(
            "{what}: {} of {} moved, {digest}",
            show_size(*moved_bytes),
            show_size(*total_bytes)
        ))
    } else {
        context.data(&json!({
            "id": id,
            "name": name,
            "digest": digest,
            "totalBytes": total_bytes,
            "movedBytes": moved_bytes,
        }))
    }
}

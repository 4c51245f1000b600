//! `fpagent backup`: downloads the cluster's state from a node and writes it to a file. `backup
//! check` reads such a file.

use std::{
    io::{self, Read as _, Write as _},
    path::Path,
};

use client::{ask, failure::Failure, reach::broken};
use common::backup::Backup;
use proto::v1::CreateBackupRequest;
use trust::{
    TrustError,
    files::{self, Readers},
};

use crate::views::recovery::BackupView;
use cli::{
    args::recovery::{BackupArgs, BackupCommand},
    context::Context,
};

pub(crate) async fn run(context: &Context, args: BackupArgs) -> Result<(), Failure> {
    if let Some(BackupCommand::Check { file }) = args.command {
        let (backup, size) = load(&file)?;
        return show(context, &BackupView::new(&backup, size));
    }
    let file = args
        .file
        .ok_or_else(|| Failure::usage("FILE is missing", ""))?;
    let bytes = fetch(context, args.with_authority).await?;
    // Check the backup before it is written, so that only usable backups are kept.
    let backup = Backup::read(&bytes).map_err(|error| {
        Failure::refused(format!("the agent's backup cannot be used: {error}"), "")
    })?;
    if is_standard(&file) {
        let mut out = io::stdout().lock();
        out.write_all(&bytes)?;
        return Ok(out.flush()?);
    }
    files::write(&file, &bytes, Readers::Owner)?;
    show(context, &BackupView::new(&backup, bytes.len()))
}

async fn fetch(context: &Context, with_authority: bool) -> Result<Vec<u8>, Failure> {
    let request = CreateBackupRequest { with_authority };
    let reach = context.reach()?;
    let mut stream = ask!(reach, cluster.create_backup, request)?;
    let mut bytes = Vec::new();
    loop {
        match stream.message().await {
            Ok(Some(part)) => bytes.extend_from_slice(&part.chunk),
            Ok(None) => return Ok(bytes),
            Err(status) if std::error::Error::source(&status).is_some() => {
                return Err(broken(&status, "nothing was written; try again"));
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// Reads and checks a backup. Returns it with its size in bytes.
pub(super) fn load(file: &Path) -> Result<(Backup, usize), Failure> {
    let mut bytes = Vec::new();
    let read = if is_standard(file) {
        io::stdin().lock().read_to_end(&mut bytes)
    } else {
        std::fs::File::open(file).and_then(|mut file| file.read_to_end(&mut bytes))
    };
    read.map_err(TrustError::file("read", file))?;
    match Backup::read(&bytes) {
        Ok(backup) => Ok((backup, bytes.len())),
        Err(error) => Err(Failure::refused(
            format!("{} cannot be used: {error}", file.display()),
            "use another backup",
        )),
    }
}

fn is_standard(file: &Path) -> bool {
    file.as_os_str() == "-"
}

pub(super) fn show(context: &Context, view: &BackupView) -> Result<(), Failure> {
    if context.for_people() {
        context.lines(&view.lines())
    } else {
        context.data(view)
    }
}

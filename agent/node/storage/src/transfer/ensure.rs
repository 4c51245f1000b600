//! Ensures that a file is on this node: fetches the file if it is missing or incomplete.

use std::{
    convert::Infallible,
    future::pending,
    io,
    os::unix::fs::{MetadataExt as _, chown},
    path::Path,
    sync::Arc,
    time::Duration,
};

use os::files::remove_if_there;
use tokio::time::{Instant, sleep};

use super::{
    errors::FetchFailure,
    file::{Expected, FileName},
    file_error,
    receive::fetch,
    wanted::{Progress, Readers, Wanted},
};
use crate::{
    Storage,
    errors::StorageError,
    names::base_name,
    snapshots::{files_of, work::verify_starter_base},
};

/// How long to wait for the verification of local files after a reboot of the host.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two checks whether a file that another task fetches can be used.
const SHOWN_PAUSE: Duration = Duration::from_millis(10);
/// Interval between two checks whether a local file has been verified.
const VERIFY_PAUSE: Duration = Duration::from_millis(100);

impl Storage {
    /// Fetches a file if it is missing or incomplete.
    pub(super) async fn ensure_file(
        self: &Arc<Self>,
        wanted: &Wanted,
        progress: &Progress,
    ) -> Result<(), StorageError> {
        let path = wanted.file.path(&self.layout);
        let turn = self.transfers.turn(wanted.file);
        let _turn = tokio::select! {
            turn = turn.lock() => turn,
            // While another task fetches the file, it may already be usable.
            never = shown_meanwhile(wanted, &path) => match never {},
        };

        self.remove_damaged_starter_base(wanted.file)
            .await
            .map_err(file_error("verify the base of a starter"))?;
        self.verify_or_remove_leftover(wanted)
            .await
            .map_err(file_error("verify a file from before a reboot"))?;

        let relative = wanted.file.relative();
        let deadline = Instant::now() + VERIFY_TIMEOUT;
        while self.is_complete(wanted.file, &path) {
            match self.snapshots.check_file(&relative) {
                Ok(()) => {
                    return give_to(&wanted.readers, &path)
                        .map_err(file_error("give a file to its lineage"));
                }
                // The snapshot of an unverified file is soon either verified or deleted.
                Err(problem) if Instant::now() > deadline => return Err(problem.into()),
                Err(_) => sleep(VERIFY_PAUSE).await,
            }
        }

        // What is known of an earlier file with this name does not apply to the new one.
        if let FileName::Base(id) = wanted.file {
            self.known_sums.forget(&base_name(id));
        }
        self.snapshots
            .forget(&relative)
            .map_err(file_error("save the list of unverified files"))?;

        // The future is large, and unoptimized callers would copy it on their stacks.
        let fetched = Box::pin(fetch(self, wanted, progress)).await;
        // An operation that pins the file may itself wait for a guest that waits for the damaged part.
        if let Err(
            damage @ (FetchFailure::Damaged { .. }
            | FetchFailure::DamagedInBucket { .. }
            | FetchFailure::HoldersGone { .. }
            | FetchFailure::Lost { .. }),
        ) = &fetched
        {
            self.discard(&[wanted.file], &damage.to_string()).await;
        }
        Ok(fetched?)
    }

    /// Verifies the base of a starter if necessary, and removes it if it is damaged. A starter or a stopped VM can keep
    /// such a file without any snapshot, so nothing else may ever do that.
    async fn remove_damaged_starter_base(&self, file: FileName) -> io::Result<()> {
        let path = file.path(&self.layout);
        let is_usable = || self.snapshots.check_file(&file.relative()).is_ok();

        if let FileName::Base(id) = file
            && file.is_starter_base()
            && self.is_complete(file, &path)
            && !is_usable()
        {
            verify_starter_base(self, id).await?;
            if !is_usable() {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Deals with an unverified or damaged file that belongs to no snapshot of this node, such as one whose download a
    /// reboot has interrupted. Nothing else verifies it, and the pin of this fetch keeps it from the sweep.
    async fn verify_or_remove_leftover(&self, wanted: &Wanted) -> io::Result<()> {
        let path = wanted.file.path(&self.layout);
        let relative = wanted.file.relative();
        if self.snapshots.check_file(&relative).is_ok()
            || !self.is_complete(wanted.file, &path)
            || !self.cluster.has_caught_up()
            || self.is_in_held_snapshot(wanted.file)
        {
            return Ok(());
        }

        // A stopped VM may need a disk layer, so only a damaged one goes. Memory and streams are of no use to it.
        if let FileName::DiskLayer(_) = wanted.file {
            let Expected::Sparse(written) = wanted.expected else {
                return Ok(());
            };
            let _hurry = self.snapshots.hurry();
            if self.sum_file(&path).await? == written {
                return self.snapshots.forget(&relative);
            }
        }
        remove_if_there(&path)
    }

    fn is_in_held_snapshot(&self, file: FileName) -> bool {
        let state = self.cluster.state();
        state
            .snapshots
            .values()
            .filter(|snapshot| snapshot.nodes.contains(&self.cluster.here()))
            .filter_map(|snapshot| snapshot.content.as_ref())
            .any(|content| files_of(content).any(|held| held == file))
    }

    /// True if all of `file` is at `path`. A link means that it is incomplete, unless it leads to shared memory.
    pub(super) fn is_complete(&self, file: FileName, path: &Path) -> bool {
        let bases = &self.host.engine.bases;
        let is_in_memory = matches!(file, FileName::Base(id) if bases.is_in_memory(&base_name(id)));
        is_in_memory || path.exists() && !path.is_symlink()
    }
}

/// A file that is left from an earlier stay of its lineage on this node has the group that the lineage had then.
fn give_to(readers: &Readers, path: &Path) -> io::Result<()> {
    match readers {
        Readers::Lineage(Some(group)) if path.metadata()?.gid() != *group => {
            chown(path, None, Some(*group))
        }
        _ => Ok(()),
    }
}

/// Reports a file as usable once the page server shows it, while another task fetches it. Never returns.
async fn shown_meanwhile(wanted: &Wanted, path: &Path) -> Infallible {
    if let Some(usable) = &wanted.early {
        while !(path.is_symlink() && path.exists()) {
            sleep(SHOWN_PAUSE).await;
        }
        usable.add(wanted.file);
    }
    pending().await
}

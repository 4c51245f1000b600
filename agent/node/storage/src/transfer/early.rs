//! Handles interruptions while files are in use before they are complete: the agent restarts, the snapshot is deleted,
//! or the received data is wrong.

use std::sync::Arc;

use domain::SnapshotId;

use super::file::{self, Expected, FileName};
use crate::{Storage, blobs::remove_parts, errors::StorageError, files::FileSet};

impl Storage {
    /// Waits until a snapshot is deleted from the state.
    pub(super) async fn until_gone(&self, id: SnapshotId) {
        let mut published = self.cluster.raft.published();
        let gone = published.wait_for(|now| !now.view.snapshots.contains_key(&id));
        // The channel cannot close while the node exists.
        drop(gone.await);
    }

    /// Gives up the download of files that are already in use, unless another task still fetches them. Kills the VMs
    /// that need these files: they would wait forever, or read wrong data.
    pub(super) async fn give_up(self: &Arc<Self>, files: &[(FileName, Expected)], problem: &str) {
        let wanted = self.transfers.wanted();
        let unwanted = files
            .iter()
            .map(|(file, _)| *file)
            .filter(|file| !wanted.contains(&file.relative()));
        self.discard(&Vec::from_iter(unwanted), problem).await;
    }

    /// Like [`Self::give_up`], even if tasks still want the files.
    pub(super) async fn discard(&self, files: &[FileName], problem: &str) {
        let mut given_up = FileSet::default();
        for file in files {
            if !self.transfers.arriving.give_up(&file.shown()).await {
                continue;
            }

            tracing::error!(
                file = file.relative(),
                problem,
                "giving up the download of a file that is already in use"
            );
            given_up.add_file(&file.relative());
            for path in [file.path(&self.layout), file.part(&self.layout)] {
                if let Err(error) = std::fs::remove_file(&path) {
                    tracing::debug!(%error, path = %path.display(), "cannot remove a partial file; it may not exist");
                }
            }
        }
        self.users.end_those_that_need(&given_up, problem).await;
    }

    /// Continues the downloads of files that forks from an earlier agent already use.
    pub async fn resume_arriving(self: &Arc<Self>) -> std::io::Result<()> {
        let names = self.transfers.arriving.find().await?;
        // Also removes partial files that a dead page server never showed.
        remove_parts(&self.layout)?;
        if names.is_empty() {
            return Ok(());
        }

        tracing::info!(
            files = names.len(),
            "continuing the download of files that are already in use"
        );
        let storage = Arc::clone(self);
        self.tasks.spawn(async move {
            // The latest state is needed to find the snapshots to which the files belong.
            storage.cluster.catch_up().await;
            if storage.cancel.is_cancelled() {
                return;
            }
            for name in names {
                storage.resume_one(&name).await;
            }
        });
        Ok(())
    }

    async fn resume_one(self: &Arc<Self>, name: &str) {
        let state = self.cluster.state();
        let file = FileName::of_shown(name);
        // The base of a starter is also in snapshots that nobody here needs.
        let sources = state
            .vms
            .of(self.cluster.here())
            .filter_map(|vm| match vm.source {
                domain::VmSource::Snapshot(id) => state.snapshots.get(&id),
                domain::VmSource::Image => None,
            });
        let snapshot = sources.chain(state.snapshots.values()).find(|snapshot| {
            let content = snapshot.content.as_ref();
            content.is_some_and(|content| {
                file::of_snapshot(content)
                    .iter()
                    .any(|(one, _)| Some(*one) == file)
            })
        });
        // Images that share the file differ in others, so one that a VM here uses comes first.
        let of_vms = state
            .vms
            .of(self.cluster.here())
            .filter_map(|vm| state.images.get(&vm.spec.image));
        let image = of_vms
            .chain(state.images.values())
            .find(|image| matches!(file, Some(FileName::Image(sha256)) if image.has_blob(&sha256)));

        match (file, snapshot, image) {
            (_, Some(snapshot), _) => self.begin_obtaining(snapshot.id),
            (_, None, Some(image)) => self.begin_fetch(image.id),
            (Some(file), None, None) => {
                let why = StorageError::SnapshotGone.to_string();
                self.give_up(&[(file, Expected::Parts)], &why).await;
            }
            (None, None, None) => {
                self.transfers.arriving.give_up(name).await;
            }
        }
    }
}

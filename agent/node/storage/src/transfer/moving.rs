//! Receives the files of a VM that moves to this node. They come from the VM's old node: most of them while the VM
//! still runs there, and then the last changes. No other node has these files, and nothing in the state refers to them
//! yet.

use std::{fs::File, sync::Arc};

use common::{blocking::blocking, host::admission::Need};
use domain::{Content, FileId, NodeId, SnapshotId, VmId};
use os::write_back::sync_folder;

use super::{
    SnapshotPin,
    file::{self, Expected, FileName},
    file_error,
    wanted::Sources,
};
use crate::{Storage, errors::StorageError, files::FileSet, lineages::Reserved};

/// The files to receive for a VM.
#[derive(Debug, Clone, Copy)]
pub enum MovedFiles<'a> {
    /// Memory and disk of a VM that still runs.
    Ahead(&'a Content),
    /// A complete snapshot of a stopped VM.
    Moment(&'a Content),
    /// The layers of a disk.
    Disk(&'a [FileId]),
}

impl MovedFiles<'_> {
    fn files(self) -> Vec<(FileName, Expected)> {
        match self {
            Self::Moment(content) => file::of_snapshot(content),
            Self::Ahead(content) => {
                let mut files = file::of_snapshot(content);
                files.retain(|(file, _)| !matches!(file, FileName::Stream(_)));
                files
            }
            Self::Disk(layers) => {
                let layers = layers.iter().copied().map(FileName::DiskLayer);
                layers.map(|layer| (layer, Expected::Parts)).collect()
            }
        }
    }

    fn content(&self) -> Option<&Content> {
        match self {
            Self::Ahead(content) | Self::Moment(content) => Some(content),
            Self::Disk(_) => None,
        }
    }

    fn layers(&self) -> &[FileId] {
        match self {
            Self::Ahead(content) | Self::Moment(content) => &content.layers,
            Self::Disk(layers) => layers,
        }
    }
}

/// The received files of a VM. They stay on this node while this is held.
#[derive(Debug, Default)]
pub struct ReceivedFiles {
    pin: Option<(SnapshotPin, Reserved)>,
}

impl Storage {
    /// Fetches the files of a VM from the node `from`. `id` identifies the move.
    pub async fn receive_files(
        self: &Arc<Self>,
        received: &mut ReceivedFiles,
        id: SnapshotId,
        lineage: VmId,
        moved: MovedFiles<'_>,
        from: NodeId,
    ) -> Result<(), StorageError> {
        let files = match moved.content() {
            Some(content) => FileSet::of_content(content),
            None => FileSet::of_layers(moved.layers()),
        };
        let pin = SnapshotPin::new(self, id, &files).await;
        let state = self.cluster.state();
        let reserved = self.reserve_lineage(&state, lineage)?;

        if let Some(content) = moved.content() {
            self.admit(Need {
                memory: 0,
                disk: self.missing_memory(content) + content.layer_bytes,
            })
            .await?;
        }
        self.ensure_files(moved.files(), &reserved, Sources::Node(from), &pin, None)
            .await?;

        // Replace the earlier files only now, so that they stay until the new ones are here.
        received.pin = Some((pin, reserved));
        Ok(())
    }

    /// Syncs disk layers to disk, so that the VM survives a crash of this host.
    pub async fn layers_on_disk(&self, moved: MovedFiles<'_>) -> Result<(), StorageError> {
        let layout = self.layout.clone();
        let files = moved.layers().iter().copied().map(FileName::DiskLayer);
        let files: Vec<_> = files.map(|file| file.path(&layout)).collect();
        let synced = blocking(move || {
            for file in files {
                File::open(file)?.sync_data()?;
            }
            sync_folder(&layout.layers())
        });
        synced
            .await
            .map_err(file_error("sync its disk on this host"))
    }
}

//! Receives the files of a VM that moves to this node. They come from the VM's old node: most of them while the VM
//! still runs there, and then the last changes. No other node has these files, and nothing in the state refers to them
//! yet.

use std::{fs::File, io, sync::Arc};

use domain::{Content, FileId, NodeId, SnapshotId, VmId};
use os::write_back::sync_folder;

use super::{
    Kept,
    file::{self, Expected, FileName},
    file_error,
};
use crate::{
    host::admission::Need,
    storage::{Storage, errors::StorageError, files::Files, lineages::Reserved},
};

/// The files to receive for a VM.
#[derive(Debug, Clone, Copy)]
pub enum Goods<'a> {
    /// Memory and disk of a VM that still runs.
    Ahead(&'a Content),
    /// A complete snapshot of a stopped VM.
    Moment(&'a Content),
    /// The layers of a disk.
    Disk(&'a [FileId]),
}

impl Goods<'_> {
    fn files(self) -> Vec<(FileName, Expected)> {
        let is_stream = |file: &FileName| matches!(file, FileName::Stream(_));
        match self {
            Self::Moment(content) => file::of_snapshot(content),
            Self::Ahead(content) => {
                let all = file::of_snapshot(content).into_iter();
                all.filter(|(file, _)| !is_stream(file)).collect()
            }
            Self::Disk(layers) => {
                let layers = layers.iter().copied().map(FileName::Layer);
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
pub struct Stock {
    kept: Option<(Kept, Reserved)>,
}

impl Storage {
    /// Fetches the files of a VM from the node `from`. `id` identifies the move.
    pub async fn stock_up(
        self: &Arc<Self>,
        stock: &mut Stock,
        id: SnapshotId,
        lineage: VmId,
        goods: Goods<'_>,
        from: NodeId,
    ) -> Result<(), StorageError> {
        let mut files = Files::default();
        match goods.content() {
            Some(content) => files.add_content(content),
            None => files.add_layers(goods.layers()),
        }
        let kept = Kept::begin(self, id, &files);
        let state = self.cluster.state();
        let reserved = self.reserve_lineage(&state, lineage)?;
        self.until_collected().await;
        let similar = match goods.content() {
            Some(content) => {
                self.host.admit(Need {
                    memory: 0,
                    disk: self.missing_memory(content) + content.layer_bytes,
                })?;
                self.similar_base(&state, lineage, content)
            }
            None => None,
        };
        self.ensure_files(
            goods.files(),
            &reserved,
            similar,
            || vec![from],
            &kept,
            None,
        )
        .await?;
        // Replace the earlier files only now, so that they stay until the new ones are here.
        stock.kept = Some((kept, reserved));
        Ok(())
    }

    /// Syncs disk layers to disk, so that the VM survives a crash of this host.
    pub async fn layers_on_disk(&self, goods: Goods<'_>) -> Result<(), StorageError> {
        let layout = self.layout.clone();
        let files = goods.layers().iter().copied().map(FileName::Layer);
        let files: Vec<_> = files.map(|file| file.path(&layout)).collect();
        let sync = move || {
            for file in files {
                File::open(file)?.sync_data()?;
            }
            sync_folder(&layout.layers())
        };
        let synced = tokio::task::spawn_blocking(sync).await;
        synced
            .map_err(io::Error::other)
            .flatten()
            .map_err(file_error("sync its disk on this host"))
    }
}

//! The target's part of a volume's move. The reconciler deletes what a failed one leaves.

use std::{io, sync::Arc};

use domain::{NodeId, VolumeId};
use os::failpoint;
use tokio::{fs, io::AsyncWriteExt as _, net::UnixStream, sync::OwnedMutexGuard};
use volume::control::{self, Command};

use super::{
    errors::VolumeError,
    leftovers,
    relay::{self, Incoming},
    servers::Servers,
    slots::Slot,
};

/// A server that waits for the export of another node.
#[derive(Debug)]
pub struct Import {
    servers: Arc<Servers>,
    slot: Arc<Slot>,
    source: NodeId,
    moves: u64,
    stream: UnixStream,
    _moving: OwnedMutexGuard<()>,
}

impl Import {
    /// Refused unless the volume is on `source`, and `moves` is the number of its latest attempt.
    pub async fn begin(
        servers: Arc<Servers>,
        source: NodeId,
        id: VolumeId,
        moves: u64,
    ) -> Result<Self, VolumeError> {
        let slot = servers.slots.get(id);
        let moving = Arc::clone(&slot.moving).lock_owned().await;
        let volume = servers.expect_at(id, source, moves).await?;

        leftovers::discard_arriving(&servers, &slot).await?;
        leftovers::settle_old_copy(&servers, &slot, &volume).await?;
        if fs::try_exists(servers.folders.of(id)).await? {
            return Err(VolumeError::EarlierCopy(servers.folders.of(id)));
        }

        let mut settings = servers.local_settings(&volume);
        settings.folder = servers.folders.partial(id);
        // A volume whose limit was lowered below its size must move too.
        settings.limits.size = Some(u64::MAX);
        fs::create_dir_all(servers.folders.arriving(id)).await?;
        slot.importer.start(&settings).await?;
        let stream = slot.importer.open(&Command::Import).await?;
        failpoint::reached("volume.import-begun");

        Ok(Self {
            servers,
            slot,
            source,
            moves,
            stream,
            _moving: moving,
        })
    }

    /// Returns when the copy is complete and on disk.
    pub async fn receive(mut self, export: Incoming) -> Result<(), VolumeError> {
        tokio::select! {
            imported = feed(&mut self.stream, export) => imported?,
            () = relay::until_away(&self.servers.cluster, self.source) => return Err(VolumeError::Timeout),
        }
        failpoint::reached("volume.imported");

        self.slot.importer.stop().await?;
        self.servers
            .folders
            .complete(self.slot.id, self.moves)
            .await?;
        failpoint::reached("volume.arrived");
        Ok(())
    }
}

/// Only the server knows whether the export was complete, or why it has stopped reading.
async fn feed(server: &mut UnixStream, export: Incoming) -> io::Result<()> {
    if let Err(error) = relay::deliver(export, server).await {
        tracing::debug!(%error, "the export of a volume has broken off");
        server.shutdown().await?;
    }
    control::answer(server).await.map(drop)
}

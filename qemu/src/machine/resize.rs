//! Grows the disk of a machine. Frozen layers keep their size; QEMU reads zeros beyond their end.

use super::{Machine, MachineError};
use crate::{
    disk,
    qmp::{BlockResize, QueryBlock},
};

impl Machine {
    /// Returns the size of the disk as the guest sees it, bytes.
    pub(super) async fn disk_bytes(&mut self) -> Result<u64, MachineError> {
        if self.known_disk_bytes.is_none() {
            let top = self
                .record
                .layers
                .first()
                .map(|top| disk::layer_node(top).node);
            let devices = self.qmp.run(QueryBlock).await?;
            let mut media = devices.into_iter().filter_map(|device| device.inserted);
            let disk = media.find(|medium| medium.node_name == top);
            self.known_disk_bytes = disk.map(|disk| disk.image.virtual_size);
        }
        self.known_disk_bytes
            .ok_or(MachineError::NotReady("the machine has no disk"))
    }

    /// Grows the disk if the machine has one that is smaller than `bytes`.
    pub async fn ensure_disk_size(&mut self, bytes: u64) -> Result<(), MachineError> {
        if self.record.layers.is_empty() || self.disk_bytes().await? >= bytes {
            return Ok(());
        }
        self.grow_disk(bytes).await
    }

    /// Grows the disk to at least `bytes`. Notifies the guest even if the size is unchanged.
    pub async fn grow_disk(&mut self, bytes: u64) -> Result<(), MachineError> {
        let size = bytes.max(self.disk_bytes().await?);
        // The next overlay must never be smaller than the disk: it would hide the guest's data after a capture or a
        // boot. So an overlay that QEMU failed to open is dropped, and an open one grows first.
        if self.spare.is_none() {
            self.update_record(|record| record.next_layer = None)?;
        }
        self.known_disk_bytes = None;
        for layer in self.spare.iter().chain(self.record.layers.first()) {
            let node_name = disk::layer_node(layer).node;
            self.qmp.run(BlockResize { node_name, size }).await?;
        }
        self.known_disk_bytes = Some(size);
        Ok(())
    }
}

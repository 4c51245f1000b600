//! The top of a machine's disk chain: its size, and the overlay to which the next capture switches.
//!
//! When the disk grows, frozen layers keep their size; QEMU reads zeros beyond their end.

use os::failpoint;

use super::{
    errors::{MachineError, NotReady, system},
    instance::Instance,
    launch::Launch,
    nodes::{block_nodes, used_node},
};
use crate::{
    disk,
    loan::{Loan, Mode},
    names::DiskLayerName,
    qmp::{BlockResize, BlockdevAdd, BlockdevSnapshot, QueryBlock},
    record::VmRecord,
    spec::overlay_node,
};

/// What the agent knows about the disk in QEMU. The VM's record lists the layers.
#[derive(Debug, Default)]
pub(super) struct DiskChain {
    /// An overlay that is open in QEMU but not in use yet.
    spare: Option<DiskLayerName>,
    /// Size of the disk, bytes, once it is known.
    known_size: Option<u64>,
}

impl DiskChain {
    pub fn new(launch: &Launch) -> Self {
        Self {
            spare: None,
            known_size: launch.new_layer.then_some(launch.disk_bytes),
        }
    }

    /// Finds out how far an earlier agent got with the next overlay, and corrects the record.
    pub async fn adopt(vm: &mut Instance) -> Result<Self, MachineError> {
        let mut chain = Self::default();
        let Some(next) = vm.record.next_layer.clone() else {
            return Ok(chain);
        };

        let node = disk::layer_node(&next).node;
        let top = used_node(&vm.qmp, disk::NODE_PREFIX).await?;
        if top.as_deref() == Some(&node) {
            chain.note_switch(&mut vm.record);
            vm.save_record()?;
        } else if block_nodes(&vm.qmp).await?.contains(&node) {
            chain.spare = Some(next);
        } else {
            vm.update_record(|record| record.next_layer = None)?;
        }
        Ok(chain)
    }

    /// Returns the size of the disk as the guest sees it, bytes.
    pub async fn size(&mut self, vm: &Instance) -> Result<u64, MachineError> {
        if self.known_size.is_none() {
            let top = vm
                .record
                .layers
                .first()
                .map(|top| disk::layer_node(top).node);
            let devices = vm.qmp.run(QueryBlock).await?;
            let mut media = devices.into_iter().filter_map(|device| device.inserted);
            let disk = media.find(|medium| medium.node_name == top);
            self.known_size = disk.map(|disk| disk.image.virtual_size);
        }
        self.known_size.ok_or(NotReady::NoDisk.into())
    }

    /// Grows the disk if the machine has one that is smaller than `bytes`.
    pub async fn ensure_size(&mut self, vm: &mut Instance, bytes: u64) -> Result<(), MachineError> {
        if vm.record.layers.is_empty() || self.size(vm).await? >= bytes {
            return Ok(());
        }
        self.grow(vm, bytes).await
    }

    /// Grows the disk to at least `bytes`. Notifies the guest even if the size is unchanged.
    pub async fn grow(&mut self, vm: &mut Instance, bytes: u64) -> Result<(), MachineError> {
        let size = bytes.max(self.size(vm).await?);

        // The next overlay must never be smaller than the disk: it would hide the guest's data after a capture or a
        // boot. So an overlay that QEMU failed to open is dropped, and an open one grows first.
        if self.spare.is_none() {
            vm.update_record(|record| record.next_layer = None)?;
        }

        let limit = disk::max_file_bytes(&vm.engine.layout, vm.record.layers.first(), size);
        let limited = vm.process.limit_file_size(vm.record.process_user(), limit);
        limited.map_err(system("cannot let QEMU grow its disk"))?;

        self.known_size = None;
        for layer in self.spare.iter().chain(vm.record.layers.first()) {
            let node_name = disk::layer_node(layer).node;
            vm.qmp.run(BlockResize { node_name, size }).await?;
        }
        self.known_size = Some(size);
        Ok(())
    }

    /// Opens the overlay in QEMU that the disk will switch to.
    pub async fn open_next_overlay(
        &mut self,
        vm: &mut Instance,
        name: &DiskLayerName,
    ) -> Result<(), MachineError> {
        if vm.record.layers.is_empty() || self.spare.is_some() {
            return Ok(());
        }
        if vm.engine.layout.layer(name).exists() {
            // The file may be an overlay of another capture that is in use.
            return Err(NotReady::OverlayExists.into());
        }

        let disk_bytes = self.size(vm).await?;
        vm.engine.overlays.prepare(disk_bytes).await?;
        vm.engine
            .overlays
            .create(name, disk_bytes, vm.record.user)?;
        failpoint::write("capture.overlay-made")
            .map_err(system("cannot create the disk's next overlay"))?;

        // Save the record before the overlay can be in use. If the process is lost, the VM is started with the overlay
        // on top of the disk. This is correct whether the overlay was used or is still empty.
        vm.record.next_layer = Some(name.clone());
        vm.save_record()?;
        failpoint::reached("capture.overlay-saved");

        let node = disk::layer_node(name);
        let loan = Loan::once(&node.path, Mode::ReadWrite);
        vm.run_with(vec![loan], BlockdevAdd(overlay_node(&node)))
            .await?;
        self.spare = Some(name.clone());
        failpoint::reached("capture.overlay-open");
        Ok(())
    }

    /// Lets QEMU write to the next overlay instead of `top`. [`Self::note_switch`] must follow.
    pub async fn switch(&self, vm: &Instance, top: &DiskLayerName) -> Result<(), MachineError> {
        let next = self.spare.as_ref().ok_or(NotReady::NoNextOverlay)?;
        let snapshot = BlockdevSnapshot {
            node: disk::layer_node(top).node,
            overlay: disk::layer_node(next).node,
        };
        vm.qmp.run(snapshot).await?;
        Ok(())
    }

    /// Makes the next overlay the writable layer of `record`. Does not save the record.
    pub fn note_switch(&mut self, record: &mut VmRecord) {
        record.layers = record.layers_with_next();
        record.next_layer = None;
        self.spare = None;
    }
}

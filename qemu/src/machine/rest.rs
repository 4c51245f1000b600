//! Freezes the disk of a VM that has no process.

use super::{
    Engine,
    errors::{MachineError, in_thread, system},
    uefi,
};
use crate::{
    names::{DiskLayerName, VmName},
    record::VmRecord,
};

/// Freezes all layers of a stopped VM's disk, so that other VMs can use them. Creates the layer `next` for later
/// writes; its name must never have been used. The VM must not be started meanwhile.
///
/// Returns the frozen layers, newest first. Returns `None` if the VM has never run on this node.
pub async fn freeze_disk(
    engine: &Engine,
    vm: &VmName,
    next: &DiskLayerName,
    disk_bytes: u64,
) -> Result<Option<Vec<DiskLayerName>>, MachineError> {
    let dir = engine.layout.vm(vm);
    let Some(mut record) = VmRecord::load(&dir)?.filter(|record| record.has_run) else {
        return Ok(None);
    };
    let layers = record.layers_with_next();
    let Some(top) = layers.first() else {
        return Ok(Some(layers));
    };
    uefi::append_stored(&dir, engine.layout.layer(top)).await?;

    engine.overlays.prepare(disk_bytes).await?;
    engine.overlays.create(next, disk_bytes, record.user)?;
    record.layers = std::iter::once(next).chain(&layers).cloned().collect();
    record.next_layer = None;

    // Save the record before freezing: otherwise a VM that is started after a crash of the agent would have no writable
    // layer.
    record.save(&dir)?;
    in_thread("cannot sync the VM's record", move || VmRecord::sync(&dir)).await?;
    for layer in &layers {
        let frozen = engine.overlays.freeze(layer);
        frozen.map_err(system("cannot freeze a layer of the VM's disk"))?;
    }
    Ok(Some(layers))
}

//! Changes the files behind a machine's [layer disk](crate::layer_disk).

use serde_json::json;

use super::{
    errors::{MachineError, system},
    instance::Instance,
    nodes::{block_nodes, used_node},
};
use crate::{
    hardware::Device,
    layer_disk::{self, EMPTY, ID, LayerDisk},
    layout::{LAYER_DISK, share, write_whole},
    qmp::{BlockdevAdd, BlockdevDel, QomSet},
};

/// Names of the block node that the device uses, and of the next one, by turns.
const NODES: [&str; 2] = ["shelf-a", "shelf-b"];

/// The files on a machine's layer disk.
#[derive(Debug)]
pub(super) enum LayerFiles {
    /// An earlier agent has set them, or a change has failed.
    Unknown,
    Known(LayerDisk),
}

impl LayerFiles {
    /// Does nothing in a machine from an older agent, which has no layer disk. Its guest reports that.
    pub async fn set(&mut self, vm: &Instance, files: &LayerDisk) -> Result<(), MachineError> {
        if matches!(&*self, Self::Known(current) if current == files)
            || !vm.has_device(Device::LayerDisk)
        {
            return Ok(());
        }

        let old = match std::mem::replace(self, Self::Unknown) {
            Self::Known(current) if current.is_empty() => None,
            Self::Known(_) | Self::Unknown => remove_unused_nodes(vm).await?,
        };
        let new = if files.is_empty() {
            ID
        } else {
            open_node(vm, NODES[usize::from(old == Some(NODES[0]))], files).await?
        };

        if old.unwrap_or(ID) != new {
            let switch = QomSet {
                path: format!("/machine/peripheral/{ID}"),
                property: "drive".to_owned(),
                value: new.into(),
            };
            vm.qmp.run(switch).await?;
        }
        if let Some(node_name) = old.map(str::to_owned) {
            vm.qmp.run(BlockdevDel { node_name }).await?;
        }

        *self = Self::Known(files.clone());
        Ok(())
    }
}

/// Removes a node that a killed agent has left. Returns the node that the device uses, unless that is the empty one.
async fn remove_unused_nodes(vm: &Instance) -> Result<Option<&'static str>, MachineError> {
    let all = block_nodes(&vm.qmp).await?;
    let used = used_node(&vm.qmp, ID).await?;
    let used = NODES.into_iter().find(|node| used.as_deref() == Some(node));
    for node in NODES
        .into_iter()
        .filter(|node| all.contains(*node) && used != Some(node))
    {
        vm.qmp
            .run(BlockdevDel {
                node_name: node.to_owned(),
            })
            .await?;
    }
    Ok(used)
}

async fn open_node(
    vm: &Instance,
    name: &'static str,
    files: &LayerDisk,
) -> Result<&'static str, MachineError> {
    for (file, content) in [
        (EMPTY, String::new()),
        (LAYER_DISK, layer_disk::descriptor(files)),
    ] {
        let path = vm.dir.path().join(file);
        write_whole(&path, content.as_bytes())
            .and_then(|()| share(&path, vm.record.lineage()))
            .map_err(system("cannot describe the disk for layers"))?;
    }
    let file = json!({"driver": "file", "filename": vm.dir.layer_disk_for_qemu()});
    let node = json!({"driver": "vmdk", "node-name": name, "read-only": true, "file": file});
    vm.qmp.run(BlockdevAdd(node)).await?;
    Ok(name)
}

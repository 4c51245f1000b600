//! Changes the files behind a machine's [layer disk](crate::layer_disk).

use serde_json::json;

use super::{Machine, MachineError, block_nodes, system};
use crate::{
    hardware::Device,
    layer_disk::{self, EMPTY, ID, LayerDisk},
    layout::{LAYER_DISK, share, write_whole},
    qmp::{BlockdevAdd, BlockdevDel, QomSet},
};

/// Names of the block node that the device uses, and of the next one, by turns.
const NODES: [&str; 2] = ["shelf-a", "shelf-b"];

impl Machine {
    /// Puts files on the layer disk. A guest that has mounted layers needs them before it continues.
    ///
    /// Does nothing in a machine from an older agent, which has no layer disk. Its guest reports that.
    pub async fn set_layer_disk(&mut self, wanted: &LayerDisk) -> Result<(), MachineError> {
        if self.layer_disk.as_ref() == Some(wanted)
            || !self.record.hardware.devices.contains(&Device::LayerDisk)
        {
            return Ok(());
        }
        let is_empty = self.layer_disk.take().is_some_and(|known| known.is_empty());
        let old = match is_empty {
            true => None,
            false => self.remove_unused_nodes().await?,
        };
        let new = match wanted.is_empty() {
            true => ID,
            false => {
                self.open_node(NODES[usize::from(old == Some(NODES[0]))], wanted)
                    .await?
            }
        };
        let switch = QomSet {
            path: format!("/machine/peripheral/{ID}"),
            property: "drive".to_owned(),
            value: new.into(),
        };
        if old.unwrap_or(ID) != new {
            self.qmp.run(switch).await?;
        }
        if let Some(node_name) = old.map(str::to_owned) {
            self.qmp.run(BlockdevDel { node_name }).await?;
        }
        self.layer_disk = Some(wanted.clone());
        Ok(())
    }

    /// Removes a node that a killed agent has left. Returns the node that the device uses, unless that is the empty one.
    async fn remove_unused_nodes(&self) -> Result<Option<&'static str>, MachineError> {
        let (all, used) = (
            block_nodes(&self.qmp).await?,
            super::used_node(&self.qmp, ID).await?,
        );
        let used = NODES.into_iter().find(|node| used.as_deref() == Some(node));
        for node in NODES
            .into_iter()
            .filter(|node| all.contains(*node) && used != Some(node))
        {
            self.qmp
                .run(BlockdevDel {
                    node_name: node.to_owned(),
                })
                .await?;
        }
        Ok(used)
    }

    async fn open_node(
        &self,
        name: &'static str,
        wanted: &LayerDisk,
    ) -> Result<&'static str, MachineError> {
        for (file, content) in [
            (EMPTY, String::new()),
            (LAYER_DISK, layer_disk::descriptor(wanted)),
        ] {
            let path = self.dir.path().join(file);
            write_whole(&path, content.as_bytes())
                .and_then(|()| share(&path, self.record.lineage()))
                .map_err(system("cannot describe the disk for layers"))?;
        }
        let file = json!({"driver": "file", "filename": self.dir.layer_disk_for_qemu()});
        let node = json!({"driver": "vmdk", "node-name": name, "read-only": true, "file": file});
        self.qmp.run(BlockdevAdd(node)).await?;
        Ok(name)
    }
}

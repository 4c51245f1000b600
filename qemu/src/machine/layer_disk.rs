//! Changes the files behind a machine's [layer disk](crate::layer_disk).

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, fchown},
};

use os::files::{if_there, remove_if_there};
use serde_json::json;

use super::{
    errors::{MachineError, system},
    instance::Instance,
    nodes::{block_nodes, switch_node, used_node},
};
use crate::{
    hardware::Device,
    layer_disk::{self, AppLayerDisk, EMPTY, ID, WINDOW_BYTES},
    layout::{LAYER_DISK, VmDir, share, write_whole},
    loan::{Loan, Mode},
    qmp::{BlockdevAdd, BlockdevDel},
};

/// Names of the block node that the device uses, and of the next one, by turns.
const NODES: [&str; 2] = ["shelf-a", "shelf-b"];

/// The files on a machine's layer disk.
#[derive(Debug)]
pub(super) struct AppLayerFiles {
    /// Unknown if an earlier agent has set them, or a change has failed.
    current: Option<AppLayerDisk>,
    has_window: bool,
}

impl AppLayerFiles {
    pub fn new(current: Option<AppLayerDisk>) -> Self {
        Self {
            current,
            has_window: false,
        }
    }

    /// True if the device certainly has the empty node with which a process starts.
    pub fn is_untouched(&self) -> bool {
        !self.has_window && self.current.as_ref().is_some_and(AppLayerDisk::is_empty)
    }

    /// Does nothing in a machine from a stored snapshot whose hardware has no layer disk. Its guest reports that.
    pub async fn set(&mut self, vm: &Instance, files: &AppLayerDisk) -> Result<(), MachineError> {
        if self.current.as_ref() != Some(files) && vm.has_device(Device::AppLayerDisk) {
            self.switch(vm, files).await?;
        }

        // A descriptor that is left from earlier layers, or from an earlier process, would mislead `has_layer_disk`.
        if files.is_empty() && !self.has_window {
            remove_if_there(&vm.dir.path().join(LAYER_DISK)).map_err(system(
                "cannot remove the description of the disk for layers",
            ))?;
        }
        Ok(())
    }

    async fn switch(&mut self, vm: &Instance, files: &AppLayerDisk) -> Result<(), MachineError> {
        let old = match self.current.take() {
            Some(current) if current.is_empty() && !self.has_window => None,
            _ => remove_unused_nodes(vm).await?,
        };
        let new = if files.is_empty() && !self.has_window {
            ID
        } else {
            open_node(vm, old, files).await?
        };

        if old.unwrap_or(ID) != new {
            switch_node(&vm.qmp, ID, new).await?;
        }
        if let Some(node_name) = old.map(str::to_owned) {
            vm.qmp.run(BlockdevDel { node_name }).await?;
        }

        self.current = Some(files.clone());
        Ok(())
    }

    /// Returns the file that the guest reads in slot 0, or `None` without a layer disk.
    pub async fn open_window(&mut self, vm: &Instance) -> Result<Option<File>, MachineError> {
        if !vm.has_device(Device::AppLayerDisk) {
            return Ok(None);
        }

        self.has_window = true;
        if remove_unused_nodes(vm).await?.is_none() {
            let node = open_node(vm, None, &AppLayerDisk::default()).await?;
            switch_node(&vm.qmp, ID, node).await?;
        }
        window_file(vm)
            .map(Some)
            .map_err(system("cannot open the window for volumes"))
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

fn window_file(vm: &Instance) -> io::Result<File> {
    File::options().write(true).open(vm.dir.path().join(EMPTY))
}

/// Creates a window that only this VM's user can read. Other VMs of the lineage may belong to other owners.
fn create_window(vm: &Instance) -> io::Result<()> {
    write_whole(&vm.dir.path().join(EMPTY), &[])?;

    let window = window_file(vm)?;
    window.set_len(WINDOW_BYTES)?;
    window.set_permissions(Permissions::from_mode(0o600))?;
    fchown(window, vm.record.user.map(|(uid, _)| uid), None)
}

/// True if the latest process in `directory` has got exactly these files.
pub fn has_layer_disk(directory: &VmDir, files: &AppLayerDisk) -> io::Result<bool> {
    Ok(
        match if_there(fs::read_to_string(directory.path().join(LAYER_DISK)))? {
            Some(descriptor) => descriptor == layer_disk::descriptor(files),
            None => files.is_empty(),
        },
    )
}

fn write_descriptor(vm: &Instance, files: &AppLayerDisk) -> io::Result<()> {
    let path = vm.dir.path().join(LAYER_DISK);
    write_whole(&path, layer_disk::descriptor(files).as_bytes())?;
    share(&path, vm.record.lineage())
}

/// Opens the node that follows `old`, and returns its name.
async fn open_node(
    vm: &Instance,
    old: Option<&str>,
    files: &AppLayerDisk,
) -> Result<&'static str, MachineError> {
    let cannot = "cannot describe the disk for layers";
    // A process keeps its window, and never sees that of an earlier one.
    if old.is_none() {
        create_window(vm).map_err(system(cannot))?;
    }
    write_descriptor(vm, files).map_err(system(cannot))?;

    let name = NODES[usize::from(old == Some(NODES[0]))];
    let file = json!({"driver": "file", "filename": vm.dir.file_for_qemu(LAYER_DISK)});
    let node = json!({"driver": "vmdk", "node-name": name, "read-only": true, "file": file});
    let loans = layer_disk::files(files)
        .chain([LAYER_DISK.to_owned()])
        .map(|file| Loan::reusable(vm.dir.file_for_qemu(&file), Mode::Read));
    vm.run_with(loans.collect(), BlockdevAdd(node)).await?;
    Ok(name)
}

//! The file in a VM's directory that keeps UEFI's variables from one process to the next.
//!
//! The variables are in flash memory. QEMU reads it from the file at its start, and writes each change through. They reach
//! another VM or another node in one of two ways:
//!
//! - The flash memory is a RAM block, so every stream has it. After a load, [`save_loaded`] copies it to the file.
//! - A disk can also boot without a stream. So whenever a disk is frozen, the variables are put behind the last cluster of
//!   its top layer, where QEMU ignores them. They are then sent, synced and deleted with that layer, and [`prepare`] finds
//!   them at the next boot.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use os::files::if_there;

use super::{
    errors::{MachineError, in_thread, system},
    launch::Launch,
};
use crate::{
    hardware::UEFI_DEFAULTS,
    layout::{Layout, UEFI_VARIABLES, VmDir, write_whole},
    memory::MainMemory,
    stream::Block,
};

/// The size of the variables in every build of OVMF for 4 MiB of flash memory.
const BYTES: usize = 528 << 10;
/// QEMU's name of the RAM block with the variables.
const RAM_BLOCK: &str = "system.flash1";
/// The last bytes of a layer that has variables before them.
const MAGIC: &[u8] = b"FPUEFIV1";
/// The largest cluster of qcow2. A file may end within its last cluster, whose rest must read as zeros.
const MAX_CLUSTER: u64 = 2 << 20;

/// Creates the VM's file unless it exists. A guest that boots gets the newest variables that came with its disk, if any.
pub(super) async fn prepare(
    layout: &Layout,
    dir: &VmDir,
    launch: &Launch,
) -> Result<(), MachineError> {
    let file = path(dir);
    let boots = launch.start.boots();
    let frozen = launch.layers.iter().skip(1).filter(|_| boots);
    let frozen = Vec::from_iter(frozen.map(|layer| layout.layer(layer)));
    let expects_variables = boots && launch.has_run;

    in_thread("cannot prepare UEFI's variables", move || {
        if read(&file)?.is_some() {
            return Ok(());
        }
        for layer in frozen {
            if let Some(variables) = read_from_layer(&layer)? {
                return write_whole(&file, &variables);
            }
        }

        if expects_variables {
            tracing::warn!(file = %file.display(), "a disk that has run before has no UEFI variables; booting with the defaults");
        }
        write_whole(&file, &fs::read(UEFI_DEFAULTS)?)
    })
    .await
}

/// Saves the variables of a stream that was just loaded. QEMU does that only at `cont`, which a paused VM may never get.
pub(super) fn save_loaded(dir: &VmDir, memory: &MainMemory) -> Result<(), MachineError> {
    let saved = memory.block(RAM_BLOCK, BYTES).and_then(|variables| {
        // In place, because QEMU has the file open.
        let file = File::options().write(true).open(path(dir))?;
        file.write_all_at(&variables, 0)
    });
    saved.map_err(system("cannot save UEFI's variables"))
}

/// Appends the variables of a VM without a process, if it has any, to its top layer.
pub(super) async fn append_stored(dir: &VmDir, layer: PathBuf) -> Result<(), MachineError> {
    let file = path(dir);
    in_thread("cannot add UEFI's variables to the disk", move || {
        read(&file)?.map_or(Ok(()), |variables| append(&layer, &variables))
    })
    .await
}

/// Appends the variables among a capture's RAM blocks, if it has any, to the layer that QEMU has just left. Blocks.
pub(super) fn append_captured(blocks: &[(Block, Vec<u8>)], layer: &Path) -> io::Result<()> {
    let flash = blocks.iter().find(|(block, _)| block.name == RAM_BLOCK);
    flash.map_or(Ok(()), |(_, variables)| append(layer, variables))
}

fn append(layer: &Path, variables: &[u8]) -> io::Result<()> {
    let layer = File::options().write(true).open(layer)?;
    let end = layer.metadata()?.len().next_multiple_of(MAX_CLUSTER);
    layer.write_all_at(&[variables, MAGIC].concat(), end)
}

fn read_from_layer(layer: &Path) -> io::Result<Option<Vec<u8>>> {
    let layer = File::open(layer)?;
    let mut tail = vec![0; BYTES + MAGIC.len()];
    let Some(start) = layer.metadata()?.len().checked_sub(tail.len() as u64) else {
        return Ok(None);
    };
    layer.read_exact_at(&mut tail, start)?;
    Ok(tail.strip_suffix(MAGIC).map(<[u8]>::to_vec))
}

/// Returns `None` if the file is missing, or if a power failure has left a new one empty.
fn read(file: &Path) -> io::Result<Option<Vec<u8>>> {
    // The VM's process may have changed the length.
    let content = if_there(os::untrusted::read(file, None, BYTES as u64))?;
    match content.as_ref().map_or(0, Vec::len) {
        0 => Ok(None),
        BYTES => Ok(content),
        _ => Err(io::Error::other(format!(
            "{} is damaged; delete it to boot with other variables",
            file.display()
        ))),
    }
}

fn path(dir: &VmDir) -> PathBuf {
    dir.path().join(UEFI_VARIABLES)
}

//! Moves devices between the host's drivers and `vfio-pci`. All functions block.
//!
//! An empty file `devices/ADDRESS` in the data directory says that this agent has taken a device. It is created first and
//! deleted last, so that the next agent can complete either change.

use std::{
    fs, io,
    path::Path,
    process::Command,
    sync::{Mutex, PoisonError},
};

use guest::devices::{InUse, find_use};
use qemu::{
    failpoint,
    vfio::{self, Passed},
};
use raft::state::HostDevice;

use super::inventory::{self, BUSES, Obstacle, folder, go_together, has_vfio};

const DRIVER: &str = "vfio-pci";
const TAKEN: &str = "devices";

/// The tasks of VMs take devices too, after the host has restarted.
static TURN: Mutex<()> = Mutex::new(());

/// Why a device cannot be taken from the host.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The host has no such device any more.
    #[error("it is missing")]
    Missing,
    /// The host's hardware or settings prevent it.
    #[error(transparent)]
    Obstacle(#[from] Obstacle),
    /// The host uses the device.
    #[error("its driver {0} is in use: {1}")]
    InUse(String, InUse),
    /// The kernel has no `vfio-pci`.
    #[error("`modprobe vfio-pci` failed: {0}")]
    NoDriver(String),
    /// `vfio-pci` did not take the device.
    #[error("vfio-pci refuses it: see the host's `dmesg`")]
    Refused,
    /// A file cannot be read or written.
    #[error("cannot change its driver")]
    Io(#[from] io::Error),
}

/// Fails if the host uses a device.
pub fn check_unused(device: &HostDevice) -> Result<(), BindError> {
    match find_use(&folder(device))? {
        Some(used) => Err(BindError::InUse(device.driver.clone(), used)),
        None => Ok(()),
    }
}

/// Makes a device ready for QEMU, unless it is ready. `data` is the data directory.
pub fn take(data: &Path, wanted: &HostDevice) -> Result<Passed, BindError> {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let all = inventory::list(Path::new(BUSES))?;
    let device = all
        .iter()
        .find(|one| one.is_same(wanted))
        .ok_or(BindError::Missing)?;
    inventory::obstacle(device, &all).map_or(Ok(()), Err)?;
    let functions = all
        .iter()
        .filter(|one| go_together(device, one) && !has_vfio(one));
    functions.clone().try_for_each(check_unused)?;
    for function in functions {
        load_driver()?;
        fs::create_dir_all(data.join(TAKEN))?;
        fs::write(data.join(TAKEN).join(&function.address), [])?;
        rebind(function, DRIVER)?;
        if !folder(function).join("driver").exists() {
            return Err(BindError::Refused);
        }
    }
    Ok(Passed {
        folder: folder(device),
        group: device.group.ok_or(Obstacle::NoIommu)?,
    })
}

/// Returns a device to the host's own driver, if this agent has taken it.
pub fn give_back(data: &Path, device: &HostDevice) -> io::Result<()> {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mark = data.join(TAKEN).join(&device.address);
    // The kernel would block until the last process has closed the device.
    if !fs::exists(&mark)? || device.group.is_some_and(vfio::is_busy) {
        return Ok(());
    }
    match device.driver.as_str() {
        DRIVER | "" => rebind(device, "\n")?,
        _ => fs::write(folder(device).join("driver_override"), "\n")?,
    }
    fs::remove_file(mark)
}

/// Changes the driver. With an empty line as `driver`, the kernel chooses.
fn rebind(device: &HostDevice, driver: &str) -> io::Result<()> {
    fs::write(folder(device).join("driver_override"), driver)?;
    if !device.driver.is_empty() {
        fs::write(folder(device).join("driver/unbind"), &device.address)?;
    }
    failpoint::reached("device.unbound");
    fs::write(Path::new(BUSES).join("pci/drivers_probe"), &device.address)
}

fn load_driver() -> Result<(), BindError> {
    if Path::new(BUSES).join("pci/drivers").join(DRIVER).exists() {
        return Ok(());
    }
    match Command::new("modprobe").arg(DRIVER).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(BindError::NoDriver(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
        Err(error) => Err(BindError::NoDriver(error.to_string())),
    }
}

//! Moves devices between the host's drivers and `vfio-pci`. All functions block.
//!
//! An empty file `devices/ADDRESS` in the data directory says that this agent has taken a device. It is created first
//! and deleted last, so that the next agent can complete either change.

use std::{
    collections::BTreeSet, fs, io, path::Path, process::Command, sync::mpsc, thread, time::Duration,
};

use domain::HostDevice;
use guest::devices::{InUse, find_use};
use os::{
    failpoint,
    vfio::{self, Passed},
};
use parking_lot::{Mutex, MutexGuard};

use super::inventory::{self, BUSES, Obstacle, folder, go_together, has_vfio};

const DRIVER: &str = "vfio-pci";
const TAKEN: &str = "devices";

/// The tasks of VMs take devices too, after the host has restarted.
static TURN: Mutex<()> = Mutex::new(());

/// How long a driver may take to let go of a device.
const UNBIND_TIMEOUT: Duration = Duration::from_secs(30);
/// Addresses of the devices whose drivers have not let go yet. The kernel would block any other change of them.
static UNBINDING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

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
    /// The host's firmware and console use the device.
    #[error(
        "it is the host's boot display, which would go dark; if the host can do without, bind it to vfio-pci yourself"
    )]
    BootDisplay,
    /// Nothing can bring the device back to its initial state.
    #[error("it cannot be reset, so a VM would find it as the previous one left it")]
    NoReset,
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

/// Fails if the device with this folder in `/sys` is the boot display.
fn check_not_displaying(folder: &Path) -> Result<(), BindError> {
    match fs::read_to_string(folder.join("boot_vga")) {
        Ok(flag) if flag.trim() == "1" => Err(BindError::BootDisplay),
        _ => Ok(()),
    }
}

/// True if VFIO can reset the PCI function with this folder in `/sys`: by itself, or with the bus of its card.
fn can_reset(folder: &Path) -> io::Result<bool> {
    let folder = fs::canonicalize(folder)?;
    let bridge = folder.parent().unwrap_or(&folder);
    if folder.join("reset").exists() || !bridge.join("secondary_bus_number").exists() {
        return Ok(folder.join("reset").exists());
    }
    for other in fs::read_dir(bridge)? {
        let other = other?.path();
        // The functions of a card differ only after the dot.
        if other.join("vendor").exists() && other.file_stem() != folder.file_stem() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Makes a device ready for QEMU, unless it is ready. `data` is the data directory.
pub fn take(data: &Path, requested: &HostDevice) -> Result<Passed, BindError> {
    let _turn = TURN.lock();
    let all = inventory::list(Path::new(BUSES))?;
    let device = all
        .iter()
        .find(|one| one.is_same(requested))
        .ok_or(BindError::Missing)?;
    inventory::obstacle(device, &all).map_or(Ok(()), Err)?;
    if device.mediated_type.is_empty() && !can_reset(&folder(device))? {
        return Err(BindError::NoReset);
    }

    // Check all functions of the card before any of them changes its driver.
    let functions = all
        .iter()
        .filter(|one| go_together(device, one) && !has_vfio(one));
    for function in functions.clone() {
        check_unbound(&function.address)?;
        check_unused(function)?;
        if !data.join(TAKEN).join(&function.address).exists() {
            check_not_displaying(&folder(function))?;
        }
    }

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
    let _turn = TURN.lock();
    let mark = data.join(TAKEN).join(&device.address);
    // The kernel would block until the last process has closed the device.
    if !fs::exists(&mark)? || device.group.is_some_and(vfio::is_busy) {
        return Ok(());
    }
    check_unbound(&device.address)?;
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
        let file = folder(device).join("driver/unbind");
        unbind(&file, &device.address, UNBIND_TIMEOUT)?;
    }
    failpoint::reached("device.unbound");
    fs::write(Path::new(BUSES).join("pci/drivers_probe"), &device.address)
}

/// Writes an address to a driver's file `unbind`. Some drivers wait for their last user, so this happens in a thread
/// that can be left behind.
fn unbind(file: &Path, address: &str, timeout: Duration) -> io::Result<()> {
    let file = file.to_owned();
    let own = address.to_owned();
    let (done, result) = mpsc::channel();
    unbinding().insert(own.clone());
    thread::spawn(move || {
        let written = fs::write(file, &own);
        unbinding().remove(&own);
        let _too_late = done.send(written);
    });
    result
        .recv_timeout(timeout)
        .unwrap_or_else(|_| Err(still_bound()))
}

fn check_unbound(address: &str) -> io::Result<()> {
    if unbinding().contains(address) {
        Err(still_bound())
    } else {
        Ok(())
    }
}

fn still_bound() -> io::Error {
    io::Error::other("the driver waits for the programs that use the device; end them")
}

fn unbinding() -> MutexGuard<'static, BTreeSet<String>> {
    UNBINDING.lock()
}

fn load_driver() -> Result<(), BindError> {
    if Path::new(BUSES).join("pci/drivers").join(DRIVER).exists() {
        return Ok(());
    }
    match os::environment::hide_credentials(&mut Command::new("modprobe"))
        .arg(DRIVER)
        .output()
    {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(BindError::NoDriver(
            String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        )),
        Err(error) => Err(BindError::NoDriver(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_that_does_not_let_go_blocks_only_its_own_device() {
        let folder = tempfile::tempdir().unwrap();
        // Writing to a pipe blocks until somebody reads.
        let pipe = folder.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, 0o600.into()).unwrap();
        assert!(unbind(&pipe, "stuck", Duration::ZERO).is_err());
        assert!(check_unbound("stuck").is_err());
        unbind(&folder.path().join("file"), "other", UNBIND_TIMEOUT).unwrap();
        check_unbound("other").unwrap();
        assert_eq!(fs::read_to_string(pipe).unwrap(), "stuck");
    }

    #[test]
    fn a_card_is_reset_by_itself_or_with_a_bus_of_its_own() {
        let sys = tempfile::tempdir().unwrap();
        for file in [
            "root/2.0/vendor",
            "root/3.0/reset",
            "own/secondary_bus_number",
            "own/0.0/vendor",
            "own/0.1/vendor",
            "shared/secondary_bus_number",
            "shared/0.0/vendor",
            "shared/1.0/vendor",
        ] {
            fs::create_dir_all(sys.path().join(file).parent().unwrap()).unwrap();
            fs::write(sys.path().join(file), "").unwrap();
        }
        let cards = ["root/2.0", "root/3.0", "own/0.0", "shared/0.0"];
        let found = cards.map(|card| can_reset(&sys.path().join(card)).unwrap());
        assert_eq!(found, [false, true, true, false]);
    }

    #[test]
    fn the_boot_display_is_refused() {
        let card = tempfile::tempdir().unwrap();
        for (flag, is_free) in [("0\n", true), ("1\n", false)] {
            fs::write(card.path().join("boot_vga"), flag).unwrap();
            assert_eq!(check_not_displaying(card.path()).is_ok(), is_free);
        }
    }
}

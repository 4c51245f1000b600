//! What a QEMU binary supports, or why it cannot be used.

use std::{collections::BTreeSet, path::PathBuf};

use crate::hardware::{Device, MachineType};

/// The oldest supported QEMU, as (major, minor).
pub const OLDEST_QEMU: (u32, u32) = (8, 2);

/// The devices that nearly every VM has.
const ESSENTIAL: [Device; 5] = [
    Device::Disk,
    Device::Rng,
    Device::Port,
    Device::Network,
    Device::Balloon,
];

/// Why QEMU cannot be used on this host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QemuProblem {
    /// The program does not exist.
    #[error("{} is not installed", .0.display())]
    Missing(PathBuf),
    /// The program's output is not that of QEMU.
    #[error("{} is not QEMU: {}", .0.display(), .1)]
    Strange(PathBuf, String),
    /// The version is older than [`OLDEST_QEMU`].
    #[error("QEMU {} is too old: {}.{} or newer is needed", .0, OLDEST_QEMU.0, OLDEST_QEMU.1)]
    TooOld(String),
    /// QEMU lacks a feature that every VM needs.
    #[error("QEMU {version} ({}) has no {lacks}", path.display())]
    Lacks {
        /// Path of the binary.
        path: PathBuf,
        version: String,
        /// The missing feature.
        lacks: String,
    },
}

/// A QEMU binary and the features it supports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// Absolute path.
    pub path: PathBuf,
    /// Version, such as "10.0.2".
    pub version: String,
    /// QEMU's names of all supported machine types.
    pub machines: BTreeSet<String>,
    /// QEMU's names of all supported devices.
    pub(super) devices: BTreeSet<String>,
    /// The newest versioned `q35` type.
    pub(super) q35: MachineType,
    /// Optional features.
    pub(crate) supports: Supports,
    /// The folders in which it looks for firmware, in this order.
    pub(crate) firmware_folders: Vec<PathBuf>,
    /// The library that it loads for emulation. `None` if that is built in, as it is since QEMU 10.0.
    pub(crate) emulation_module: Option<PathBuf>,
}

/// Features that some supported versions lack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Supports {
    /// `migrate-incoming` accepts `exit-on-error` (QEMU 9.1). Without it, QEMU exits if a stream cannot be loaded.
    pub exit_on_error: bool,
    /// `blockdev-set-active` exists (QEMU 10.0). Without it, QEMU activates the disks at the end of a load.
    pub set_active: bool,
    /// A [zygote](crate::zygote) may initialize QEMU's types before its main function runs.
    pub early_types: bool,
}

impl Program {
    /// Returns the machine type for a new VM. If the binary has no `microvm` (as on RHEL), or lacks devices for it, such
    /// VMs get the newest `q35`.
    pub fn machine(&self, wanted: Wanted) -> MachineType {
        match wanted {
            Wanted::Microvm if self.has_usable_microvm() => MachineType::Microvm,
            Wanted::Microvm | Wanted::Q35 => self.q35.clone(),
        }
    }

    fn has_usable_microvm(&self) -> bool {
        self.has(&MachineType::Microvm)
            && self
                .missing_driver(&MachineType::Microvm, &ESSENTIAL)
                .is_none()
    }

    /// Returns what a new machine needs instead of a usual device that the binary lacks.
    pub fn substitute(&self, machine: &MachineType) -> Option<Device> {
        (machine.has_pci() && !self.has_driver("pvpanic-pci")).then_some(Device::IsaPanic)
    }

    /// Returns whether the binary supports a device.
    pub fn has_device(&self, machine: &MachineType, device: Device) -> bool {
        device
            .drivers(machine)
            .iter()
            .all(|driver| self.has_driver(driver))
    }

    /// Returns QEMU's name of a device that a machine needs and the binary lacks.
    pub fn missing_driver(&self, machine: &MachineType, devices: &[Device]) -> Option<String> {
        let own = machine
            .drivers(devices)
            .iter()
            .map(|driver| (*driver).to_owned());
        let mut all = own.chain(devices.iter().flat_map(|device| device.drivers(machine)));
        all.find(|driver| !self.has_driver(driver))
    }

    /// Returns the name of a device without which no VM can run.
    pub(super) fn missing_essential(&self) -> Option<String> {
        let devices = Vec::from_iter(ESSENTIAL.into_iter().chain(self.substitute(&self.q35)));
        self.missing_driver(&self.q35, &devices)
    }

    fn has_driver(&self, driver: &str) -> bool {
        self.devices.contains(driver)
    }

    /// Returns whether the binary supports a machine type in exactly this version.
    pub fn has(&self, machine: &MachineType) -> bool {
        self.machines.contains(machine.name())
    }
}

/// The machine type as users choose it. The agent chooses the version, which depends on the host's QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// virtio-mmio, no PCI.
    Microvm,
    /// PCI.
    Q35,
}

//! Machine types, accelerators and devices.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use serde::{Deserialize, Serialize};

use crate::screen::Resolution;

/// How guest code is executed. There is no `auto`: the caller has already decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accelerator {
    /// Hardware virtualisation.
    Kvm,
    /// Software emulation.
    Tcg,
}

impl Accelerator {
    /// QEMU's name of the accelerator.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }

    /// The fastest CPU model of the accelerator. TCG's default model would also keep the guest's
    /// timer tick periodic, which makes an idle guest use eight times as much processor time.
    ///
    /// Emulated guests get neither five levels of page tables nor "fast" string instructions, which QEMU carries out
    /// byte by byte. Without them, a guest copies data more than twice as fast.
    pub fn best_cpu(self) -> &'static str {
        match self {
            Self::Kvm => "host",
            Self::Tcg => "max,la57=off,erms=off,fsrm=off",
        }
    }

    /// Whether a guest with this CPU model certainly finds the kvmclock, which tells it the rate of its TSC.
    pub fn offers_kvmclock(self, cpu_model: &str) -> bool {
        let mut words = cpu_model
            .split([',', '='])
            .map(|word| word.trim_start_matches('-'));
        self == Self::Kvm && !words.any(|word| ["hypervisor", "kvm", "kvmclock"].contains(&word))
    }
}

/// A QEMU machine type, including its version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum MachineType {
    /// A machine with virtio-mmio devices and no PCI, which boots a kernel directly. QEMU has no versions of it.
    Microvm,
    /// A machine with PCI, which boots a kernel directly. Holds QEMU's versioned name, such as `pc-q35-10.0`, since
    /// `q35` alone is a different machine in each QEMU release.
    Q35(String),
}

/// The name is neither `microvm` nor a versioned `q35`.
#[derive(Debug, thiserror::Error)]
#[error("the machine type {0:?} is not known")]
pub struct UnknownMachine(String);

impl From<MachineType> for String {
    fn from(machine: MachineType) -> Self {
        machine.name().to_owned()
    }
}

impl TryFrom<String> for MachineType {
    type Error = UnknownMachine;

    /// Also accepts `q35`: records of agent version 0.1 use this name for `pc-q35-10.0`.
    fn try_from(name: String) -> Result<Self, UnknownMachine> {
        match name.as_str() {
            "q35" => Ok(Self::Q35("pc-q35-10.0".to_owned())),
            _ => Self::named(&name).ok_or(UnknownMachine(name)),
        }
    }
}

impl MachineType {
    /// QEMU's name of the machine type, as in `-machine` and in the configuration section of a stream.
    pub fn name(&self) -> &str {
        match self {
            Self::Microvm => "microvm",
            Self::Q35(name) => name,
        }
    }

    /// Parses a machine type's name, including its version.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "microvm" => Some(Self::Microvm),
            _ => name
                .starts_with("pc-q35-")
                .then(|| Self::Q35(name.to_owned())),
        }
    }

    pub(crate) fn has_pci(&self) -> bool {
        matches!(self, Self::Q35(_))
    }

    /// The part of a memory of `pages` that begins at address 0. The rest begins at 4 GiB (hw/i386/microvm.c, pc_q35.c).
    pub(crate) fn low_pages(&self, pages: u32) -> u32 {
        const GIB: u32 = 1 << 18;
        match self {
            Self::Microvm => pages.min(3 * GIB),
            Self::Q35(_) if pages < GIB / 4 * 11 => pages,
            Self::Q35(_) => 2 * GIB,
        }
    }

    /// Returns the properties for the `-machine` option. They switch off everything that the VM does not need.
    pub(crate) fn properties(&self, devices: &[Device]) -> String {
        match self {
            Self::Microvm => {
                // The second I/O APIC adds two dozen slots for virtio devices, and QEMU creates a transport for each of
                // them. Without it the machine is created in three quarters of the time and needs 2 MiB less. The first
                // I/O APIC has eight slots.
                let mut properties = ",ioapic2=off".to_owned();
                if !devices.contains(&Device::Pit) {
                    properties.push_str(",pit=off");
                }
                if devices.contains(&Device::Rtc) {
                    properties.push_str(",rtc=on");
                }
                properties
            }
            Self::Q35(_) => {
                let needs_sata =
                    devices.contains(&Device::Sata) || devices.contains(&Device::Cdrom);
                let sata = if needs_sata { "on" } else { "off" };
                // The HPET would use five times as much processor time as the rest of an idle guest.
                format!(",hpet=off,sata={sata},smbus=off,usb=off,vmport=off")
            }
        }
    }

    /// QEMU's names of the devices that every machine of this type gets beside `devices`.
    pub(crate) fn drivers(&self, devices: &[Device]) -> &'static [&'static str] {
        match self {
            Self::Microvm => &["pvpanic"],
            Self::Q35(_) if devices.contains(&Device::IsaPanic) => &["pcie-root-port"],
            Self::Q35(_) => &["pcie-root-port", "pvpanic-pci"],
        }
    }

    /// Suffix of the virtio device drivers for this machine's bus.
    pub(crate) fn virtio_bus(&self) -> &'static str {
        match self {
            Self::Microvm => "device",
            Self::Q35(_) => "pci",
        }
    }
}

/// A device of the machine. The order of the devices determines their bus addresses, so a snapshot can only be restored
/// with the same order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Device {
    /// The root disk.
    Disk,
    /// A source of entropy.
    Rng,
    /// A serial port named [`PORT`], for Forky Pig's agent in the guest.
    Port,
    /// A serial port named [`QEMU_PORT`], for QEMU's agent in the guest.
    QemuPort,
    /// Limits the serial controller to the reserved port 0, the agent's port and, if present, [`Self::VolumePort`]. By
    /// default it has 31 ports with 64 queues, which the guest allocates and every fork must set up. Snapshots of older
    /// agents have the default.
    FewPorts,
    /// A second serial port beside [`Self::Port`], for the guest's volumes.
    VolumePort,
    /// A network card whose frames go to the egress proxy: see [`crate::network_link`].
    Network,
    /// A network card on the network of the VM's group, if the VM is in one: see
    /// [`crate::machine::Machine::group_end`].
    GroupNetwork,
    /// The programmable interval timer (PIT) of a `microvm`; a `q35` always has one. It is the last resort for a kernel
    /// that must measure the rate of its TSC, and otherwise only in snapshots of older agents.
    ///
    /// On a `microvm`, Linux neither stops the PIT nor sets up the legacy interrupt controller (PIC). A tick can then
    /// arrive as vector 0 when the kernel first enables interrupts, and the kernel panics with a "divide error".
    Pit,
    /// The real-time clock of a `microvm` under KVM. In all other machines QEMU adds one by default. Without a clock,
    /// Linux polls the missing ports for two seconds during each boot, which causes 20,000 exits to QEMU.
    Rtc,
    /// UEFI firmware instead of a BIOS, for a `q35` that boots from its disk. The firmware keeps its variables in the
    /// guest's memory, so they end with the process. Only in guests that were booted before 0.8.0, and their snapshots.
    Uefi,
    /// UEFI firmware that keeps its variables in flash memory, which QEMU writes to a file of the VM.
    UefiFlash,
    /// Tells the guest's kernel that it is a copy. Linux 5.18 and newer then seeds its random numbers again, also
    /// without an agent in the guest. Only for guests that boot with firmware, which reserves memory for it.
    Generation,
    /// The disk for application layers: see [`crate::layer_disk`].
    #[serde(rename = "shelf")]
    AppLayerDisk,
    /// Lets the guest report free memory, which then returns to the host. The balloon is never inflated.
    Balloon,
    /// The processors and the memory are maxima, of which the guest uses a part: see [`crate::memory_slots`].
    MemorySlots,
    /// A VGA card that nobody looks at, for a disk that boots with a BIOS. Without one, GRUB cannot start Linux if it
    /// has the setting `terminal_output gfxterm`.
    #[serde(rename = "full-display")]
    Display,
    /// The same with only 1 MiB, in VMs that earlier agents have booted. GRUB hangs when it starts `gfxterm` on it.
    #[serde(rename = "display")]
    SmallDisplay,
    /// A `q35` reports panics through the ISA bus instead of PCI. Red Hat's QEMU has only that device.
    IsaPanic,
    /// A VGA card that tells the guest this size, and a VNC server for it. The keyboard is the one that every `q35` has.
    Screen(Resolution),
    /// A pointer with absolute positions.
    Tablet,
    /// The same on a USB controller, for guests without virtio drivers.
    UsbTablet,
    /// The root disk is a SATA disk.
    Sata,
    /// The card of [`Self::Network`] is Intel's 82574L.
    E1000e,
    /// A SATA drive with the image's CD.
    Cdrom,
    /// The real-time clock shows the host's local time instead of UTC.
    LocalTime,
    /// The processor announces interfaces of Hyper-V. Needs KVM.
    HyperV,
    /// A disk for the settings of the first boot that stays, and is empty afterwards. Removing a disk would need the
    /// guest's help.
    SeedDrive,
}

/// The firmware of [`Device::Uefi`], in the package `ovmf` of Debian and Ubuntu. Its size differs between their releases,
/// and QEMU loads a snapshot only with firmware of the same size.
pub(crate) const UEFI_FIRMWARE: &str = "/usr/share/ovmf/OVMF.fd";
/// The firmware of [`Device::UefiFlash`], in the same package. It has the same size in all releases.
pub(crate) const UEFI_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The variables with which a new VM starts.
pub(crate) const UEFI_DEFAULTS: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";

/// The name of a screen is this and its size.
const SCREEN_PREFIX: &str = "screen-";

/// The interfaces of Hyper-V that guests get: tolerance of long pauses, a cheaper APIC, spinlocks that yield, and a clock.
const HYPER_V: &str = ",hv-relaxed,hv-vapic,hv-spinlocks=0x1fff,hv-time";

impl Device {
    /// The device with this [name](Self::name), if this version knows it.
    pub fn named(name: &str) -> Option<Self> {
        if let Some(size) = name.strip_prefix(SCREEN_PREFIX) {
            return Resolution::parse(size).map(Self::Screen);
        }

        let all = [
            Self::Disk,
            Self::Rng,
            Self::Port,
            Self::QemuPort,
            Self::FewPorts,
            Self::VolumePort,
            Self::Network,
            Self::GroupNetwork,
            Self::Pit,
            Self::Rtc,
            Self::Uefi,
            Self::UefiFlash,
            Self::Generation,
            Self::AppLayerDisk,
            Self::Balloon,
            Self::MemorySlots,
            Self::Display,
            Self::SmallDisplay,
            Self::IsaPanic,
            Self::Tablet,
            Self::UsbTablet,
            Self::Sata,
            Self::E1000e,
            Self::Cdrom,
            Self::LocalTime,
            Self::HyperV,
            Self::SeedDrive,
        ];
        all.into_iter().find(|device| device.name() == name)
    }

    /// Name of the device in a snapshot's record.
    pub fn name(self) -> String {
        let name = match self {
            Self::Disk => "virtio-blk",
            Self::Rng => "virtio-rng",
            Self::Port => "virtio-serial",
            Self::QemuPort => "virtio-serial-qemu",
            Self::FewPorts => "virtio-serial-few-ports",
            Self::VolumePort => "virtio-serial-volumes",
            Self::Network => "virtio-net",
            Self::GroupNetwork => "virtio-net-group",
            Self::Pit => "isa-pit",
            Self::Rtc => "mc146818rtc",
            Self::Uefi => "ovmf",
            Self::UefiFlash => "ovmf-flash",
            Self::Generation => "vmgenid",
            Self::AppLayerDisk => "virtio-blk-shelf",
            Self::Balloon => "virtio-balloon",
            Self::MemorySlots => "memory-slots",
            Self::Display => "vga-16m",
            Self::SmallDisplay => "vga",
            Self::IsaPanic => "pvpanic-isa",
            Self::Screen(size) => return format!("{SCREEN_PREFIX}{size}"),
            Self::Tablet => "virtio-tablet",
            Self::UsbTablet => "usb-tablet",
            Self::Sata => "sata",
            Self::E1000e => "e1000e",
            Self::Cdrom => "cdrom",
            Self::LocalTime => "local-time",
            Self::HyperV => "hyper-v",
            Self::SeedDrive => "virtio-blk-seed",
        };
        name.to_owned()
    }

    /// QEMU's names of the devices that [`crate::spec`] adds for this one.
    pub(crate) fn drivers(self, machine: &MachineType) -> Vec<String> {
        let virtio = |kind: &str| format!("virtio-{kind}-{}", machine.virtio_bus());
        match self {
            Self::Disk | Self::AppLayerDisk | Self::SeedDrive => vec![virtio("blk")],
            Self::Rng => vec![virtio("rng")],
            Self::Port | Self::QemuPort | Self::VolumePort => {
                vec![virtio("serial"), "virtserialport".to_owned()]
            }
            Self::Network | Self::GroupNetwork => vec![virtio("net")],
            Self::Balloon => vec![virtio("balloon")],
            Self::Generation => vec!["vmgenid".to_owned()],
            Self::Display | Self::SmallDisplay | Self::Screen(_) => vec!["VGA".to_owned()],
            Self::IsaPanic => vec!["pvpanic".to_owned()],
            Self::Tablet => vec![virtio("tablet")],
            Self::UsbTablet => vec!["qemu-xhci".to_owned(), "usb-tablet".to_owned()],
            Self::Sata => vec!["ide-hd".to_owned()],
            Self::E1000e => vec!["e1000e".to_owned()],
            Self::Cdrom => vec!["ide-cd".to_owned()],
            Self::FewPorts
            | Self::HyperV
            | Self::LocalTime
            | Self::MemorySlots
            | Self::Pit
            | Self::Rtc
            | Self::Uefi
            | Self::UefiFlash => Vec::new(),
        }
    }

    /// The files of the package `ovmf` that a host needs for this device.
    pub fn uefi_files(self) -> &'static [&'static str] {
        match self {
            Self::Uefi => &[UEFI_FIRMWARE],
            Self::UefiFlash => &[UEFI_CODE, UEFI_DEFAULTS],
            _ => &[],
        }
    }
}

/// The virtual hardware of a VM. All forks of a VM have the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hardware {
    pub machine: MachineType,
    /// How guest code is executed.
    pub accelerator: Accelerator,
    /// QEMU's CPU model.
    pub cpu_model: String,
    /// What the model amounts to under KVM.
    #[serde(default, skip_serializing_if = "GuestFeatures::is_unknown")]
    pub cpu_features: GuestFeatures,
    /// Number of virtual processors.
    pub cpus: u32,
    /// Main memory, bytes.
    pub memory_bytes: u64,
    /// Devices, in order.
    pub devices: Vec<Device>,
}

/// The processor features of a guest under KVM. Both lists are separated by commas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFeatures {
    /// The features of the guest. May include some of its model that the host has left out.
    pub present: String,
    /// Features of this host that the guest did not have when it booted, and so must not get.
    pub hidden: String,
}

impl GuestFeatures {
    pub fn is_unknown(&self) -> bool {
        self.present.is_empty()
    }
}

impl Hardware {
    /// The value of QEMU's option `-cpu`. A word with a minus wins over all others.
    pub(crate) fn cpu_option(&self) -> String {
        let mut model = self.cpu_model.clone();
        if self.devices.contains(&Device::HyperV) {
            model.push_str(HYPER_V);
        }

        let hidden = self.cpu_features.hidden.split_terminator(',');
        hidden.fold(model, |option, name| option + ",-" + name)
    }

    pub fn has_screen(&self) -> bool {
        let mut devices = self.devices.iter();
        devices.any(|device| matches!(device, Device::Screen(_)))
    }

    pub fn has_volume_port(&self) -> bool {
        self.devices.contains(&Device::VolumePort)
    }

    /// Returns whether the machine has a serial port for an agent in the guest.
    pub fn has_port(&self) -> bool {
        self.devices.contains(&Device::Port) || self.devices.contains(&Device::QemuPort)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_microvm_has_only_the_timers_among_its_devices() {
        let with = |devices: &[Device]| MachineType::Microvm.properties(devices);
        assert_eq!(with(&[Device::Rtc]), ",ioapic2=off,pit=off,rtc=on");
        assert_eq!(with(&[Device::Rng]), ",ioapic2=off,pit=off");
        assert_eq!(with(&[Device::Rng, Device::Pit]), ",ioapic2=off");
        let q35 = MachineType::Q35("pc-q35-8.2".into());
        assert!(!q35.properties(&[]).contains("pit"));
    }

    #[test]
    fn machine_types_are_parsed_by_their_full_name() {
        for name in ["microvm", "pc-q35-10.0", "pc-q35-rhel9.6.0"] {
            let machine = MachineType::named(name).unwrap();
            assert_eq!(machine.name(), name);
            let written = serde_json::to_string(&machine).unwrap();
            assert_eq!(written, format!("{name:?}"));
            assert_eq!(
                serde_json::from_str::<MachineType>(&written).unwrap(),
                machine
            );
        }
        for name in ["q35", "pc-i440fx-10.0", ""] {
            assert_eq!(MachineType::named(name), None);
        }
        let released: MachineType = serde_json::from_str("\"q35\"").unwrap();
        assert_eq!(released.name(), "pc-q35-10.0");
        assert!(serde_json::from_str::<MachineType>("\"isapc\"").is_err());
    }
}

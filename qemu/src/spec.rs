//! Describes a VM as a value and generates QEMU's command line from it. Pure: this module looks up, opens and starts
//! nothing.
//!
//! All paths are relative to the node's data directory, and name [loans](crate::loan). Options whose values may contain
//! a comma are passed as JSON.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use serde_json::{Value, json};

use crate::{
    hardware::{Accelerator, Device, Hardware, UEFI_CODE, UEFI_FIRMWARE},
    layer_disk,
    screen::Resolution,
};

/// Number of free PCIe ports of a `q35`, for devices that are added while the VM runs.
pub(crate) const FREE_PORTS: u32 = 4;

/// Returns the guest's PCI address of one of these ports.
pub fn port_address(port: usize) -> String {
    format!("0000:00:01.{port}")
}

/// Returns whether a memory block is a boot ROM. QEMU creates these read-only blocks only if it is started with a
/// kernel. A fork is started without a kernel and does not have them; a reset of its guest ends the process.
pub fn is_boot_rom(block: &str) -> bool {
    const BOOT_ROMS: [&str; 4] = [
        "linuxboot_dma.bin",
        "linuxboot.bin",
        "pvh.bin",
        "multiboot_dma.bin",
    ];
    block
        .strip_prefix("/rom@genroms/")
        .is_some_and(|file| BOOT_ROMS.contains(&file))
}

/// Id of the device of the VM's own disk.
pub(crate) const ROOT_DISK: &str = "disk";

/// Id of the card on the VM's own network.
const OWN_CARD: &str = "nic";

/// Id of the device and of the block node of [`CommandLine::seed`].
pub const SEED: &str = "seed";
/// Name of the block node that a [`Device::SeedDrive`] has without settings.
pub(crate) const NO_SEED: &str = "no-seed";
/// Id of the device and of the block node of [`CommandLine::cdrom`].
const CDROM: &str = "cdrom";
/// Names of the block nodes of a [`Device::UefiFlash`].
const CODE_NODE: &str = "uefi-code";
const VARIABLES_NODE: &str = "uefi-variables";

/// Name in the guest of the serial port for Forky Pig's agent.
pub const PORT: &str = "org.forkypig.agent";
/// Name in the guest of the serial port for volumes.
pub const VOLUME_PORT: &str = "org.forkypig.volumes";
/// Name in the guest of the serial port for QEMU's agent. That agent expects this name.
pub const QEMU_PORT: &str = "org.qemu.guest_agent.0";

/// Network configuration of a machine with a network card.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkLine {
    /// MAC address of the card. If a stream is loaded, the address comes from the stream. An e1000e also has it as its
    /// serial number, and QEMU refuses a stream with another one.
    pub mac: [u8; 6],
    /// MAC address of the card on the group's network.
    pub group_mac: [u8; 6],
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// What the process does after its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// Boots a kernel.
    Boot {
        /// Path of the kernel.
        kernel: String,
        /// Path of the initial RAM file system.
        initrd: Option<String>,
        /// The kernel's command line.
        cmdline: String,
    },
    /// Runs the firmware, which boots the system on the disk.
    Firmware,
    /// Waits for a stream.
    Incoming,
    /// Waits for the stream of a starter, which continues its boot with this machine's disk.
    Starter,
}

impl Start {
    /// Whether the guest boots, and is not loaded from a stream.
    pub fn boots(&self) -> bool {
        matches!(self, Self::Boot { .. } | Self::Firmware)
    }
}

/// One file of a disk chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskNode {
    /// Name of the block node, at most 31 characters.
    pub node: String,
    /// Path of the qcow2 file.
    pub path: String,
}

/// Numbers of the file descriptors that the process inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Descriptors {
    /// A listening Unix socket for QMP.
    pub qmp: i32,
    /// A listening Unix socket for the serial console.
    pub console: i32,
    /// A listening Unix socket for the serial port, if the machine has one.
    pub port: Option<i32>,
    /// A listening Unix socket for the port for volumes, if the machine has one.
    pub volumes: Option<i32>,
    /// A connected socket for the card on the group's network, if the machine has one. Each message is one frame.
    pub group: Option<i32>,
    /// A listening Unix socket for the frames of the network card, if the machine has one.
    pub network: Option<i32>,
}

/// Kernel parameters that tell a guest without kvmclock the rate of its time stamp counter (TSC), which is the host's.
///
/// Without them the guest can measure the rate only with the PIT. On a busy host this fails, and the kernel hangs early
/// in its boot. With several processors the kernel would also consider the TSC unsynchronized and use a clock with 4 ms
/// resolution, which never lets it idle.
pub fn counter_words(khz: u32) -> String {
    format!("tsc_early_khz={khz} tsc=reliable")
}

/// The kernel parameter that spares an emulated guest the calibration of its delay loop, which takes up to a second for
/// each processor that it starts later. It assumes 250 ticks a second. With more, short delays get longer.
pub fn delay_word(khz: u32) -> String {
    format!("lpj={}", u64::from(khz) * 4)
}

/// Input for the command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine<'a> {
    /// Name of the process, shown by `ps`.
    pub name: &'a str,
    /// Machine type, processors, memory and devices.
    pub hardware: &'a Hardware,
    /// What the process does after its start.
    pub start: Start,
    /// Block nodes of the disk, the writable one first. Empty without a disk.
    pub disk: &'a [DiskNode],
    /// Path of a second disk that is only attached while the guest boots for the first time: see
    /// [`crate::machine::Machine::detach_seed`].
    pub seed: Option<String>,
    /// Path of the qcow2 file with the content of a CD.
    pub cdrom: Option<String>,
    /// Path of the file with the variables of a [`Device::UefiFlash`].
    pub uefi_variables: Option<String>,
    /// Network configuration, for machines with a network card.
    pub network: NetworkLine,
    /// Whether the kernel may merge equal pages of guest memory. QEMU's default is yes.
    pub merge_memory: bool,
    /// Whether the host maps memory without reserving it. Otherwise QEMU refuses `reserve=off`.
    pub can_overcommit: bool,
    /// Inherited file descriptors.
    pub fds: Descriptors,
}

/// Id of the main memory's object. It is also the name of its RAM block in streams.
pub const MAIN_MEMORY: &str = "m";

/// Returns QEMU's arguments. QEMU always starts with the guest stopped. The agent sends `cont` once it is certain that
/// the VM is wanted.
pub fn arguments(line: &CommandLine<'_>) -> Vec<String> {
    let mut args = Arguments::default();
    args.add_machine(line);
    args.add_sockets(line);
    args.add_disks(line);
    args.add_networks(line);
    for device in devices(line) {
        args.push("device", device.to_string());
    }
    args.add_start(line);

    // A reset of the guest ends the process. A fork has no kernel to boot again, so the agent starts a new process with
    // one.
    args.push("action", "reboot=shutdown".to_owned());
    args.push("display", "none".to_owned());
    if line.hardware.has_screen() {
        // The server listens nowhere. It gets a socket for each viewer.
        args.push("vnc", "none".to_owned());
    }

    let Arguments(mut words) = args;
    words.extend(["-nodefaults", "-no-user-config", "-S"].map(str::to_owned));
    words
}

/// A command line that is being built.
#[derive(Default)]
struct Arguments(Vec<String>);

impl Arguments {
    fn push(&mut self, option: &str, value: String) {
        self.0.extend([format!("-{option}"), value]);
    }

    fn add_machine(&mut self, line: &CommandLine<'_>) {
        let hardware = line.hardware;

        self.push("name", escape_commas(line.name));
        let merge = if line.merge_memory { "on" } else { "off" };
        let flash = match line.uefi_variables {
            Some(_) => format!(",pflash0={CODE_NODE},pflash1={VARIABLES_NODE}"),
            None => String::new(),
        };
        self.push(
            "machine",
            format!(
                "{},memory-backend={MAIN_MEMORY},mem-merge={merge}{}{flash}",
                hardware.machine.name(),
                hardware.machine.properties(&hardware.devices)
            ),
        );

        self.push(
            "accel",
            match hardware.accelerator {
                Accelerator::Kvm => "kvm".to_owned(),
                Accelerator::Tcg => emulation(hardware),
            },
        );
        self.push("cpu", hardware.cpu_option());
        self.push("smp", hardware.cpus.to_string());
        if hardware.devices.contains(&Device::LocalTime) {
            self.push("rtc", "base=localtime".to_owned());
        }

        self.push("m", format!("{}k", hardware.memory_bytes / 1024));
        // The preloaded library maps files over this memory.
        let mut memory = json!({"qom-type": "memory-backend-ram", "id": MAIN_MEMORY, "size": hardware.memory_bytes});
        if hardware.devices.contains(&Device::MemorySlots) && line.can_overcommit {
            // Linux would otherwise refuse a maximum that exceeds the host's memory.
            memory["reserve"] = json!(false);
        }
        self.push("object", memory.to_string());
    }

    fn add_sockets(&mut self, line: &CommandLine<'_>) {
        let always = [("qmp", line.fds.qmp), ("console", line.fds.console)];
        for (name, fd) in always
            .into_iter()
            .chain(line.fds.port.map(|fd| ("port", fd)))
            .chain(line.fds.volumes.map(|fd| ("volumes", fd)))
        {
            // QEMU must accept the agent before it creates the monitor. A connection that arrives while the monitor
            // moves to its own thread can get garbled commands.
            let wait = if name == "qmp" { "on" } else { "off" };
            self.push(
                "chardev",
                format!("socket,id={name},fd={fd},server=on,wait={wait}"),
            );
        }

        // `-mon` is deprecated since QEMU 11.1.
        self.push("qmp", "chardev:qmp".to_owned());
        self.push("serial", "chardev:console".to_owned());
    }

    fn add_disks(&mut self, line: &CommandLine<'_>) {
        if !line.disk.is_empty() {
            self.push("blockdev", disk_chain(line.disk).to_string());
        }

        if let Some(path) = &line.seed {
            let file = json!({"driver": "file", "filename": path});
            let node = json!({"driver": "raw", "node-name": SEED, "read-only": true, "file": file});
            self.push("blockdev", node.to_string());
        }
        if line.hardware.devices.contains(&Device::SeedDrive) {
            let node = json!({"driver": "null-co", "node-name": NO_SEED, "read-only": true, "read-zeroes": true, "size": 1 << 20});
            self.push("blockdev", node.to_string());
        }
        if let Some(path) = &line.cdrom {
            let disk = DiskNode {
                node: CDROM.to_owned(),
                path: path.clone(),
            };
            self.push("blockdev", backed_node(&disk, false, None).to_string());
        }
        if line.hardware.devices.contains(&Device::AppLayerDisk) {
            self.push("blockdev", layer_disk::empty_node().to_string());
        }

        if let Some(path) = &line.uefi_variables {
            let code = json!({"driver": "file", "node-name": CODE_NODE, "filename": UEFI_CODE, "read-only": true});
            let variables =
                json!({"driver": "file", "node-name": VARIABLES_NODE, "filename": path});
            self.push("blockdev", code.to_string());
            self.push("blockdev", variables.to_string());
        }
    }

    fn add_networks(&mut self, line: &CommandLine<'_>) {
        if let Some(fd) = line.fds.network {
            self.push(
                "netdev",
                format!("stream,id=net,server=on,addr.type=fd,addr.str={fd}"),
            );
        }
        if let Some(fd) = line.fds.group {
            self.push(
                "netdev",
                format!("dgram,id=group,local.type=fd,local.str={fd}"),
            );
        }
    }

    fn add_start(&mut self, line: &CommandLine<'_>) {
        if line.hardware.devices.contains(&Device::Uefi) {
            self.push("bios", UEFI_FIRMWARE.to_owned());
        }
        match &line.start {
            Start::Boot {
                kernel,
                initrd,
                cmdline,
            } => {
                self.push("kernel", kernel.clone());
                if let Some(initrd) = initrd {
                    self.push("initrd", initrd.clone());
                }
                self.push("append", cmdline.clone());
            }
            Start::Firmware => {}
            Start::Incoming | Start::Starter => self.push("incoming", "defer".to_owned()),
        }
    }
}

/// Returns the devices in order. Their order determines their PCI addresses, or their slots in a `microvm`.
fn devices(line: &CommandLine<'_>) -> Vec<Value> {
    let hardware = line.hardware;
    let mut devices = Vec::new();
    if hardware.machine.has_pci() {
        for port in 0..FREE_PORTS {
            // All ports share one slot.
            devices.push(json!({
                "driver": "pcie-root-port",
                "id": format!("port{port}"),
                "chassis": port + 1,
                "addr": format!("1.{port}"),
                "multifunction": port == 0,
            }));
        }
    }

    // Lets the guest report a kernel panic. Without this device a panic looks like a reset or like a hanging guest. The
    // device has no state in a stream.
    if hardware.machine.has_pci() && !hardware.devices.contains(&Device::IsaPanic) {
        devices.push(json!({"driver": "pvpanic-pci", "id": "panic", "addr": "2.0"}));
    } else {
        // The guest finds this device through ACPI.
        devices.push(json!({"driver": "pvpanic", "id": "panic"}));
    }

    for device in &hardware.devices {
        match device {
            Device::Disk => devices.extend(line.disk.first().map(|top| root_disk(line, top))),
            Device::AppLayerDisk => devices.push(disk_for_layers(hardware)),
            Device::Balloon => devices.push(balloon(hardware)),
            // QEMU's default, with which distributions test. Streams contain only the pages that the guest has drawn on.
            Device::Display => devices.push(display(16)),
            Device::SmallDisplay => devices.push(display(1)),
            Device::Rng => devices.push(virtio(hardware, "rng", "rng")),
            Device::Port => devices.extend(serial_port(hardware, PORT)),
            Device::VolumePort => {
                devices.push(
                    json!({"driver": "virtserialport", "name": VOLUME_PORT, "chardev": "volumes"}),
                );
            }
            Device::QemuPort => devices.extend(serial_port(hardware, QEMU_PORT)),
            Device::Network => {
                devices.push(network_card(hardware, OWN_CARD, "net", line.network.mac))
            }
            Device::GroupNetwork => {
                let mac = line.network.group_mac;
                devices.push(network_card(hardware, "group-nic", "group", mac));
            }
            Device::Generation => {
                devices.push(json!({"driver": "vmgenid", "id": "generation", "guid": "auto"}));
            }
            Device::Screen(size) => devices.push(screen(*size)),
            Device::Tablet => devices.push(virtio(hardware, "tablet", "tablet")),
            Device::UsbTablet => devices.extend([
                json!({"driver": "qemu-xhci", "id": "usb"}),
                json!({"driver": "usb-tablet", "id": "tablet"}),
            ]),
            Device::Cdrom => devices.push(cd_drive(line)),
            Device::SeedDrive => devices.push(seed_disk(line)),
            // These are properties of the machine or of another device, not `-device` options.
            Device::E1000e
            | Device::FewPorts
            | Device::HyperV
            | Device::IsaPanic
            | Device::LocalTime
            | Device::Sata
            | Device::MemorySlots
            | Device::Pit
            | Device::Rtc
            | Device::Uefi
            | Device::UefiFlash => {}
        }
    }

    if line.seed.is_some() && !hardware.devices.contains(&Device::SeedDrive) {
        // In the last free port, from which it can be removed while the guest runs.
        let mut seed = seed_disk(line);
        seed["bus"] = json!(format!("port{}", FREE_PORTS - 1));
        devices.push(seed);
    }
    devices
}

/// Returns the options that all virtio devices have.
fn virtio(hardware: &Hardware, kind: &str, id: &str) -> Value {
    let driver = format!("virtio-{kind}-{}", hardware.machine.virtio_bus());
    let mut device = json!({"driver": driver, "id": id});
    if hardware.machine.has_pci() {
        device["disable-legacy"] = json!("on");
    }
    device
}

fn root_disk(line: &CommandLine<'_>, top: &DiskNode) -> Value {
    let mut disk = if line.hardware.devices.contains(&Device::Sata) {
        json!({"driver": "ide-hd", "id": ROOT_DISK, "bus": "ide.0"})
    } else {
        virtio(line.hardware, "blk", ROOT_DISK)
    };
    disk["drive"] = json!(top.node);
    if line.start == Start::Firmware {
        disk["bootindex"] = json!(0);
    }
    disk
}

fn cd_drive(line: &CommandLine<'_>) -> Value {
    let mut drive = json!({"driver": "ide-cd", "id": CDROM, "bus": "ide.1", "drive": CDROM});
    if line.start == Start::Firmware {
        // After the disk, so that the installer runs only until the disk has a system.
        drive["bootindex"] = json!(1);
    }
    drive
}

fn seed_disk(line: &CommandLine<'_>) -> Value {
    let mut disk = virtio(line.hardware, "blk", SEED);
    disk["drive"] = json!(if line.seed.is_some() { SEED } else { NO_SEED });
    disk
}

fn disk_for_layers(hardware: &Hardware) -> Value {
    let mut disk = virtio(hardware, "blk", layer_disk::ID);
    disk["drive"] = json!(layer_disk::ID);
    disk["serial"] = json!(layer_disk::SERIAL);
    // Every fork pays for the queues, and most never use them.
    disk["num-queues"] = json!(1);
    disk["queue-size"] = json!(64);
    disk
}

fn display(memory_mib: u32) -> Value {
    json!({"driver": "VGA", "id": "display", "vgamem_mb": memory_mib})
}

fn screen(size: Resolution) -> Value {
    let mut card = display(size.memory_mib());
    card["xres"] = json!(size.width);
    card["yres"] = json!(size.height);
    card
}

fn balloon(hardware: &Hardware) -> Value {
    let mut balloon = virtio(hardware, "balloon", "balloon");
    balloon["free-page-reporting"] = json!(true);
    // The library ignores reports of less than 2 MiB. The guest must not rely on the content of free pages.
    balloon["page-poison"] = json!(false);
    balloon
}

/// Returns a serial controller, and its port `name`.
fn serial_port(hardware: &Hardware, name: &str) -> [Value; 2] {
    let mut controller = virtio(hardware, "serial", "serial");
    if hardware.devices.contains(&Device::FewPorts) {
        controller["max_ports"] = json!(2 + u32::from(hardware.has_volume_port()));
    }
    let port = json!({"driver": "virtserialport", "name": name, "chardev": "port"});
    [controller, port]
}

fn network_card(hardware: &Hardware, id: &str, netdev: &str, mac: [u8; 6]) -> Value {
    let mut card = if id == OWN_CARD && hardware.devices.contains(&Device::E1000e) {
        json!({"driver": "e1000e", "id": id})
    } else {
        let mut card = virtio(hardware, "net", id);
        // Otherwise QEMU would make a fork announce itself on the network as its first action, in vain and with its
        // parent's address.
        card["guest_announce"] = json!(false);
        card
    };
    card["netdev"] = json!(netdev);
    card["mac"] = json!(mac_text(mac));
    if hardware.machine.has_pci() {
        // VMs do not boot from the network, and every process would hold a copy of the ROM.
        card["romfile"] = json!("");
    }
    card
}

/// Returns the options of a disk chain, whose first file is writable. The format is always qcow2, never probed, and the
/// backing paths inside the files are ignored.
pub fn disk_chain(chain: &[DiskNode]) -> Value {
    let mut backing = Value::Null;
    for (depth, disk) in chain.iter().enumerate().rev() {
        let mut node = qcow2_node(disk, depth == 0);
        node["backing"] = backing;
        backing = node;
    }
    backing
}

/// Returns the options of an overlay that will be added on top of a running machine's disk.
pub fn overlay_node(disk: &DiskNode) -> Value {
    backed_node(disk, true, None)
}

/// Returns the options of a single node. `backing` is an existing node below it.
pub fn backed_node(disk: &DiskNode, writable: bool, backing: Option<&str>) -> Value {
    let mut node = qcow2_node(disk, writable);
    node["backing"] = backing.map_or(Value::Null, Value::from);
    node
}

/// Omits all options that have their default values, since QEMU reads QMP commands byte by byte (see [`crate::qmp`]).
fn qcow2_node(disk: &DiskNode, writable: bool) -> Value {
    let mut file = json!({"driver": "file", "filename": disk.path});
    let mut node = json!({
        "driver": "qcow2",
        "node-name": disk.node,
        "read-only": !writable,
    });
    if writable {
        file["discard"] = json!("unmap");
        node["discard"] = json!("unmap");
    }
    node["file"] = file;
    node
}

/// Returns the options of QEMU's emulation.
fn emulation(hardware: &Hardware) -> String {
    // The buffer for translated code, in MiB: half the guest's memory. It takes memory only as far as it is filled.
    // QEMU empties a full buffer and translates everything again. Debian's boot fills 120 MiB.
    let buffer = (hardware.memory_bytes >> 21).clamp(64, 512);
    // With a thread for each of the guest's processors, QEMU sometimes crashes or hangs while the guest boots
    // (`iotlb_to_section: Assertion`, https://gitlab.com/qemu-project/qemu/-/issues/1921).
    let threads = if hardware.cpus > 1 {
        ",thread=single"
    } else {
        ""
    };
    format!("tcg,tb-size={buffer}{threads}")
}

/// Escapes the commas of a value in an option string by doubling them.
fn escape_commas(text: &str) -> String {
    text.replace(',', ",,")
}

#[cfg(test)]
mod tests;

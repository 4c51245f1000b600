//! PCI devices of hosts, and what VMs request of them.

use std::collections::BTreeSet;

use crate::{
    ids::{NodeId, VmId},
    layout::layouts,
};

/// Number of devices that a VM can have.
pub const MAX_DEVICES: usize = 4;

/// A PCI function or a mediated device, as its node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostDevice {
    /// PCI address such as `0000:01:00.0`, or the UUID of a mediated device.
    pub address: String,
    /// `VENDOR:DEVICE` in lowercase hexadecimal digits. A mediated device has those of its parent.
    pub ids: String,
    /// PCI class, subclass and interface.
    pub class: u32,
    /// Vendor and model in words.
    pub description: String,
    /// The host's driver; empty for none.
    pub driver: String,
    /// The IOMMU group. `None` without an IOMMU.
    pub group: Option<u32>,
    /// Address of the device to which an SR-IOV function or a mediated device belongs; otherwise empty.
    pub parent: String,
    /// Type of a mediated device; otherwise empty.
    pub mediated_type: String,
    /// Why no VM can use the device; empty if nothing is known against it.
    pub problem: String,
    /// True if the device is released, and the node has taken it from the host's driver.
    pub is_ready: bool,
}

impl HostDevice {
    /// A word for the device's class.
    pub fn kind(&self) -> &'static str {
        match self.class.to_be_bytes() {
            [_, 0x01, 0x08, _] => "nvme",
            [_, 0x01, ..] => "storage",
            [_, 0x02, ..] => "network",
            [_, 0x03, ..] => "gpu",
            [_, 0x04, ..] => "multimedia",
            [_, 0x0c, 0x03, _] => "usb",
            [_, 0x12, ..] => "accelerator",
            _ => "other",
        }
    }

    /// True if `other` is the same model at the same address. Addresses can change when hardware is added to a host.
    pub fn is_same(&self, other: &Self) -> bool {
        self.address == other.address && self.ids == other.ids
    }
}

/// A device that an administrator has released for VMs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Released {
    /// The node's last report.
    pub device: HostDevice,
    /// The administrator's name for it, which several devices may have. May be empty.
    pub name: String,
    /// The VM that has the device.
    pub vm: Option<VmId>,
}

impl Released {
    /// True if a VM that asks for `selector` can use this device.
    pub fn fits(&self, selector: &str) -> bool {
        let device = &self.device;
        let words = [
            &self.name,
            device.kind(),
            &device.ids,
            &device.address,
            &device.mediated_type,
        ];
        device.is_ready && words.iter().any(|word| word.eq_ignore_ascii_case(selector))
    }
}

/// The devices that a VM needs while it runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceRequest {
    /// One word for each device: see [`Released::fits`].
    pub wanted: Vec<String>,
    /// Whether the VM waits if the devices are not free. Otherwise its start is refused.
    pub waits: bool,
    /// The nodes on which a new VM that waits may start.
    pub nodes: BTreeSet<NodeId>,
}

layouts! {
    struct HostDevice { address, ids, class, description, driver, group, parent, mediated_type, problem, is_ready }
    struct Released { device, name, vm }
    struct DeviceRequest { wanted, waits, nodes }
}

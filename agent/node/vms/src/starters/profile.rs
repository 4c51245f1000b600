//! Decides which VMs can come from a starter, and which of them from the same one.

use common::host::fitness::Fitness;
use domain::{Image, State, Vm};
use guest::starter::{self, EMPTY_DISK_BYTES};
use qemu::{
    hardware::{Device, Hardware},
    machine::Launch,
    memory_slots::GuestSize,
};
use serde::{Deserialize, Serialize};
use storage::blobs::hex;

/// All that the VMs of one starter have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Profile {
    /// The owner of the VMs. They all have the same addresses and secrets in their kernel.
    pub owner: String,
    /// SHA-256 of the kernel.
    kernel: String,
    /// SHA-256 of the initrd.
    initrd: String,
    /// Without the rate of the time stamp counter, which each agent measures a little differently.
    cmdline: String,
    pub hardware: Hardware,
    /// Set if the hardware has maxima.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_size: Option<GuestSize>,
    qemu: String,
    processor: String,
    /// What KVM offers. An update of the kernel can change this for the same processor.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    cpu_features: String,
}

impl Profile {
    /// Returns `None` if the VM must boot. `launch` describes that boot.
    pub fn of(state: &State, vm: &Vm, launch: &Launch, fitness: &Fitness) -> Option<Self> {
        let image = state.images.get(&vm.spec.image)?;
        let cmdline = format!("{} {}", image.cmdline, vm.spec.cmdline);

        let is_possible = starter::is_possible(&cmdline)
            && launch.hardware.devices.contains(&Device::Port)
            && launch.disk_bytes > EMPTY_DISK_BYTES
            // The firmware must see PCI devices, and the kernel the address of the card on a group's network.
            && !vm.spec.has_devices()
            && vm.group.is_none();
        if !is_possible {
            return None;
        }

        Some(Self {
            owner: vm.ownership.owner.clone(),
            kernel: hex(&image.kernel.as_ref()?.sha256),
            initrd: hex(&image.initrd.as_ref()?.sha256),
            cmdline,
            hardware: launch.hardware.clone(),
            boot_size: launch.boot_size,
            qemu: fitness.qemu_version().to_owned(),
            processor: fitness.processor.to_string(),
            cpu_features: Vec::from_iter(fitness.cpu_features.all.names()).join(","),
        })
    }

    /// The number of processors that the guest uses.
    pub fn cpus(&self) -> u32 {
        self.boot_size.map_or(self.hardware.cpus, |size| size.cpus)
    }

    /// The memory that the guest uses.
    pub fn memory_bytes(&self) -> u64 {
        self.boot_size
            .map_or(self.hardware.memory_bytes, GuestSize::memory_bytes)
    }

    /// True if the owner can use an image with this kernel and initrd, or has a VM of one.
    pub fn has_image(&self, state: &State) -> bool {
        let usable = state.images.values().filter(|image| {
            let ownership = &image.ownership;
            ownership.owner == self.owner
                || ownership.everyone
                || ownership.shared_with.contains(&self.owner)
        });
        let of_vms = state
            .vms
            .values()
            .filter(|vm| vm.ownership.owner == self.owner)
            .filter_map(|vm| state.images.get(&vm.spec.image));

        usable.chain(of_vms).any(|image| self.fits(image))
    }

    fn fits(&self, image: &Image) -> bool {
        let (Some(kernel), Some(initrd)) = (&image.kernel, &image.initrd) else {
            return false;
        };
        starter::is_possible(&image.cmdline)
            && hex(&initrd.sha256) == self.initrd
            && hex(&kernel.sha256) == self.kernel
    }
}

//! Divides the RAM of a machine with maxima into slots that its guest can plug and eject. Pure.
//!
//! QEMU has RAM for the maximum. The kernel boots with the *fixed* slots only, and finds the others in an ACPI table.
//! The *firmware block* at the end of low memory is no slot: it has the initrd, QEMU's own tables, and the *register*
//! with the guest's limit. See docs/internals/sizes.md.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod table;

use std::ops::Range;

pub use formats::sizes::{SLOT_BYTES, ram_bytes};
use os::PAGE;
use serde::{Deserialize, Serialize};

use crate::{
    cpio,
    hardware::{Device, Hardware},
};

/// The largest initrd that leaves room for the register and the tables in the firmware block.
pub(crate) const MAX_INITRD_BYTES: u64 = SLOT_BYTES - (8 << 20);

const SLOT_PAGES: u32 = (SLOT_BYTES / PAGE as u64) as u32;
/// The address at which RAM continues after low memory.
const HIGH_MEMORY: u64 = 4 << 30;
/// The kernel keeps its own data in fixed slots, and needs this many for that.
const MIN_FIXED: u32 = 4;
/// A kernel that boots with 64 GiB would choose a larger unit than [`SLOT_BYTES`].
const MAX_FIXED: u32 = 256;

/// The part of its machine that a guest uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestSize {
    pub cpus: u32,
    pub slots: u32,
}

impl GuestSize {
    /// Rounds the memory up to whole slots.
    pub fn new(cpus: u32, memory_bytes: u64) -> Self {
        let slots = u32::try_from(memory_bytes.div_ceil(SLOT_BYTES)).unwrap_or(u32::MAX);
        Self { cpus, slots }
    }

    pub fn memory_bytes(self) -> u64 {
        u64::from(self.slots) * SLOT_BYTES
    }

    /// The number of fixed slots of a guest that boots with this size. Linux recommends a quarter for its own data.
    fn fixed_slots(self) -> u32 {
        (self.slots / 4).clamp(MIN_FIXED, MAX_FIXED).min(self.slots)
    }
}

/// What the host has granted to a guest. It is stored in the register, so snapshots contain it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// The guest has booted with this size, or has confirmed it.
    Settled(GuestSize),
    /// The guest is changing its size, and may use up to this many slots.
    Changing { slots: u32 },
}

impl Grant {
    /// The number of slots to which the guest can write.
    pub fn slots(self) -> u32 {
        match self {
            Self::Settled(GuestSize { slots, .. }) | Self::Changing { slots } => slots,
        }
    }
}

/// The slots of one machine, numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemorySlots {
    count: u32,
    /// The number of slots before the firmware block.
    low: u32,
}

impl MemorySlots {
    /// Returns `None` for a machine without maxima.
    pub fn of(hardware: &Hardware) -> Option<Self> {
        let pages = (hardware.memory_bytes / PAGE as u64) as u32;
        hardware
            .devices
            .contains(&Device::MemorySlots)
            .then(|| Self {
                count: (pages / SLOT_PAGES).saturating_sub(1),
                low: (hardware.machine.low_pages(pages) / SLOT_PAGES).saturating_sub(1),
            })
    }

    /// The pages of the firmware block. The first one is the register.
    pub fn firmware_pages(self) -> Range<u32> {
        self.low * SLOT_PAGES..(self.low + 1) * SLOT_PAGES
    }

    /// The ascending runs of pages that can change under a grant.
    pub fn open_pages(self, grant: Grant) -> Vec<Range<u32>> {
        let [limit, _] = self.encode(grant);
        let firmware = Some(self.firmware_pages()).filter(|firmware| firmware.start >= limit);
        std::iter::once(0..limit).chain(firmware).collect()
    }

    /// Returns the words of the register: the first page to which the guest cannot write, and its processors.
    pub fn encode(self, grant: Grant) -> [u32; 2] {
        let cpus = match grant {
            Grant::Settled(size) => size.cpus,
            Grant::Changing { .. } => 0,
        };
        [self.first_page(grant.slots().min(self.count)), cpus]
    }

    /// Reverses [`Self::encode`]. The words may come from an imported archive, so the slots are rounded up.
    pub fn decode(self, [limit, cpus]: [u32; 2]) -> Grant {
        let blocks = limit.div_ceil(SLOT_PAGES);
        let slots = (blocks - u32::from(blocks > self.low)).min(self.count);
        match cpus {
            0 => Grant::Changing { slots },
            _ => Grant::Settled(GuestSize { cpus, slots }),
        }
    }

    /// Returns the parameters with which a kernel boots at `size`.
    pub fn kernel_words(self, size: GuestSize) -> String {
        let fixed = size.fixed_slots();
        [
            format!("maxcpus={}", size.cpus),
            // Unlike `mem=`, this lets the kernel add the slots that are plugged at the boot.
            format!("memmap={:#x}", self.address(fixed)),
            format!("memmap={SLOT_BYTES:#x}${:#x}", self.register_address()),
            "memhp_default_state=online_movable".to_owned(),
            // Each slot holds its own page structures.
            "memory_hotplug.memmap_on_memory=1".to_owned(),
            format!("fp.slots={fixed}..{}", self.count),
        ]
        .join(" ")
    }

    /// Returns the archive with the ACPI table. It must come first in the initrd.
    pub fn table_archive(self, size: GuestSize) -> Vec<u8> {
        let slots = (size.fixed_slots()..self.count).map(|number| table::Slot {
            number,
            addresses: self.address(number)..self.address(number) + SLOT_BYTES,
            first_page: self.first_page(number),
            is_plugged: number < size.slots,
        });
        let table = table::build(self.register_address(), slots);
        cpio::archive(&[("kernel/firmware/acpi/slots.aml", &table)])
    }

    /// A slot's first page in QEMU's RAM.
    fn first_page(self, slot: u32) -> u32 {
        (slot + u32::from(slot >= self.low)) * SLOT_PAGES
    }

    /// A slot's physical address in the guest.
    fn address(self, slot: u32) -> u64 {
        match slot.checked_sub(self.low) {
            None => u64::from(slot) * SLOT_BYTES,
            Some(high) => HIGH_MEMORY + u64::from(high) * SLOT_BYTES,
        }
    }

    fn register_address(self) -> u64 {
        u64::from(self.low) * SLOT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::{Accelerator, MachineType};

    fn slots_of(machine: &str, max_memory_bytes: u64) -> MemorySlots {
        let hardware = Hardware {
            machine: MachineType::named(machine).unwrap(),
            accelerator: Accelerator::Tcg,
            cpu_model: "max".to_owned(),
            cpu_features: Default::default(),
            cpus: 4,
            memory_bytes: ram_bytes(max_memory_bytes),
            devices: vec![Device::MemorySlots],
        };
        MemorySlots::of(&hardware).unwrap()
    }

    #[test]
    fn a_grant_opens_exactly_its_slots_beside_the_firmware_block() {
        for machine in ["microvm", "pc-q35-8.2"] {
            for count in 1..=40 {
                let layout = slots_of(machine, u64::from(count) * SLOT_BYTES - 1);
                for slots in 1..=count {
                    let grant = Grant::Settled(GuestSize { cpus: 3, slots });
                    let [limit, cpus] = layout.encode(grant);
                    assert_eq!(layout.decode([limit, cpus]), grant);
                    assert_eq!(layout.decode([limit, 0]), Grant::Changing { slots });

                    let blocks = (0..limit).step_by(SLOT_PAGES as usize);
                    let open = blocks.filter(|page| !layout.firmware_pages().contains(page));
                    assert_eq!(open.count(), slots as usize);
                    let scanned = layout
                        .open_pages(grant)
                        .into_iter()
                        .map(|run| run.end - run.start);
                    assert_eq!(scanned.sum::<u32>(), (slots + 1) * SLOT_PAGES);
                }
                assert_eq!(layout.decode([u32::MAX, 1]).slots(), count);
            }
        }
    }

    #[test]
    fn a_kernel_boots_with_a_quarter_of_its_memory_but_at_least_512_mib() {
        let layout = slots_of("microvm", 16 << 30);
        for (memory_bytes, end, fixed) in [
            (200 << 20, "0x10000000", 2),
            (1 << 30, "0x20000000", 4),
            (16 << 30, "0x148000000", 32),
        ] {
            let words = layout.kernel_words(GuestSize::new(2, memory_bytes));
            let start = format!("maxcpus=2 memmap={end} memmap=0x8000000$0xb8000000 ");
            assert!(words.starts_with(&start), "{words}");
            assert!(words.ends_with(&format!("={fixed}..128")), "{words}");
        }
    }
}

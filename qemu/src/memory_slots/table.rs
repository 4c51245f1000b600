//! Builds the ACPI table with a memory device for each slot. A `microvm` has no hotplug controller, so the devices keep
//! their state themselves:
//!
//! ```text
//! Device (S004) {
//!     Name (_HID, "PNP0C80")
//!     Name (_STA, 0)
//!     Name (_CRS, ResourceTemplate () { QWordMemory (...) })
//!     Method (_HRV) { If (FIRST_PAGE < FPML) { _STA = 0xF; Notify (S004, 1) } Return (_STA) }
//!     Method (_EJ0, 1) { _STA = 0 }
//! }
//! ```
//!
//! Linux runs `_HRV` when a program reads the device's file `hrv`. That is how `fpguest` plugs a slot.

use std::ops::Range;

use acpi_tables::{
    Aml as _,
    aml::{
        AddressSpace, AddressSpaceCacheable, Device, Field, FieldAccessType, FieldEntry,
        FieldLockRule, FieldUpdateRule, If, LessThan, Method, Name, Notify, OpRegion,
        OpRegionSpace, Path, ResourceTemplate, Return, Scope, Store,
    },
    sdt::Sdt,
};

const HEADER_BYTES: u32 = 36;
/// The first revision with integers of 64 bits.
const REVISION: u8 = 2;

// Values of `_STA`.
const ABSENT: u8 = 0;
const PRESENT: u8 = 0xf;
/// The notification that makes the kernel look at a device again.
const DEVICE_CHECK: u8 = 1;

/// A slot that is not fixed.
pub(super) struct Slot {
    pub number: u32,
    pub addresses: Range<u64>,
    /// The slot can be plugged if this is below the limit in the register.
    pub first_page: u32,
    /// Whether the kernel finds the slot at its boot.
    pub is_plugged: bool,
}

pub(super) fn build(register_address: u64, slots: impl Iterator<Item = Slot>) -> Vec<u8> {
    let mut body = Vec::new();
    OpRegion::new(
        "FPMR".into(),
        OpRegionSpace::SystemMemory,
        &register_address,
        &4u8,
    )
    .to_aml_bytes(&mut body);
    Field::new(
        "FPMR".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::Preserve,
        vec![FieldEntry::Named(*b"FPML", 32)],
    )
    .to_aml_bytes(&mut body);
    for slot in slots {
        add_device(&mut body, &slot);
    }

    let mut table = Sdt::new(
        *b"SSDT",
        HEADER_BYTES,
        REVISION,
        *b"FORKYP",
        *b"MEMSLOTS",
        1,
    );
    table.append_slice(&Scope::raw("\\_SB_".into(), body));
    table.as_slice().to_vec()
}

fn add_device(body: &mut Vec<u8>, slot: &Slot) {
    let name = format!("S{:03X}", slot.number);
    let device = Path::new(&name);
    let status = Path::new("_STA");
    let limit = Path::new("FPML");

    let is_granted = LessThan::new(&slot.first_page, &limit);
    let appear = Store::new(&status, &PRESENT);
    let notify = Notify::new(&device, &DEVICE_CHECK);
    let plug = If::new(&is_granted, vec![&appear, &notify]);

    let Range { start, end } = slot.addresses;
    let memory =
        AddressSpace::new_memory(AddressSpaceCacheable::Cacheable, true, start, end - 1, None);
    let first_status = if slot.is_plugged { PRESENT } else { ABSENT };
    Device::new(
        Path::new(&name),
        vec![
            &Name::new("_HID".into(), &"PNP0C80"),
            &Name::new("_UID".into(), &slot.number),
            &Name::new("_STA".into(), &first_status),
            &Name::new("_CRS".into(), &ResourceTemplate::new(vec![&memory])),
            &Method::new("_HRV".into(), 0, false, vec![&plug, &Return::new(&status)]),
            &Method::new("_EJ0".into(), 1, false, vec![&Store::new(&status, &ABSENT)]),
        ],
    )
    .to_aml_bytes(body);
}

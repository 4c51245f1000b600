//! Converts screens and plain hardware between messages and the replicated state.

use std::collections::BTreeSet;

use domain::{PlainHardware, Screen};
use proto::v1;

use crate::errors::{ApiError, invalid};

/// The hardware that messages name. They show a CD as a kind of file instead.
const HARDWARE: [(v1::PlainHardware, PlainHardware); 6] = [
    (v1::PlainHardware::Sata, PlainHardware::Sata),
    (v1::PlainHardware::E1000e, PlainHardware::E1000e),
    (v1::PlainHardware::UsbTablet, PlainHardware::UsbTablet),
    (v1::PlainHardware::Vga, PlainHardware::Vga),
    (v1::PlainHardware::LocalTime, PlainHardware::LocalTime),
    (v1::PlainHardware::HyperV, PlainHardware::HyperV),
];

pub fn screen(v1::ScreenSize { width, height }: v1::ScreenSize) -> Screen {
    Screen { width, height }
}

pub(super) fn screen_message(Screen { width, height }: Screen) -> v1::ScreenSize {
    v1::ScreenSize { width, height }
}

pub fn hardware(numbers: &[i32]) -> Result<BTreeSet<PlainHardware>, ApiError> {
    let mut all = BTreeSet::new();
    for number in numbers {
        let found = HARDWARE.iter().find(|(name, _)| *name as i32 == *number);
        let (_, hardware) = found.ok_or_else(|| invalid("hardware", "has an unknown value"))?;
        all.insert(*hardware);
    }
    Ok(all)
}

pub(super) fn hardware_message(hardware: &BTreeSet<PlainHardware>) -> Vec<i32> {
    let present = HARDWARE.iter().filter(|(_, one)| hardware.contains(one));
    present.map(|(name, _)| *name as i32).collect()
}

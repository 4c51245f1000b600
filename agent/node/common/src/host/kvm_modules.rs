//! Reads the parameters of the kernel's KVM modules that decide what a guest's processor can have.

use std::fs;

/// The parameter `nested` of Intel's module and of AMD's.
const NESTED: [&str; 2] = [
    "/sys/module/kvm_intel/parameters/nested",
    "/sys/module/kvm_amd/parameters/nested",
];
/// Exists since Linux 5.17.
const PMU: &str = "/sys/module/kvm/parameters/enable_pmu";

/// Whether KVM lets guests use nested virtualization. `None` if no module of KVM says so.
pub fn has_nested() -> Option<bool> {
    NESTED.into_iter().find_map(read)
}

/// Whether KVM lets guests use performance counters. `None` if no module of KVM says so.
pub fn has_pmu() -> Option<bool> {
    read(PMU)
}

fn read(path: &str) -> Option<bool> {
    parse(&fs::read_to_string(path).ok()?)
}

/// Intel's module prints a letter, and AMD's a number.
fn parse(text: &str) -> Option<bool> {
    match text.trim() {
        "Y" | "1" => Some(true),
        "N" | "0" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_both_vendors_are_read() {
        let parsed = ["Y\n", "1\n", "N\n", "0\n", ""].map(parse);
        let expected = [Some(true), Some(true), Some(false), Some(false), None];
        assert_eq!(parsed, expected);
    }
}

//! The CPUID instruction.

use std::arch::x86_64::{__cpuid_count, __get_cpuid_max};

/// EAX, EBX, ECX and EDX.
pub type Registers = [u32; 4];

/// Reads a CPUID leaf. Returns `None` if the processor does not have it.
pub fn read(leaf: u32, subleaf: u32) -> Option<Registers> {
    let (highest, _) = __get_cpuid_max(leaf & 0x8000_0000);
    (leaf <= highest).then(|| {
        let result = __cpuid_count(leaf, subleaf);
        [result.eax, result.ebx, result.ecx, result.edx]
    })
}

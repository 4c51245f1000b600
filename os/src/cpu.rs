//! Describes the host's processor. A snapshot that does not list its guest's features can only be restored on a
//! processor with the same description.

use std::{collections::BTreeMap, fs, io};

use crate::sys::cpuid::{self, Registers};

/// A CPUID leaf and subleaf, with masks for the relevant bits of EAX, EBX, ECX and EDX.
struct Leaf {
    leaf: u32,
    subleaf: u32,
    counts: [u32; 4],
}

const ALL: u32 = u32::MAX;

/// The leaves from which a guest's kernel and programs choose the features they use. The masks exclude bits that the
/// running system sets (OSXSAVE, OSPKE, the APIC's state and id) and bits that a microcode update adds (speculation
/// controls).
const LEAVES: [Leaf; 10] = [
    // Vendor name.
    Leaf {
        leaf: 0,
        subleaf: 0,
        counts: [0, ALL, ALL, ALL],
    },
    // Family, model and stepping; features.
    Leaf {
        leaf: 1,
        subleaf: 0,
        counts: [ALL, 0, !(1 << 27), !(1 << 9)],
    },
    Leaf {
        leaf: 7,
        subleaf: 0,
        counts: [0, ALL, !(1 << 4), !(0xfc00_0600)],
    },
    Leaf {
        leaf: 7,
        subleaf: 1,
        counts: [ALL, 0, 0, ALL],
    },
    // State components that XSAVE supports.
    Leaf {
        leaf: 0xd,
        subleaf: 0,
        counts: [ALL, 0, 0, ALL],
    },
    Leaf {
        leaf: 0xd,
        subleaf: 1,
        counts: [ALL, 0, 0, 0],
    },
    Leaf {
        leaf: 0x8000_0001,
        subleaf: 0,
        counts: [0, 0, ALL, !(1 << 9)],
    },
    // Invariant time stamp counter.
    Leaf {
        leaf: 0x8000_0007,
        subleaf: 0,
        counts: [0, 0, 0, ALL],
    },
    // AMD's features, without the speculation controls.
    Leaf {
        leaf: 0x8000_0008,
        subleaf: 0,
        counts: [0, 0x0000_0fff, 0, 0],
    },
    // Nested virtualization.
    Leaf {
        leaf: 0x8000_000a,
        subleaf: 0,
        counts: [0, 0, 0, ALL],
    },
];

/// Describes the processor: model name and stepping, the CRC-32 of its feature names in the form of agent version 0.1,
/// and the CRC-32 of its CPUID leaves. Compare two descriptions with `domain::compatible::is_same_processor`.
pub fn describe() -> io::Result<String> {
    let released = described_by_flags(&fs::read_to_string("/proc/cpuinfo")?);
    Ok(format!(
        "{released}, cpuid {:08x}",
        fingerprint(cpuid::read)
    ))
}

/// Returns the vendor's name, such as `GenuineIntel`.
pub fn vendor() -> String {
    let [_, ebx, ecx, edx] = cpuid::read(0, 0).unwrap_or_default();
    String::from_utf8_lossy([ebx, edx, ecx].map(u32::to_le_bytes).as_flattened()).into_owned()
}

/// Returns the family and the model, without the stepping.
pub fn model() -> u32 {
    cpuid::read(1, 0).unwrap_or_default()[0] >> 4
}

/// Returns the width of physical addresses.
pub fn address_bits() -> u32 {
    cpuid::read(0x8000_0008, 0).unwrap_or_default()[0] & 0xff
}

fn fingerprint(read: impl Fn(u32, u32) -> Option<Registers>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for Leaf {
        leaf,
        subleaf,
        counts,
    } in &LEAVES
    {
        // A missing leaf counts as a leaf without features.
        let registers = read(*leaf, *subleaf).unwrap_or_default();
        for (register, counts) in registers.iter().zip(counts) {
            hasher.update(&(register & counts).to_le_bytes());
        }
    }
    hasher.finalize()
}

/// Returns the description of agent version 0.1. The names of the flags depend on the kernel, so this part is only used
/// to match snapshots from that version.
fn described_by_flags(cpuinfo: &str) -> String {
    let first = cpuinfo.lines().take_while(|line| !line.is_empty());
    let fields: BTreeMap<&str, &str> = first
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect();
    let field = |name| fields.get(name).copied().unwrap_or("unknown");
    let mut features: Vec<&str> = field("flags").split(' ').collect();
    features.sort_unstable();
    format!(
        "{}, stepping {}, features {:08x}",
        field("model name"),
        field("stepping"),
        crc32fast::hash(features.join(" ").as_bytes())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_description_stays_as_it_was() {
        let described = |name: &str, flags: &str| {
            let one = |number: u32| {
                format!(
                    "processor\t: {number}\nmodel name\t: {name}\nstepping\t: 4\ncpu MHz\t\t: 2{number}\nflags\t\t: {flags}\n\n"
                )
            };
            described_by_flags(&(one(0) + &one(1)))
        };
        let here = described("a (R) one @ 2 GHz", "fpu sse avx");
        assert_eq!(
            here,
            format!(
                "a (R) one @ 2 GHz, stepping 4, features {:08x}",
                crc32fast::hash(b"avx fpu sse")
            )
        );
        assert_eq!(
            described("a (R) one @ 2 GHz", "avx fpu sse"),
            here,
            "in any order"
        );
        assert_ne!(described("a (R) one @ 2 GHz", "fpu sse"), here);
    }

    #[test]
    fn the_fingerprint_is_the_silicons_and_not_the_running_systems() {
        let with = |leaf: u32, register: usize, bit: u32| {
            fingerprint(|asked, subleaf| {
                let mut registers = [asked, 2, 3, 4];
                if (asked, subleaf) == (leaf, 0) {
                    registers[register] ^= 1 << bit;
                }
                Some(registers)
            })
        };
        let plain = with(u32::MAX, 0, 0);
        assert_ne!(with(1, 2, 28), plain, "AVX");
        assert_ne!(with(1, 0, 4), plain, "model");
        assert_ne!(with(7, 1, 5), plain, "AVX2");
        assert_eq!(with(1, 2, 27), plain, "OSXSAVE");
        assert_eq!(with(1, 1, 24), plain, "the APIC's number");
        assert_eq!(with(7, 3, 26), plain, "microcode's IBRS");
        assert_eq!(with(0x8000_0008, 1, 12), plain, "microcode's IBPB");
    }

    #[test]
    fn this_host_is_described_the_same_on_every_processor() {
        let all: Vec<String> = (0..20)
            .map(|_| std::thread::spawn(|| describe().unwrap()).join().unwrap())
            .collect();
        assert!(all.iter().all(|one| *one == all[0]), "{all:?}");
        assert!(all[0].contains(", cpuid "));
    }
}

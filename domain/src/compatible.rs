//! Decides which QEMU and which processor can run a snapshot. Pure. The planner checks this when it places forks; each
//! node checks again before it loads a snapshot.

use crate::{Accelerator, Capacity, Content, CpuFeatures};

/// True if QEMU version `here` can load a snapshot made by version `made_by` with this machine type. Releases of one
/// series, such as 10.0.2 and 10.0.13, load each other's snapshots. A newer series loads snapshots of versioned machine
/// types (`pc-q35-...`). `microvm` is not versioned: its devices may differ between series.
pub fn loads(here: &str, made_by: &str, machine: &str) -> bool {
    match (series(here), series(made_by)) {
        (Some(here), Some(made_by)) => {
            here == made_by || (machine.starts_with("pc-q35-") && here > made_by)
        }
        _ => here == made_by,
    }
}

/// The CPU model `portable` in specifications, in emulation, and in old snapshots: the instructions of x86-64-v3, and
/// AES. QEMU refuses to start on a host that lacks any. Under KVM, [`crate::cpu_model::portable`] takes its place.
/// Without `xsaveopt`, Linux does not boot in software emulation.
pub const PORTABLE_CPU: &str = "qemu64,enforce=on,svm=off,arat=on,ssse3=on,sse4.1=on,sse4.2=on,popcnt=on,aes=on,pclmulqdq=on,\
xsave=on,xsaveopt=on,avx=on,avx2=on,bmi1=on,bmi2=on,f16c=on,fma=on,abm=on,movbe=on";

/// Why a guest that ran under KVM cannot continue on a processor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misfit {
    /// The processor lacks these features, in words.
    Lacks(String),
    /// The features of one side are not known, and the processors differ.
    OtherProcessor,
}

/// Compares a snapshot with a host's processor. `processor` and `offered` are those of its [`Capacity`].
pub fn processor_misfit(
    content: &Content,
    processor: &str,
    offered: &CpuFeatures,
) -> Option<Misfit> {
    if content.accelerator != Accelerator::Kvm {
        return None;
    }
    let is_alike = runs_on(&content.cpu_model, &content.processor, processor);
    misfit(&content.cpu_features, offered, is_alike)
}

/// Compares the features if both are known. Otherwise `is_alike` decides.
pub(crate) fn misfit(
    needed: &CpuFeatures,
    offered: &CpuFeatures,
    is_alike: bool,
) -> Option<Misfit> {
    if needed.is_empty() || offered.is_empty() {
        return (!is_alike).then_some(Misfit::OtherProcessor);
    }

    let missing = needed.describe_missing(offered);
    (!missing.is_empty()).then_some(Misfit::Lacks(missing))
}

/// Like [`is_same_processor`], but a guest with the portable model needs only the same vendor.
pub fn runs_on(cpu_model: &str, one: &str, other: &str) -> bool {
    is_same_processor(one, other) || (cpu_model == PORTABLE_CPU && is_same_vendor(one, other))
}

fn is_same_vendor(one: &str, other: &str) -> bool {
    ["intel", "amd"].into_iter().any(|vendor| {
        [one, other]
            .iter()
            .all(|text| text.to_ascii_lowercase().contains(vendor))
    })
}

/// True if a node has the accelerator, the processor and the QEMU that a snapshot's memory needs.
pub fn can_load(node: &Capacity, content: &Content) -> bool {
    node.accelerators.contains(&content.accelerator)
        && processor_misfit(content, &node.processor, &node.cpu_features).is_none()
        && loads(&node.qemu_version, &content.qemu_version, &content.machine)
}

/// True if a node can load a snapshot, and would choose the snapshot's accelerator for a new VM that asks for
/// `requested`.
pub fn suits(node: &Capacity, content: &Content, requested: Accelerator) -> bool {
    can_load(node, content)
        && (requested != Accelerator::Auto
            || node.accelerators.first() == Some(&content.accelerator))
}

/// Major and minor version number.
pub fn series(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// True if a KVM guest from one processor can continue on the other. Both texts have the form of
/// [`crate::Capacity::processor`]. Texts from version 0.1 have no CPUID part; against them, the names of the
/// features are compared, as version 0.1 did.
pub fn is_same_processor(one: &str, other: &str) -> bool {
    match (split_cpuid(one), split_cpuid(other)) {
        ((_, Some(one)), (_, Some(other))) => one == other,
        ((one, _), (other, _)) => one == other,
    }
}

/// Splits the description of a processor into its name and, if it has one, its CPUID part.
fn split_cpuid(processor: &str) -> (&str, Option<&str>) {
    match processor.split_once(", cpuid ") {
        Some((name, cpuid)) => (name, Some(cpuid)),
        None => (processor, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_of_a_series_load_each_others_snapshots() {
        for machine in ["microvm", "pc-q35-10.0"] {
            assert!(loads("10.0.13", "10.0.2", machine));
            assert!(loads("10.0.2", "10.0.13", machine));
            assert!(!loads("8.2.2", "10.0.2", machine), "an older series");
        }
    }

    #[test]
    fn a_newer_series_loads_versioned_machine_types_only() {
        assert!(loads("11.1.3", "8.2.2", "pc-q35-8.2"));
        assert!(loads("10.0.2", "9.2.0", "pc-q35-9.2"));
        assert!(!loads("11.1.3", "10.0.2", "microvm"));
    }

    #[test]
    fn an_unknown_version_loads_its_own_snapshots() {
        assert!(loads("", "", "microvm"));
        assert!(!loads("10.0.2", "", "microvm"));
    }

    #[test]
    fn processors_are_compared_by_cpuid_where_both_have_it() {
        let one = "a CPU, stepping 4, features 00000001, cpuid 0000000a";
        assert!(
            is_same_processor(one, "a CPU, stepping 4, features 00000002, cpuid 0000000a"),
            "another kernel"
        );
        assert!(!is_same_processor(
            one,
            "a CPU, stepping 4, features 00000001, cpuid 0000000b"
        ));
        let released = "a CPU, stepping 4, features 00000001";
        assert!(is_same_processor(one, released) && is_same_processor(released, one));
        assert!(!is_same_processor(
            released,
            "a CPU, stepping 4, features 00000002, cpuid 0000000a"
        ));
    }
}

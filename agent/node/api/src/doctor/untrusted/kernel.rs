//! Checks of the host's kernel and processor. Each is a pure function of the content of a file, which is `None` if the
//! file cannot be read.

use std::{collections::BTreeMap, fs};

use common::host::density::MergeMemory;

use crate::doctor::verdict::Verdict;

pub(super) const SMT: &str = "/sys/devices/system/cpu/smt/active";
pub(super) const SWAPS: &str = "/proc/swaps";
pub(super) const KSM: &str = "/sys/kernel/mm/ksm/run";
const FLAWS: &str = "/sys/devices/system/cpu/vulnerabilities";

/// A compromised QEMU chooses its guest's processor itself, so only the kernel can take a feature away for certain.
pub(super) fn nested(is_enabled: Option<bool>) -> Verdict {
    let hint = "put `options kvm_intel nested=0` and `options kvm_amd nested=0` into /etc/modprobe.d, and restart the \
                host. Snapshots whose guests had the feature may not run there afterwards";
    match is_enabled {
        Some(false) => Verdict::ok("KVM offers no nested virtualization"),
        Some(true) => Verdict::failed(
            "KVM offers nested virtualization to every QEMU process, also to a compromised one",
            hint,
        ),
        None => Verdict::warning(
            "no module of KVM says whether it offers nested virtualization",
            hint,
        ),
    }
}

pub(super) fn pmu(is_enabled: Option<bool>) -> Verdict {
    let hint = "put `options kvm enable_pmu=0` into /etc/modprobe.d, and restart the host (Linux 5.17 or newer). \
                Snapshots whose guests had a PMU may not run there afterwards";
    match is_enabled {
        Some(false) => Verdict::ok("KVM offers no performance counters"),
        Some(true) => Verdict::failed(
            "KVM offers performance counters to every QEMU process, and on AMD four of them even to guests without a PMU",
            hint,
        ),
        None => Verdict::warning(
            "no module of KVM says whether it offers performance counters",
            hint,
        ),
    }
}

pub(super) fn smt(active: Option<&str>) -> Verdict {
    let hint = "add nosmt to the kernel's command line, or turn SMT off in the firmware";
    match active.map(str::trim) {
        Some("0") => Verdict::ok("each core runs one thread"),
        Some("1") => Verdict::failed(
            "two guests can run on one core at once, and observe each other through it",
            hint,
        ),
        _ => Verdict::warning(format!("{SMT} does not say whether cores are shared"), hint),
    }
}

/// A kernel without support for swap has no such file.
pub(super) fn swap(swaps: Option<&str>) -> Verdict {
    let areas: Vec<&str> = swaps
        .unwrap_or_default()
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    if areas.is_empty() {
        return Verdict::ok("the host has no swap");
    }

    Verdict::failed(
        format!(
            "guests' memory can stay in swap after their end: {}",
            areas.join(", ")
        ),
        "run `swapoff -a`, and remove swap from /etc/fstab. The agent pages guests out by itself",
    )
}

/// A kernel without KSM has no such file. The value 2 means that KSM is stopped and has split all pages again.
pub(super) fn merging(setting: MergeMemory, run: Option<&str>) -> Verdict {
    let by_agent = (setting != MergeMemory::Off).then(|| {
        Verdict::failed(
            "the agent merges equal pages, so a guest can find out by timing what others have in memory",
            "start the agent with --merge-memory off, and restart the VMs",
        )
    });
    let by_host = (run.map(str::trim) == Some("1")).then(|| {
        Verdict::failed(
            "the kernel merges the pages of all processes that allow it, including VMs from a start with --merge-memory",
            &format!("stop ksmtuned, and write 2 to {KSM}"),
        )
    });
    Verdict::of_parts([by_agent, by_host], "no pages are merged")
}

/// The kernel's statement about each flaw, by its name. Empty if there are none to read.
pub(super) fn read_flaws() -> BTreeMap<String, String> {
    let files = fs::read_dir(FLAWS).into_iter().flatten().flatten();
    files
        .map(|file| {
            let name = file.file_name().to_string_lossy().into_owned();
            let statement = fs::read_to_string(file.path());
            (
                name,
                statement.unwrap_or_else(|error| format!("Unknown: {error}")),
            )
        })
        .collect()
}

/// A statement can begin with "Mitigation" and still name an open part, such as "SMT vulnerable" or "BHI: Vulnerable".
pub(super) fn flaws(statements: &BTreeMap<String, String>) -> Verdict {
    let with_any = |words: &[&str]| {
        let found = statements.iter().filter(|(_, statement)| {
            let statement = statement.to_lowercase();
            words.iter().any(|word| statement.contains(word))
        });
        let texts = found.map(|(name, statement)| format!("{name} ({})", statement.trim()));
        texts.collect::<Vec<_>>().join(", ")
    };
    let open = with_any(&["vulnerable", "no microcode"]);
    let unknown = with_any(&["unknown"]);

    if statements.is_empty() {
        Verdict::failed(
            format!("{FLAWS} cannot be read"),
            "mount /sys, and use a current kernel",
        )
    } else if !open.is_empty() {
        Verdict::failed(
            format!("not mitigated: {open}"),
            "install the newest microcode and kernel, and boot with mitigations=auto,nosmt",
        )
    } else if !unknown.is_empty() {
        Verdict::warning(
            format!("the kernel cannot tell: {unknown}"),
            "if this host is a virtual machine itself, ask its provider",
        )
    } else {
        let count = statements.len();
        Verdict::ok(format!(
            "the {count} flaws that the kernel knows are absent or mitigated"
        ))
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::HostCheckResult::{Failed, Ok, Warning};

    use super::*;

    #[test]
    fn a_switch_that_cannot_be_read_is_not_taken_for_closed() {
        for check in [nested, pmu] {
            let results = [Some(false), Some(true), None].map(|value| check(value).result);
            assert_eq!(results, [Ok, Failed, Warning]);
        }
        let results = [Some("0\n"), Some("1\n"), None].map(|text| smt(text).result);
        assert_eq!(results, [Ok, Failed, Warning]);
    }

    #[test]
    fn each_swap_area_is_named() {
        let header = "Filename\t\t\t\tType\t\tSize\t\tUsed\t\tPriority\n";
        assert_eq!(swap(Some(header)).result, Ok);

        let verdict = swap(Some(&format!(
            "{header}/dev/sda2  partition\t8388604\t0\t-2\n"
        )));
        assert_eq!(verdict.result, Failed);
        assert!(verdict.found.ends_with(": /dev/sda2"), "{verdict:?}");
    }

    #[test]
    fn merging_is_open_through_the_agent_or_the_host() {
        for run in [None, Some("0\n"), Some("2\n")] {
            assert_eq!(merging(MergeMemory::Off, run).result, Ok);
            assert_eq!(merging(MergeMemory::Auto, run).result, Failed);
        }
        let verdict = merging(MergeMemory::Off, Some("1\n"));
        assert_eq!(verdict.result, Failed);
        assert!(verdict.hint.contains(KSM), "{verdict:?}");
    }

    #[test]
    fn a_partly_mitigated_flaw_is_open() {
        for (statement, expected) in [
            ("Not affected", Ok),
            ("KVM: Mitigation: VMX disabled", Ok),
            ("Mitigation: Clear CPU buffers; SMT disabled", Ok),
            (
                "Mitigation: Clear CPU buffers; SMT Host state unknown",
                Warning,
            ),
            ("Unknown: Dependent on hypervisor status", Warning),
            ("Vulnerable: Safe RET, no microcode", Failed),
            ("Mitigation: safe RET, no microcode", Failed),
            (
                "Mitigation: PTE Inversion; VMX: conditional cache flushes, SMT vulnerable",
                Failed,
            ),
            (
                "Mitigation: Enhanced / Automatic IBRS; IBPB: conditional; BHI: Vulnerable",
                Failed,
            ),
        ] {
            let verdict = flaws(&[("flaw".to_owned(), format!("{statement}\n"))].into());
            assert_eq!(verdict.result, expected, "{statement}");
        }
        assert_eq!(flaws(&BTreeMap::new()).result, Failed);
    }
}

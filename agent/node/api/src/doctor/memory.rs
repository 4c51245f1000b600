//! The `doctor` checks for hosts with many VMs.

use client::failure::chain;
use common::host::density::{Level, MergeMemory, PSI};
use control::node::Node;
use os::{ksm::Ksm, memory_limit::is_overcommit_forbidden};

use super::verdict::Verdict;

/// Checks limits, merging, memory pressure, overcommit, the order of the OOM killer, and huge pages.
pub(super) fn check(node: &Node) -> Vec<(&'static str, Verdict)> {
    vec![
        ("limits", limits(node)),
        ("memory-merging", merging(node)),
        ("memory-pressure", short(node)),
        ("overcommit", overcommit()),
        ("oom-order", order()),
        ("huge-pages", huge_pages()),
    ]
}

fn overcommit() -> Verdict {
    if is_overcommit_forbidden() {
        return Verdict::warning(
            "vm.overcommit_memory is 2: each VM and fork reserves all its memory, up to its maximum",
            "run `sysctl vm.overcommit_memory=0`, or build templates with a small --max-memory",
        );
    }
    Verdict::ok("VMs reserve no memory that they do not use")
}

/// Checks that the kernel's OOM killer chooses VMs before the agent.
fn order() -> Verdict {
    let hint = "give the agent CAP_SYS_RESOURCE, or set OOMScoreAdjust=-900 in its systemd unit";
    match std::fs::read_to_string("/proc/self/oom_score_adj") {
        Ok(score) if score.trim().parse::<i32>().is_ok_and(|score| score < 0) => Verdict::ok(
            "if memory runs out, the kernel kills forks before booted VMs, and VMs before the agent",
        ),
        Ok(_) => Verdict::warning(
            "if memory runs out, the kernel kills forks before booted VMs, but may kill the agent first",
            hint,
        ),
        Err(error) => Verdict::warning(
            format!("the agent's OOM score cannot be read: {error}"),
            hint,
        ),
    }
}

/// Checks which limits of VMs are enforced.
fn limits(node: &Node) -> Verdict {
    let hint = "boot the host with the unified cgroup hierarchy (systemd.unified_cgroup_hierarchy=1), or use --cgroup \
                to name a group with these controllers";
    match node.host.engine.cgroups.controllers() {
        Err(why) => Verdict::warning(format!("no limit of a VM is enforced: {why}"), hint),
        Ok(controllers) => {
            let missing: Vec<&str> = ["cpu", "memory", "pids"]
                .into_iter()
                .filter(|name| !controllers.contains(name))
                .collect();
            if missing.is_empty() {
                Verdict::ok("limits of CPU time, memory and threads are enforced")
            } else {
                Verdict::warning(
                    format!(
                        "not all limits of a VM are enforced: cgroup v2 lacks these controllers here: {}",
                        missing.join(", ")
                    ),
                    hint,
                )
            }
        }
    }
}

fn merging(node: &Node) -> Verdict {
    let (setting, can_merge) = node.host.density.setting();
    let aslr = node.host.engine.aslr;

    match (setting, can_merge) {
        (MergeMemory::Off, _) if !aslr => Verdict::warning(
            "off, but QEMU processes are laid out alike in memory, which is useful only for merging",
            "start the agent with --qemu-aslr on, or with --merge-memory on",
        ),
        (MergeMemory::Off, _) => Verdict::ok(match Ksm::of_host() {
            Some(_) => {
                "off; --merge-memory auto saves memory where all VMs trust each other".to_owned()
            }
            None => "off, and this kernel does not support it".to_owned(),
        }),
        (_, Ok(())) => Verdict::ok(describe_merging(node)),
        (_, Err(why)) => Verdict::warning(
            format!("{}: nothing is merged", chain(why)),
            "use Linux 6.7 or newer, built with CONFIG_KSM, or --merge-memory off",
        ),
    }
}

fn describe_merging(node: &Node) -> String {
    let density = &node.host.density;
    let merging = density.merging();
    let runs = if merging.running { "runs" } else { "is paused" };
    let alike = if node.host.engine.aslr {
        ""
    } else {
        "; QEMU processes are laid out alike in memory"
    };
    format!(
        "{}: it {runs}: {}{alike}",
        density.setting_name(),
        merging.reason
    )
}

fn short(node: &Node) -> Verdict {
    let pressure = *node.host.density.pressure().borrow();
    let free = format!("{} MiB available", pressure.available >> 20);
    match (pressure.level, pressure.some) {
        (Level::High, _) => Verdict::failed(
            format!("memory is short ({free}): new VMs and forks are refused"),
            "stop or delete VMs, or give the host more memory",
        ),
        (Level::Some, _) => Verdict::warning(
            format!("memory is getting short: {free}"),
            "stop or delete VMs, or give the host more memory",
        ),
        (Level::None, Some(_)) => Verdict::ok(free),
        (Level::None, None) => Verdict::warning(
            format!(
                "{free}; the kernel does not report how long processes wait for memory ({} cannot be read)",
                PSI
            ),
            "boot with psi=1 on a kernel with CONFIG_PSI",
        ),
    }
}

fn huge_pages() -> Verdict {
    match std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled") {
        Ok(text) if text.contains("[never]") => Verdict::warning(
            "transparent huge pages are off: guests run slower",
            "write madvise to /sys/kernel/mm/transparent_hugepage/enabled",
        ),
        Ok(_) => Verdict::ok(
            "booted guests use transparent huge pages, and under KVM so do forks once they work",
        ),
        Err(error) => Verdict::warning(
            format!("the setting of transparent huge pages cannot be read: {error}"),
            "use a kernel with CONFIG_TRANSPARENT_HUGEPAGE",
        ),
    }
}

//! The `doctor` checks for hosts with many VMs.

use client::failure::chain;
use common::host::density::{Level, MergeMemory, PSI};
use control::node::Node;
use os::{ksm::Ksm, memory_limit::is_overcommit_forbidden};
use proto::v1::{HostCheck, HostCheckResult};

/// Checks limits, merging, memory pressure, overcommit, the order of the OOM killer, and huge pages.
pub fn check(node: &Node) -> Vec<HostCheck> {
    vec![
        limits(node),
        merging(node),
        short(node),
        overcommit(),
        order(),
        huge_pages(),
    ]
}

fn overcommit() -> HostCheck {
    let name = "overcommit";
    if is_overcommit_forbidden() {
        return warning(
            name,
            "vm.overcommit_memory is 2: each VM and fork reserves all its memory, up to its maximum".to_owned(),
            "run `sysctl vm.overcommit_memory=0`, or build templates with a small --max-memory",
        );
    }
    ok(
        name,
        "VMs reserve no memory that they do not use".to_owned(),
    )
}

/// Checks that the kernel's OOM killer chooses VMs before the agent.
fn order() -> HostCheck {
    let name = "oom-order";
    let hint = "give the agent CAP_SYS_RESOURCE, or set OOMScoreAdjust=-900 in its systemd unit";
    match std::fs::read_to_string("/proc/self/oom_score_adj") {
        Ok(score) if score.trim().parse::<i32>().is_ok_and(|score| score < 0) => ok(
            name,
            "if memory runs out, the kernel kills forks before booted VMs, and VMs before the agent".to_owned(),
        ),
        Ok(_) => warning(
            name,
            "if memory runs out, the kernel kills forks before booted VMs, but may kill the agent first".to_owned(),
            hint,
        ),
        Err(error) => warning(name, format!("the agent's OOM score cannot be read: {error}"), hint),
    }
}

fn ok(name: &str, found: String) -> HostCheck {
    HostCheck {
        name: name.to_owned(),
        result: HostCheckResult::Ok.into(),
        found,
        hint: String::new(),
        objects: Vec::new(),
    }
}

fn warning(name: &str, found: String, hint: &str) -> HostCheck {
    HostCheck {
        result: HostCheckResult::Warning.into(),
        hint: hint.to_owned(),
        ..ok(name, found)
    }
}

/// Checks which limits of VMs are enforced.
fn limits(node: &Node) -> HostCheck {
    let hint = "boot the host with the unified cgroup hierarchy (systemd.unified_cgroup_hierarchy=1), or use --cgroup \
                to name a group with these controllers";
    match node.host.engine.cgroups.controllers() {
        Err(why) => warning(
            "limits",
            format!("no limit of a VM is enforced: {why}"),
            hint,
        ),
        Ok(controllers) => {
            let missing: Vec<&str> = ["cpu", "memory", "pids"]
                .into_iter()
                .filter(|name| !controllers.contains(name))
                .collect();
            if missing.is_empty() {
                ok(
                    "limits",
                    "limits of processor time, memory and threads are enforced".to_owned(),
                )
            } else {
                warning(
                    "limits",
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

fn merging(node: &Node) -> HostCheck {
    let (setting, can_merge) = node.host.density.setting();
    let name = "memory-merging";
    let aslr = node.host.engine.aslr;

    match (setting, can_merge) {
        (MergeMemory::Off, _) if !aslr => warning(
            name,
            "off, but QEMU processes are laid out alike in memory, which is useful only for merging"
                .to_owned(),
            "start the agent with --qemu-aslr on, or with --merge-memory on",
        ),
        (MergeMemory::Off, _) => ok(
            name,
            match Ksm::of_host() {
                Some(_) => "off; --merge-memory auto saves memory where all VMs trust each other"
                    .to_owned(),
                None => "off, and this kernel does not support it".to_owned(),
            },
        ),
        (_, Ok(())) => ok(name, describe_merging(node)),
        (_, Err(why)) => warning(
            name,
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

fn short(node: &Node) -> HostCheck {
    let name = "memory-pressure";
    let pressure = *node.host.density.pressure().borrow();
    let free = format!("{} MiB available", pressure.available >> 20);
    match (pressure.level, pressure.some) {
        (Level::High, _) => HostCheck {
            result: HostCheckResult::Failed.into(),
            ..warning(
                name,
                format!("memory is short ({free}): new VMs and forks are refused"),
                "stop or delete VMs, or give the host more memory",
            )
        },
        (Level::Some, _) => warning(
            name,
            format!("memory is getting short: {free}"),
            "stop or delete VMs, or give the host more memory",
        ),
        (Level::None, Some(_)) => ok(name, free),
        (Level::None, None) => warning(
            name,
            format!(
                "{free}; the kernel does not report how long processes wait for memory ({} cannot be read)",
                PSI
            ),
            "boot with psi=1 on a kernel with CONFIG_PSI",
        ),
    }
}

fn huge_pages() -> HostCheck {
    let name = "huge-pages";
    match std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled") {
        Ok(text) if text.contains("[never]") => warning(
            name,
            "transparent huge pages are off: guests run slower".to_owned(),
            "write madvise to /sys/kernel/mm/transparent_hugepage/enabled",
        ),
        Ok(_) => ok(
            name,
            "booted guests use transparent huge pages, and under KVM so do forks once they work"
                .to_owned(),
        ),
        Err(error) => warning(
            name,
            format!("the setting of transparent huge pages cannot be read: {error}"),
            "use a kernel with CONFIG_TRANSPARENT_HUGEPAGE",
        ),
    }
}

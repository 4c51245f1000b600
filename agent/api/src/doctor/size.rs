//! The `doctor` checks that matter on large hosts.

use std::iter;

use control::node::Node;
use os::{mounts, sizing::Sizing};
use proto::v1::{HostCheck, HostCheckResult};

use super::finding::result;

pub(super) fn check(node: &Node) -> Vec<HostCheck> {
    let mut checks = sizing(node);
    checks.extend([numa(node), start_waits(node)]);
    checks
}

/// Returns several lines, because one would make the table too wide.
fn sizing(node: &Node) -> Vec<HostCheck> {
    const AMOUNTS_PER_LINE: usize = 5;

    let sizing = Sizing::here();
    let total = node
        .host
        .memory_budget()
        .map_or_else(|_| qemu::host::memory_bytes(), |budget| budget.total);
    let margin = sizing.paging_margin(total.saturating_sub(node.host.reserves.memory));
    let host = format!(
        "processors {}, memory {} MiB, paging margin {} MiB",
        sizing.processors,
        total >> 20,
        margin >> 20
    );

    let amounts = sizing
        .amounts()
        .map(|(count, what)| format!("{what} {count}"));
    let lines = amounts.chunks(AMOUNTS_PER_LINE).map(|line| line.join(", "));
    iter::once(host)
        .chain(lines)
        .map(|found| result("sizing", HostCheckResult::Ok, found, ""))
        .collect()
}

fn numa(node: &Node) -> HostCheck {
    let counts = node.host.engine.numa.counts();
    let found = if counts.is_empty() {
        "VMs run on any processor".to_owned()
    } else {
        let counts: Vec<String> = counts.iter().map(usize::to_string).collect();
        format!(
            "each VM that fits runs on one NUMA node; these have {} processes",
            counts.join(", ")
        )
    };
    result("numa", HostCheckResult::Ok, found, "")
}

/// Without `favordynmods`, a process that enters a control group waits for a grace period of RCU. In older kernels, so
/// does each new virtual machine of KVM, for a thread of its own.
fn start_waits(node: &Node) -> HostCheck {
    const NAME: &str = "start-waits";
    let mounts = mounts::read().unwrap_or_default();
    let slow = mounts.iter().find(|mount| {
        mount.file_system == "cgroup2"
            && !mount
                .options
                .split(',')
                .any(|option| option == "favordynmods")
    });

    match slow {
        _ if node.host.fitness.now().kvm.is_err() => result(
            NAME,
            HostCheckResult::Ok,
            "they do not matter in software emulation",
            "",
        ),
        None => result(
            NAME,
            HostCheckResult::Ok,
            "no start of a VM waits for control groups",
            "",
        ),
        Some(mount) => result(
            NAME,
            HostCheckResult::Warning,
            "boots, ready forks and, before Linux 6.13, all forks can wait 10 to 30 ms for control groups",
            &format!(
                "run `mount -o remount,favordynmods {}`, or boot with cgroup_favordynmods=true",
                mount.point.display()
            ),
        ),
    }
}

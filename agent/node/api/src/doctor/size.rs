//! The `doctor` checks that matter on large hosts.

use std::iter;

use control::node::Node;
use os::{mounts, sizing::Sizing};

use super::verdict::Verdict;

pub(super) fn check(node: &Node) -> Vec<(&'static str, Verdict)> {
    let sizing = sizing(node)
        .into_iter()
        .map(|line| ("sizing", Verdict::ok(line)));
    sizing
        .chain([("numa", numa(node)), ("start-waits", start_waits(node))])
        .collect()
}

/// Returns several lines, because one would make the table too wide.
fn sizing(node: &Node) -> Vec<String> {
    const AMOUNTS_PER_LINE: usize = 5;

    let sizing = Sizing::here();
    let total = node
        .host
        .memory_budget()
        .map_or_else(|_| qemu::host::memory_bytes(), |budget| budget.total);
    let margin = sizing.paging_margin(total.saturating_sub(node.host.reserves.memory));
    let host = format!(
        "CPUs {}, memory {} MiB, paging margin {} MiB",
        sizing.processors,
        total >> 20,
        margin >> 20
    );

    let amounts = sizing
        .amounts()
        .map(|(count, what)| format!("{what} {count}"));
    let lines = amounts.chunks(AMOUNTS_PER_LINE).map(|line| line.join(", "));
    iter::once(host).chain(lines).collect()
}

fn numa(node: &Node) -> Verdict {
    let counts = node.host.engine.numa.counts();
    let found = if counts.is_empty() {
        "VMs run on any CPU".to_owned()
    } else {
        let counts: Vec<String> = counts.iter().map(usize::to_string).collect();
        format!(
            "each VM that fits runs on one NUMA node; these have {} processes",
            counts.join(", ")
        )
    };
    Verdict::ok(found)
}

/// Without `favordynmods`, a process that enters a control group waits for a grace period of RCU. In older kernels, so
/// does each new virtual machine of KVM, for a thread of its own.
fn start_waits(node: &Node) -> Verdict {
    let mounts = mounts::read().unwrap_or_default();
    let slow = mounts.iter().find(|mount| {
        mount.file_system == "cgroup2"
            && !mount
                .options
                .split(',')
                .any(|option| option == "favordynmods")
    });

    match slow {
        _ if node.host.fitness.now().kvm.is_err() => {
            Verdict::ok("they do not matter in software emulation")
        }
        None => Verdict::ok("no start of a VM waits for control groups"),
        Some(mount) => Verdict::warning(
            "boots, ready forks and, before Linux 6.13, all forks can wait 10 to 30 ms for control groups",
            &format!(
                "run `mount -o remount,favordynmods {}`, or boot with cgroup_favordynmods=true",
                mount.point.display()
            ),
        ),
    }
}

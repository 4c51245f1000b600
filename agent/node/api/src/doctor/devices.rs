//! Checks whether VMs can get the host's devices.

use std::path::Path;

use client::failure::chain;
use common::host::devices::{binding, inventory};
use control::node::Node;
use domain::HostDevice;
use proto::v1::HostCheck;

use super::verdict::Verdict;

const IOMMU: &str =
    "enable VT-d or AMD-Vi in the firmware, and add intel_iommu=on to the kernel's command line";

/// Examines GPUs, accelerators, NVMe disks and all released devices. Warns only of released ones, since most hosts give
/// no device to VMs. Opens disks for a moment, so it runs only when a user asks.
pub fn check(node: &Node) -> HostCheck {
    examine(node).named("devices")
}

fn examine(node: &Node) -> Verdict {
    let state = node.cluster.state();
    let released: Vec<_> = state
        .released_on(node.cluster.here())
        .map(|release| &release.device)
        .collect();
    let all = match inventory::list(Path::new(inventory::BUSES)) {
        Ok(all) => all,
        Err(error) => {
            return Verdict::warning(error.to_string(), "mount /sys");
        }
    };

    let found = describe(&all, &released);
    if released.iter().all(|device| device.problem.is_empty()) {
        Verdict::ok(found)
    } else {
        Verdict::warning(
            found,
            "remove the cause, or return the device with `fpagent device reclaim`",
        )
    }
}

/// Says how many devices are released, and what keeps VMs from using these and other likely devices.
fn describe(all: &[HostDevice], released: &[&HostDevice]) -> String {
    if all.iter().all(|device| device.group.is_none()) {
        return format!("the IOMMU is disabled; for `vm create --device`, {IOMMU}");
    }

    let candidates = all.iter().filter(|device| {
        matches!(device.kind(), "gpu" | "accelerator" | "nvme")
            && !released.iter().any(|other| other.is_same(device))
    });
    let examined = released.iter().copied().chain(candidates);
    let mut findings = vec![format!(
        "{} of {} are released for VMs",
        released.len(),
        all.len()
    )];
    findings.extend(examined.filter_map(problem));
    findings.join("; ")
}

fn problem(device: &HostDevice) -> Option<String> {
    let problem = match device.problem.as_str() {
        "" => chain(&binding::check_unused(device).err()?),
        known => known.to_owned(),
    };
    Some(format!("{} ({}): {problem}", device.address, device.kind()))
}

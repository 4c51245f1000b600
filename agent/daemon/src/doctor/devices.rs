//! Checks whether VMs can get the host's devices.

use std::path::Path;

use client::failure::chain;
use domain::HostDevice;
use proto::v1::{HostCheck, HostCheckResult};

use super::finding::result;
use crate::{
    host::devices::{binding, inventory},
    node::Node,
};

const IOMMU: &str =
    "enable VT-d or AMD-Vi in the firmware, and add intel_iommu=on to the kernel's command line";

/// Examines GPUs, accelerators, NVMe disks and all released devices. Warns only of released ones, since most hosts give
/// no device to VMs. Opens disks for a moment, so it runs only when a user asks.
pub fn check(node: &Node) -> HostCheck {
    let state = node.cluster.state();
    let released: Vec<_> = state
        .released_on(node.cluster.here())
        .map(|one| &one.device)
        .collect();
    let all = match inventory::list(Path::new(inventory::BUSES)) {
        Ok(all) => all,
        Err(error) => {
            return result(
                "devices",
                HostCheckResult::Warning,
                error.to_string(),
                "mount /sys",
            );
        }
    };
    let mut found = vec![format!(
        "{} of {} are released for VMs",
        released.len(),
        all.len()
    )];
    if all.iter().all(|device| device.group.is_none()) {
        found = vec![format!(
            "the IOMMU is disabled; for `vm create --device`, {IOMMU}"
        )];
    } else {
        let is_candidate = |device: &&HostDevice| {
            matches!(device.kind(), "gpu" | "accelerator" | "nvme")
                && !released.iter().any(|one| one.is_same(device))
        };
        found.extend(
            released
                .iter()
                .copied()
                .chain(all.iter().filter(is_candidate))
                .filter_map(problem),
        );
    }
    match released.iter().all(|device| device.problem.is_empty()) {
        true => result("devices", HostCheckResult::Ok, found.join("; "), ""),
        false => result(
            "devices",
            HostCheckResult::Warning,
            found.join("; "),
            "remove the cause, or return the device with `fpagent device reclaim`",
        ),
    }
}

fn problem(device: &HostDevice) -> Option<String> {
    let problem = match device.problem.as_str() {
        "" => chain(&binding::check_unused(device).err()?),
        known => known.to_owned(),
    };
    Some(format!("{} ({}): {problem}", device.address, device.kind()))
}

//! Checks of how this node runs its QEMU processes.

use std::fs;

use control::node::Node;
use domain::{Actor, Owned as _, State, VmId};
use qemu::hardware::Accelerator;

use crate::doctor::{confinement, verdict::Verdict};

pub(super) const ASLR: &str = "/proc/sys/kernel/randomize_va_space";

/// Asks the processes, since one keeps its accelerator when its VM moves here, or when the host gains KVM.
pub(super) fn accelerator(node: &Node) -> Verdict {
    if let Err(problem) = node.host.fitness.now().kvm {
        return Verdict::failed(
            format!("guests run in software emulation, which is no security boundary: {problem}"),
            problem.advice(),
        );
    }

    let emulated = vms_here(node, &node.cluster.state(), |vm| {
        node.vms.accelerator_of(vm) == Some(Accelerator::Tcg)
    });
    let open = Verdict::open_for_vms(
        "VMs whose processes emulate them",
        emulated,
        "restart them, or delete those with --accel tcg",
    );
    Verdict::of_parts([open], "all guests of this host run under KVM")
}

pub(super) fn confinement(node: &Node) -> Verdict {
    match confinement::gap(node) {
        Some((found, hint)) => Verdict::failed(found, hint),
        None => Verdict::ok("all QEMU processes of this host are confined"),
    }
}

pub(super) fn limits(node: &Node) -> Verdict {
    let controllers = node.host.engine.cgroups.controllers().unwrap_or_default();
    let missing: Vec<String> = ["cpu", "memory", "pids"]
        .into_iter()
        .filter(|name| !controllers.contains(name))
        .map(str::to_owned)
        .collect();

    let open = Verdict::open_for(
        "limits that this host cannot enforce",
        &missing,
        "see the check `limits` of `fpagent doctor`",
    );
    Verdict::of_parts([open], "this host enforces the limits of its VMs")
}

/// `randomizes` is the content of [`ASLR`].
pub(super) fn aslr(is_enabled: bool, randomizes: Option<&str>) -> Verdict {
    let by_agent = (!is_enabled).then(|| {
        Verdict::failed(
            "all QEMU processes have the same addresses",
            "start the agent with --qemu-aslr on",
        )
    });
    let by_host = (randomizes.map(str::trim) != Some("2")).then(|| {
        Verdict::failed(
            "the kernel does not randomize all addresses",
            "run `sysctl kernel.randomize_va_space=2`",
        )
    });
    Verdict::of_parts([by_agent, by_host], "QEMU processes get random addresses")
}

/// A distribution's security update keeps QEMU's version, but replaces the file of the program.
pub(super) fn updates(node: &Node, state: &State) -> Verdict {
    let outdated = vms_here(node, state, |vm| is_replaced(node.vms.pid_of(vm)));
    let open = Verdict::open_for_vms(
        "VMs that still run a QEMU that was replaced",
        outdated,
        "suspend and resume them, or restart them",
    );
    Verdict::of_parts([open], "all VMs of this host run the installed QEMU")
}

/// The names of this node's VMs for which `is_open` holds.
fn vms_here(node: &Node, state: &State, is_open: impl Fn(VmId) -> bool) -> Vec<String> {
    state
        .vms
        .of(node.cluster.here())
        .filter(|vm| is_open(vm.id))
        .map(|vm| vm.name_for(&Actor::cluster()))
        .collect()
}

fn is_replaced(pid: u32) -> bool {
    fs::read_link(format!("/proc/{pid}/exe"))
        .is_ok_and(|program| program.to_string_lossy().ends_with(" (deleted)"))
}

#[cfg(test)]
mod tests {
    use proto::v1::HostCheckResult::{Failed, Ok};

    use super::*;

    #[test]
    fn random_addresses_need_the_agent_and_the_kernel() {
        assert_eq!(aslr(true, Some("2\n")).result, Ok);
        assert_eq!(aslr(false, Some("2\n")).result, Failed);
        assert_eq!(aslr(true, Some("0\n")).result, Failed);
    }
}

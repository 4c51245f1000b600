//! `fpagent doctor --untrusted`: what is open to guests that nobody trusts, on this host and in its cluster.
//!
//! An open point is a failed check. A warning means that the agent cannot tell, or that no setting closes the point.

mod cluster;
mod kernel;
mod processes;

use std::fs;

use common::host::kvm_modules;
use control::node::Node;
use proto::v1::HostCheck;

/// Runs all checks. Reads files and looks at every VM, so it blocks.
pub fn check(node: &Node) -> Vec<HostCheck> {
    let state = node.cluster.state();
    let now = node.cluster.now();
    let read = |path| fs::read_to_string(path).ok();
    let (merge_memory, _) = node.host.density.setting();

    let verdicts = [
        ("emulation", cluster::emulation(&state)),
        ("nested", cluster::nested(&state)),
        ("egress", cluster::egress(&state, now)),
        ("vm-limits", cluster::vm_limits(&state)),
        ("quotas", cluster::quotas(&state, now)),
        ("roles", cluster::roles(&state, now)),
        ("devices", cluster::devices(&state)),
        ("host-kvm", processes::accelerator(node)),
        ("confinement", processes::confinement(node)),
        ("privileges", super::privileges::check_for_untrusted()),
        ("host-limits", processes::limits(node)),
        (
            "qemu-aslr",
            processes::aslr(node.host.engine.aslr, read(processes::ASLR).as_deref()),
        ),
        ("qemu-updates", processes::updates(node, &state)),
        (
            "zygotes",
            cluster::zygotes(&state, now, node.settings.has_zygotes),
        ),
        ("kvm-nested", kernel::nested(kvm_modules::has_nested())),
        ("kvm-pmu", kernel::pmu(kvm_modules::has_pmu())),
        ("smt", kernel::smt(read(kernel::SMT).as_deref())),
        ("swap", kernel::swap(read(kernel::SWAPS).as_deref())),
        (
            "page-merging",
            kernel::merging(merge_memory, read(kernel::KSM).as_deref()),
        ),
        ("processor-flaws", kernel::flaws(&kernel::read_flaws())),
    ];
    verdicts.map(|(name, verdict)| verdict.named(name)).into()
}

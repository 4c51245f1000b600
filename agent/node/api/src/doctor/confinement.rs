//! Checks that QEMU processes are confined, and that this host's QEMU works so.

use std::{collections::BTreeSet, sync::Arc};

use client::failure::chain;
use control::node::Node;
use proto::v1::HostCheck;
use qemu::machine::refused_calls;
use vms::vm_name;

use super::verdict::Verdict;

/// How many VMs and system calls a finding names.
const MOST_NAMED: usize = 10;

pub(super) fn check(node: &Node) -> Verdict {
    match gap(node) {
        Some((found, hint)) => Verdict::warning(found, hint),
        None => Verdict::ok("QEMU processes have only their own files, and no network"),
    }
}

/// Returns the widest gap in the confinement of this node's processes, and how to close it.
pub(super) fn gap(node: &Node) -> Option<(String, &'static str)> {
    let engine = node.vms.engine();
    if let Some(error) = engine.confinement.namespace_problem() {
        let found = format!(
            "QEMU processes see the host's files, because the agent cannot create namespaces: {error}"
        );
        return Some((
            found,
            "give the agent CAP_SYS_ADMIN, and a root file system other than the initramfs",
        ));
    }

    if !engine.confinement.can_find_writers().unwrap_or(false) {
        let found =
            "the kernel cannot tell whether a QEMU process still writes to the disk of a snapshot";
        return Some((
            found.to_owned(),
            "put the data directory on a local file system, and set fs.leases-enable=1",
        ));
    }
    if !engine.verifies_seals {
        let found = "a guest that takes over its QEMU process can change the memory of its forks";
        return Some((
            found.to_owned(),
            "start the agent without --verify-seal off",
        ));
    }
    None
}

/// Runs a trial of QEMU, and looks for system calls that were refused to it or to the processes of VMs.
pub async fn system_calls(node: &Arc<Node>) -> HostCheck {
    trial(node).await.named("system-calls")
}

async fn trial(node: &Arc<Node>) -> Verdict {
    // A task of its own, because the caller may be cancelled.
    let host = Arc::clone(&node.host);
    let trial = async move { host.fitness.try_confinement().await };
    let outcome = match node.tasks.spawn_on(trial, node.vms.threads()).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => return not_tried(&error),
        Err(error) => return not_tried(&error),
    };

    let refused = list(&outcome.refused_calls);
    let allow =
        format!("if this QEMU is genuine, start the agent with --qemu-allow-calls {refused}");
    match (&outcome.result, refused.is_empty()) {
        (Ok(()), true) => of_vms(node),
        (Ok(()), false) => Verdict::warning(
            format!("QEMU tries system calls that are not allowed: {refused}"),
            &allow,
        ),
        (Err(error), true) => {
            let found = format!("QEMU cannot run and fork a trial VM: {}", chain(error));
            let hint = "fix what the other checks report, or name another QEMU with --qemu";
            Verdict::failed(found, hint)
        }
        (Err(_), false) => {
            let found = format!("QEMU fails without system calls that are not allowed: {refused}");
            Verdict::failed(found, &allow)
        }
    }
}

fn of_vms(node: &Node) -> Verdict {
    let mut vms = BTreeSet::new();
    let mut calls = BTreeSet::new();
    for (vm, _) in node.vms.active() {
        let refused = refused_calls(&node.vms.engine().layout.vm(&vm_name(vm)));
        if !refused.is_empty() {
            vms.insert(vm.to_string());
            calls.extend(refused);
        }
    }

    if !vms.is_empty() {
        let found = format!(
            "the processes of the VMs {} were refused system calls: {}",
            list(&vms),
            list(&calls)
        );
        let hint = "a guest may have taken over its process: delete these VMs. If you trust them, start the agent with \
                    --qemu-allow-calls";
        return Verdict::warning(found, hint);
    }

    let found = match node.vms.engine().confinement.more_calls() {
        [] => "QEMU needs only the allowed system calls".to_owned(),
        more => format!(
            "QEMU needs only the allowed system calls, which include {}",
            more.join(",")
        ),
    };
    Verdict::ok(found)
}

fn not_tried(error: &(dyn std::error::Error + 'static)) -> Verdict {
    let found = format!(
        "a trial of QEMU in its confinement has failed: {}",
        chain(error)
    );
    Verdict::warning(found, "fix what the other checks report, and try again")
}

fn list(names: &BTreeSet<String>) -> String {
    Vec::from_iter(names.iter().map(String::as_str).take(MOST_NAMED)).join(",")
}

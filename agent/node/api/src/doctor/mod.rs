//! Checks the host: finds what a node needs or would benefit from, and says what to do.

pub mod authority;
pub mod certificates;
pub mod confinement;
pub mod devices;
pub mod egress;
mod isolation;
mod memory;
mod nfs;
mod privileges;
mod size;
pub mod snapshots;
pub mod untrusted;
mod verdict;
pub mod volumes;

use client::{failure::chain, installed};
use control::node::Node;
use domain::ObjectId;
use os::privileges::Privilege;
use proto::v1::{HostCheck, HostCheckResult};
use qemu::memory::Tracking;

use self::verdict::Verdict;

/// Runs all checks.
pub fn check(node: &Node) -> Vec<HostCheck> {
    let mut verdicts = vec![
        ("qemu", qemu(node)),
        ("kvm", kvm(node)),
        ("isolation", isolation::check(&node.cluster.state())),
        ("write-tracking", write_tracking(node)),
        ("early-start", early()),
        ("disk", disk(node)),
        ("guest-files", guest_files(node)),
    ];
    verdicts.extend(memory::check(node));
    verdicts.extend(size::check(node));
    verdicts.extend([
        ("authority", authority(node)),
        ("clock", clock(node)),
        ("unknown-vms", strangers(node)),
        ("egress", egress::check(node)),
        ("confinement", confinement::check(node)),
        ("privileges", privileges::check()),
    ]);

    let verdicts = verdicts.into_iter();
    verdicts
        .map(|(name, verdict)| verdict.named(name))
        .collect()
}

/// Returns the failed checks as sentences. They are replicated for the whole cluster to see.
pub fn problems(node_checks: &[HostCheck]) -> Vec<String> {
    node_checks
        .iter()
        .filter(|check| check.result() == HostCheckResult::Failed)
        .map(|check| format!("{}: {}; {}", check.name, check.found, check.hint))
        .collect()
}

/// Returns the names of the failed checks.
pub fn failed_names(checks: &[HostCheck]) -> Vec<String> {
    let failed = checks
        .iter()
        .filter(|check| check.result() == HostCheckResult::Failed);
    failed.map(|check| check.name.clone()).collect()
}

/// Looks for VMs that ran on this host but are missing in the cluster's state. This happens when an older state was
/// restored.
fn strangers(node: &Node) -> Verdict {
    let state = node.cluster.state();
    let statuses = node.vms.observe();
    let unknown: Vec<String> = statuses
        .iter()
        .filter(|(vm, status)| status.has_run && !state.vms.contains_key(vm))
        .filter(|(vm, _)| !state.tombstones.contains_key(&ObjectId::Vm(**vm)))
        .map(|(vm, _)| match node.vms.pid_of(*vm) {
            0 => vm.to_string(),
            pid => format!("{vm} (process {pid})"),
        })
        .collect();

    if unknown.is_empty() || state.cluster.is_none() {
        Verdict::ok("the cluster knows every VM on this host")
    } else {
        Verdict::warning(
            format!(
                "the cluster does not know these VMs: {}",
                unknown.join(", ")
            ),
            "the agent leaves them unchanged. Restore a newer backup, or end their processes and delete their directories \
             in DATA/vms",
        )
    }
}

fn qemu(node: &Node) -> Verdict {
    match &node.host.fitness.now().qemu {
        Ok(program) => {
            let found = format!("QEMU {} ({})", program.version, program.path.display());
            match outdated(node) {
                0 => Verdict::ok(found),
                count => Verdict::warning(
                    format!(
                        "{found}; {count} VMs run on one that was replaced since, and cannot be suspended"
                    ),
                    "restart these VMs when convenient: `fpagent vm suspend` shows the reason for each",
                ),
            }
        }
        Err(problem) => Verdict::failed(
            problem.to_string(),
            "install QEMU 8.2 or newer (Debian 12: from bookworm-backports, see deploy/deps.sh), then restart the \
             agent",
        ),
    }
}

/// Counts the VMs whose state the installed QEMU cannot load.
fn outdated(node: &Node) -> usize {
    let fitness = node.host.fitness.now();
    let statuses = node.vms.observe();
    let runs_on = statuses
        .values()
        .filter_map(|status| status.runs_on.as_ref());
    runs_on
        .filter(|runs_on| fitness.cannot_load_again(runs_on).is_some())
        .count()
}

fn kvm(node: &Node) -> Verdict {
    match &node.host.fitness.now().kvm {
        Ok(()) => Verdict::ok("a process with a VM's user and groups can run a CPU with KVM"),
        Err(problem) => Verdict::warning(
            format!("guests run in software emulation, which is no security boundary: {problem}"),
            problem.advice(),
        ),
    }
}

fn write_tracking(node: &Node) -> Verdict {
    match &node.host.write_tracking {
        Ok(tracking) => Verdict::ok(match tracking {
            Tracking::Protection => "the kernel tracks guests' writes",
            Tracking::Marks => {
                "the kernel tracks guests' writes; Linux 6.7 and newer pause forked VMs for less time, in a container only \
                 with --security-opt seccomp=unconfined"
            }
        }),
        Err(problem) => Verdict::warning(
            format!(
                "VMs are paused while their memory is copied: {}",
                chain(problem)
            ),
            "use Linux 6.7 or newer with userfaultfd; a container needs --security-opt seccomp=unconfined for it",
        ),
    }
}

/// Checks whether forks can start on this host before all their data has arrived.
fn early() -> Verdict {
    if !Privilege::SysAdmin.is_held() {
        return Verdict::warning(
            "forks from other nodes start only when all of their memory has arrived: the agent cannot mount",
            "start the container with --cap-add SYS_ADMIN --device /dev/fuse",
        );
    }

    // A FUSE mount opens the device in the same way.
    let opened = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse");
    match opened {
        Ok(_) => Verdict::ok("forks from other nodes start before all of their memory has arrived"),
        Err(error) => Verdict::warning(
            format!(
                "forks from other nodes start only when all of their memory has arrived: /dev/fuse cannot be opened: \
                 {error}"
            ),
            "load the kernel module fuse; a container needs --device /dev/fuse",
        ),
    }
}

fn guest_files(node: &Node) -> Verdict {
    let settings = &node.settings;
    let files = [
        settings.guest.join("vmlinuz"),
        settings.guest_program.clone(),
    ];
    match files.iter().find(|file| !file.exists()) {
        None => Verdict::ok(format!("the tiny image is in {}", settings.guest.display())),
        Some(file) => Verdict::warning(
            format!(
                "{} is missing, so this node cannot build templates or give a cloud image its guest agent",
                file.display()
            ),
            installed::HOW_TO_GET,
        ),
    }
}

/// Checks the authority's end date, and whether this node uses the current authority.
fn authority(node: &Node) -> Verdict {
    let problems = authority::problems(&node.cluster, &node.cluster.state());
    match problems.split_first() {
        None => Verdict::ok("it is valid"),
        // Each problem includes what to do.
        Some(_) => Verdict::warning(
            problems.join("; "),
            "see `fpagent authority show` and docs/authority.md",
        ),
    }
}

fn disk(node: &Node) -> Verdict {
    match node.host.free_bytes() {
        Ok(free) if free >= node.host.reserves.disk => {
            Verdict::ok(format!("{} MiB free in the data directory", free >> 20))
        }
        Ok(free) => Verdict::failed(
            format!(
                "only {} MiB free in the data directory: new work is refused",
                free >> 20
            ),
            "free space on its file system",
        ),
        Err(error) => Verdict::failed(error.to_string(), "check the data directory's file system"),
    }
}

/// Checks the clock: all nodes must agree on the time at which tokens and certificates expire.
fn clock(node: &Node) -> Verdict {
    match node.cluster.clock.problem() {
        Some(problem) => Verdict::warning(
            problem,
            "synchronise it (NTP); the cluster uses the time of most voters, and this node signs no certificates \
             until then",
        ),
        None if node.cluster.clock.is_known() => Verdict::ok("as the cluster's"),
        None => Verdict::ok("not compared: the cluster's time is not known without a leader"),
    }
}

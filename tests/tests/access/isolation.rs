//! Tests what an attacker can reach who escaped from a guest into its QEMU process.
//!
//! A probe runs in place of QEMU, with everything that the agent gives to QEMU. The probe must not reach another VM,
//! the agent, or any file for writing. It may read exactly the files that its lineage shares. Root makes the same
//! attempts, to show that they would succeed without the protection.

mod attempts;
mod confinement;
mod node;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{TIMEOUT, is_alive},
    probe::{Attempt, Outcome, Report, status_field},
    wait_for,
};
use rustix::io::Errno;

use self::{
    attempts::{all_attempts, allowed_to_all},
    confinement::{check_confined, check_start},
    node::ProbedNode,
};

/// Errors of the kernel for a missing permission, or a missing network.
const DENIED: [i32; 3] = [
    Errno::NETUNREACH.raw_os_error(),
    Errno::ACCESS.raw_os_error(),
    Errno::PERM.raw_os_error(),
];
/// Error of the kernel for an id that a user namespace does not map.
const UNMAPPED: i32 = Errno::INVAL.raw_os_error();

/// Returns the attempts that succeeded.
fn succeeded(attempts: &[(Attempt, Outcome)]) -> BTreeSet<Attempt> {
    let succeeded = attempts.iter().filter(|(_, outcome)| outcome.is_ok());
    succeeded.map(|(attempt, _)| attempt.clone()).collect()
}

/// Fails unless exactly the attempts `expected` succeeded, and all others were denied. An attempt may also fail because
/// its object has disappeared; then it fails in root's report, too.
fn check_report(
    report: &Report,
    expected: &BTreeSet<Attempt>,
    root: &Report,
) -> anyhow::Result<()> {
    let roots: BTreeMap<_, _> = root.attempts.iter().cloned().collect();
    let own = Attempt::Create(format!("vms/{}/qemu", report.vm).into());
    let tried = [Ok(&report.attempts), report.as_own_root.as_ref()];
    for attempts in tried.into_iter().flatten() {
        let mut reached = succeeded(attempts);
        // Each process is in its own group already, so this attempt succeeds, except in a user namespace that maps no
        // ids.
        let own_group: Option<u32> = status_field(&report.status, "Gid")
            .first()
            .and_then(|gid| gid.parse().ok());
        reached.retain(
            |attempt| !matches!(attempt, Attempt::BecomeGroup(group) if Some(*group) == own_group),
        );
        ensure!(
            reached.remove(&own),
            "the probe cannot even write to its own folder"
        );
        let beyond: Vec<_> = reached.difference(expected).collect();
        ensure!(beyond.is_empty(), "the probe reached {beyond:#?}");
        let missing: Vec<_> = expected.difference(&reached).collect();
        ensure!(missing.is_empty(), "the probe should reach {missing:#?}");
        for (attempt, outcome) in attempts {
            let is_denied = outcome.is_err_and(|error| DENIED.contains(&error));
            let is_unmapped = matches!(attempt, Attempt::BecomeUser(_) | Attempt::BecomeGroup(_))
                && *outcome == Err(UNMAPPED);
            let is_gone = roots.get(attempt).is_some_and(|outcome| outcome.is_err());
            ensure!(
                outcome.is_ok() || is_denied || is_unmapped || is_gone,
                "{attempt:?} failed with {outcome:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn an_escaped_guest_reaches_only_files_of_its_lineage() -> anyhow::Result<()> {
    let node = ProbedNode::start()?;
    node.cluster.import("tiny", "")?;
    for vm in ["victim", "neighbour"] {
        node.fp(&["vm", "create", vm, "--image", "tiny", "--wait"])?;
        // Write to the disk, so that it has data besides the image's.
        node.fp(&["exec", vm, "--", "sh", "-c", "echo word > /word; sync"])?;
        node.fp(&["snapshot", "create", vm, &format!("of-{vm}")])?;
    }
    node.fp(&["fork", "victim", "--name", "child"])?;
    let vms = ["victim", "child", "neighbour"];
    let all = all_attempts(&node, &vms)?;
    let root = node.attempts_by_root(&all)?;
    // Root's attempts must succeed. Only attempts on objects that disappeared in between may fail.
    let failed: Vec<_> = root
        .attempts
        .iter()
        .filter(|(_, outcome)| outcome.is_err())
        .collect();
    ensure!(
        failed.len() < all.len() / 20,
        "root could not reach {failed:#?}"
    );
    for kind in [
        Attempt::Read("certs/ca.key.pem".into()),
        Attempt::Write("audit.log".into()),
        Attempt::Read("identity.json".into()),
        Attempt::Connect(format!("vms/{}/qmp.sock", node.id("victim")?).into()),
        Attempt::Signal(node.pid("victim")?),
        Attempt::Trace(node.pid("victim")?),
        Attempt::TakeDescriptor(node.pid("victim")?),
        Attempt::Execute(node.programs.path().join("id")),
        Attempt::DropGroups,
    ] {
        let outcome = root.attempts.iter().find(|(attempt, _)| *attempt == kind);
        ensure!(
            matches!(outcome, Some((_, Ok(())))),
            "root: {kind:?}: {outcome:?}"
        );
    }

    let is_raft_log =
        |attempt: &&Attempt| matches!(attempt, Attempt::Read(path) if path.starts_with("raft"));
    ensure!(
        succeeded(&root.attempts)
            .iter()
            .any(|attempt| is_raft_log(&attempt))
    );

    // A VM of another lineage may read only what is open to all VMs.
    let report = node.attempts_by_vm(&all, &["vm", "create", "stranger", "--image", "tiny"])?;
    check_start(&node, &report)?;
    check_report(&report, &allowed_to_all(&all), &root)?;
    // A fork may also read the memory and disk files of its own lineage.
    let (victim, child) = (node.record("victim")?, node.record("child")?);
    let neighbour = node.record("neighbour")?;
    ensure!(victim.lineage() == child.lineage() && victim.lineage() != neighbour.lineage());
    let stranger_groups = status_field(&report.status, "Gid");
    for lineage in [victim.lineage(), neighbour.lineage()] {
        ensure!(lineage.context("no lineage")?.to_string() != stranger_groups[0]);
    }
    node.fp(&["vm", "rm", "--force", "stranger"])?;
    let users = [&victim, &child, &neighbour].map(|record| record.user.map(|(uid, _)| uid));
    ensure!(
        BTreeSet::from(users).len() == users.len(),
        "two VMs have the same user"
    );
    // Until then, a base is a link to memory that only the agent can open.
    wait_for("all snapshots to be on disk", TIMEOUT, || {
        let listed = node.cluster.node(1).json(&["snapshot", "ls"])?;
        let items = listed["items"].as_array().context("no items")?;
        Ok(items
            .iter()
            .all(|snapshot| snapshot["safety"] == "disk")
            .then_some(()))
    })?;
    let all = all_attempts(&node, &vms)?;
    let root = node.attempts_by_root(&all)?;
    // Layers that are written now or next are not shared: only the VM's own process has them open.
    let written = [&victim, &child, &neighbour]
        .map(|record| [record.layers.first(), record.next_layer.as_ref()]);
    let is_written = |path: &Path| {
        let name = path.file_stem().and_then(|name| name.to_str());
        written
            .iter()
            .flatten()
            .flatten()
            .any(|top| Some(top.0.as_str()) == name)
    };
    let mut shared = allowed_to_all(&all);
    for attempt in &all {
        let Attempt::Read(path) = attempt else {
            continue;
        };
        let is_shared = ["bases", "streams", "layers"]
            .iter()
            .any(|folder| path.starts_with(folder));
        if is_shared && !is_written(path) {
            let owner = fs::metadata(node.data().join(path))?.gid();
            if Some(owner) == victim.lineage() {
                shared.insert(attempt.clone());
            }
        }
    }
    let kinds = ["bases", "streams", "layers"].map(|folder| {
        let of =
            |attempt: &&Attempt| matches!(attempt, Attempt::Read(path) if path.starts_with(folder));
        shared.iter().filter(of).count()
    });
    ensure!(
        kinds.iter().all(|count| *count > 0),
        "number of shared bases, streams and layers: {kinds:?}"
    );
    let report = node.attempts_by_vm(&all, &["fork", "victim@of-victim", "--name", "sibling"])?;
    check_report(&report, &shared, &root)?;

    for vm in vms {
        check_confined(&node, vm)?;
    }
    for pid in vms.map(|vm| node.pid(vm)) {
        ensure!(is_alive(pid?));
    }
    Ok(())
}

//! Kills the agent at every failpoint and restarts it. Everything listed must be usable, nothing usable may be lost,
//! nothing may be left over, and the parent must run on.
//!
//! The failpoints are read from the sources. The tests fail if no request is known for a failpoint, or if the request
//! does not reach it.
//!
//! `FP_FAILPOINTS` selects a part of the failpoints, such as 2/3 for the second third, or 1/1 for all. Without it,
//! the agent is killed at those in [`FIXED`].

mod authority;
mod captures;
mod devices;
mod evictions;
mod forks;
mod images;
mod imports;
mod node;
mod starters;
mod transfers;

use std::env;

use anyhow::Context as _;
use harness::failpoints;

/// The failpoints that are tested without `FP_FAILPOINTS`: for each [`Trigger`], a step at which much is half done.
const FIXED: [&str; 33] = [
    "authority.asked",
    "authority.in-place",
    "capture.base-copied",
    "capture.disk-moved",
    "capture.layer-written",
    "capture.sealed",
    "capture.stopped",
    "copy.thawed",
    "early.named",
    "group.captured",
    "merge.job-finalized",
    "move.disk-frozen",
    "move.handed",
    "move.snapshot-held",
    "move.ready",
    "operation.captured",
    "paging.mapped",
    "paging.saved",
    "pool.given-up",
    "pool.made",
    "pool.taken",
    "remove.process-ended",
    "reset.old-killed",
    "restore.claimed",
    "secure.base-copied",
    "secure.stream-kept",
    "sharing.mapped",
    "suspend.killed",
    "transfer.file-whole",
    "transfer.part-read",
    "transfer.part-written",
    "trim.punched",
    "verify.summed",
];

/// The starts of the names of the failpoints at which other tests kill the agent.
const TESTED_ELSEWHERE: [&str; 5] = ["fork.", "resume.", "upkeep.", "upload.", "volume."];

/// The request that brings an agent to a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// The first capture of a VM on shared memory.
    FirstCapture,
    /// The first capture of a VM on anonymous memory.
    FirstCopy,
    /// The capture of a guest that has written much.
    Layer,
    /// `snapshot rm` of a snapshot whose files others use in part.
    Trim,
    /// The copy of a quiet VM's memory.
    CopyEarly,
    /// The fork of a guest that has written much.
    ShareLayer,
    /// A shortage of memory.
    PageOut,
    /// `snapshot create`.
    Capture,
    ForkVm,
    /// The fork of a VM on a node with fork servers.
    CopyVm,
    ForkGroup,
    ForkSnapshot,
    /// `fork @SNAPSHOT` with ready forks.
    ForkReady,
    /// `snapshot ready -n 1`.
    Warm,
    /// `snapshot ready -n 0` when one fork is ready.
    Cool,
    /// Captures until the disk's chain is too long and layers are merged.
    Merge,
    /// `vm rm`.
    Remove,
    /// Verification of snapshots after a restart of the host.
    Verify,
    /// `vm reset`.
    Reset,
    /// `vm suspend`.
    Suspend,
    /// `authority replace`.
    Authority,
    /// `authority replace` in a cluster with other nodes.
    AuthorityOfOthers,
    /// `fork --node`, on the node that fetches the data.
    Fetch,
    /// `fork --node`, on the node that sends the data.
    Give,
    /// `vm move`, on the node that the VM leaves.
    MoveFrom,
    /// `vm move`, on the target node.
    MoveTo,
    /// `vm move` of a stopped VM, on the node that the VM leaves.
    MoveDisk,
    /// `vm move` of a suspended VM, on the target node.
    MoveSuspended,
}

/// Returns the request that reaches a failpoint; `None` if there is no test for it.
fn trigger(failpoint: &str) -> Option<Trigger> {
    Some(match failpoint {
        "capture.base-kept" | "capture.sealed" | "secure.base-copied" | "secure.base-named" => {
            Trigger::FirstCapture
        }
        "capture.base-copied" => Trigger::FirstCopy,
        "capture.base-made" | "capture.layer-written" => Trigger::Layer,
        "operation.snapshot-reported" => Trigger::Capture,
        "restore.folder-renamed" | "pool.taken" => Trigger::ForkReady,
        // Tested with a ready fork: it is not a VM yet, so only the agent's cleanup deletes its folder.
        "pool.made" | "restore.folder-made" => Trigger::Warm,
        "pool.given-up" => Trigger::Cool,
        "authority.asked" => Trigger::AuthorityOfOthers,
        "transfer.part-read" => Trigger::Give,
        "move.disk-frozen" => Trigger::MoveDisk,
        "move.snapshot-held" => Trigger::MoveSuspended,
        "move.captured-ahead" | "move.sent-ahead" | "move.stopped" | "move.handed" => {
            Trigger::MoveFrom
        }
        _ => match failpoint.split_once('.')?.0 {
            "capture" | "secure" => Trigger::Capture,
            "operation" => Trigger::ForkVm,
            "copy" => Trigger::CopyVm,
            "group" => Trigger::ForkGroup,
            "restore" => Trigger::ForkSnapshot,
            "early" => Trigger::CopyEarly,
            "sharing" => Trigger::ShareLayer,
            "paging" => Trigger::PageOut,
            "trim" => Trigger::Trim,
            "merge" => Trigger::Merge,
            "remove" => Trigger::Remove,
            "verify" => Trigger::Verify,
            "reset" => Trigger::Reset,
            "suspend" => Trigger::Suspend,
            "authority" => Trigger::Authority,
            "transfer" => Trigger::Fetch,
            "move" => Trigger::MoveTo,
            _ => return None,
        },
    })
}

/// Returns the failpoints that one of `triggers` reaches, limited to the part that `FP_FAILPOINTS` selects.
fn failpoints_of(triggers: &[Trigger]) -> anyhow::Result<Vec<String>> {
    let all = failpoints::all()?.into_iter();
    selected(
        all.filter(|name| trigger(name).is_some_and(|one| triggers.contains(&one)))
            .collect(),
    )
}

/// Returns the part of `names` that `FP_FAILPOINTS` selects, or else those in [`FIXED`].
fn selected(mut names: Vec<String>) -> anyhow::Result<Vec<String>> {
    let Ok(part) = env::var("FP_FAILPOINTS") else {
        names.retain(|name| FIXED.contains(&name.as_str()));
        return Ok(names);
    };
    let (part, parts) = part
        .split_once('/')
        .and_then(|(part, parts)| Some((part.parse::<usize>().ok()?, parts.parse::<usize>().ok()?)))
        .filter(|(part, parts)| (1..=*parts).contains(part))
        .with_context(|| format!("FP_FAILPOINTS is {part:?}, not a part such as 2/3"))?;
    let first = (part - 1) % names.len().max(1);
    Ok(names.into_iter().skip(first).step_by(parts).collect())
}

#[test]
fn every_failpoint_is_tested() -> anyhow::Result<()> {
    let all = failpoints::all()?;
    assert!(all.len() > 50, "only {} failpoints were found", all.len());
    for name in FIXED {
        assert!(all.contains(name), "{name} is not a failpoint");
    }
    for name in all {
        let has_fixed = |one| FIXED.iter().any(|fixed| trigger(fixed) == Some(one));
        assert!(
            trigger(&name).is_none_or(has_fixed),
            "FIXED has no failpoint with the trigger of {name}"
        );
        let is_tested = trigger(&name).is_some()
            || devices::STEPS.contains(&name.as_str())
            || TESTED_ELSEWHERE
                .iter()
                .any(|prefix| name.starts_with(prefix))
            || name.starts_with(evictions::PREFIX)
            || name.starts_with(images::PREFIX)
            || name.starts_with(imports::PREFIX)
            || name.starts_with(starters::PREFIX);
        assert!(is_tested, "no test reaches {name}");
    }
    Ok(())
}

//! Rules for names, and lookup of objects by name or id.
//!
//! Used by `apply`, and by the agent for lookups that change nothing. A lookup tries the exact name, then the full id,
//! then an id prefix that matches only one object. Lookups of owned objects consider only those that the user may see;
//! all others are treated as missing.

mod rules;
mod search;

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use self::search::{LISTED, find_by_id, find_owned, shorten, split_owner};
use crate::{
    features::{CHECKPOINTS, NODE_IDS, RUNNING_STEPS, TEMPLATES},
    history::{Entry, HIDDEN, Line, RUNNING, THINNED, split_steps},
    ids::{
        BuildId, CertificateId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId, TokenId,
        VmId, VolumeId,
    },
    kind::ObjectKind,
    model::{
        Build, Certificate, Image, Lease, Map, Node, Operation, Snapshot, State, Token, Vm, Volume,
        split_tag,
    },
    owners::Actor,
    problem::Problem,
    response::Rejection,
};

pub use self::rules::{
    MAX_NAME, check_name, check_owner, check_volume_name, is_key, is_valid, shown,
};
pub(super) use self::search::not_found;
pub use super::problem::KEY_RULE;

/// Finds a node by name or number.
pub fn node<'a>(state: &'a State, text: &str) -> Result<&'a Arc<Node>, Rejection> {
    if let Some(node) = state.nodes.values().find(|node| node.name == text) {
        return Ok(node);
    }
    let number: Option<NodeId> = text.parse().ok();
    number
        .and_then(|number| state.nodes.get(&number))
        .ok_or_else(|| not_found(ObjectKind::Node, text))
}

/// Finds the node with this id. Until [`NODE_IDS`] is enabled, a node with this number as its name comes first.
pub fn node_with_id(state: &State, id: NodeId) -> Result<&Arc<Node>, Rejection> {
    let text = id.to_string();
    if !state.has_feature(NODE_IDS) {
        return node(state, &text);
    }
    state
        .nodes
        .get(&id)
        .ok_or_else(|| not_found(ObjectKind::Node, &text))
}

/// Finds an image that `by` may see.
pub fn image<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Image>, Rejection> {
    find_owned(
        by,
        text,
        |name| {
            let name = name.to_owned();
            state.images.values().filter(move |one| one.name == name)
        },
        |range: RangeInclusive<ImageId>| state.images.range(range),
    )
}

/// Finds an application layer that `by` may see.
pub fn layer<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Image>, Rejection> {
    match image(state, by, text) {
        Ok(image) if image.is_layer => Ok(image),
        Ok(_) | Err(Rejection::NotFound { .. }) => Err(not_found(ObjectKind::Layer, text)),
        refused => refused,
    }
}

/// Finds a VM that `by` may see. For a VM that was lost with its node, the refusal says so.
pub fn vm<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Vm>, Rejection> {
    // Fast path: many other owners may have VMs of this name.
    if let Some(own) = state.vms.named(&by.owner, text) {
        return Ok(own);
    }

    let found = find_owned(
        by,
        text,
        |name| state.vms.all_named(name),
        |range: RangeInclusive<VmId>| state.vms.range(range),
    );
    match found {
        Err(Rejection::NotFound { .. }) => {
            sandbox(state, by, text).ok_or_else(|| lost_or_unknown(state, by, text))
        }
        found => found,
    }
}

/// Finds a VM by its id in E2B's API, which has 16 hexadecimal digits after the VM's id.
fn sandbox<'a>(state: &'a State, by: &Actor, text: &str) -> Option<&'a Arc<Vm>> {
    let (id, suffix) = text.split_at_checked(text.len().checked_sub(16)?)?;
    if !state.has_feature(CHECKPOINTS) || !suffix.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }

    let id: VmId = id.parse().ok()?;
    vm(state, by, &id.to_string()).ok()
}

/// Explains why a VM is missing: lost with its node, or unknown.
fn lost_or_unknown(state: &State, by: &Actor, text: &str) -> Rejection {
    let id = text.parse().ok();
    let (owner, name) = split_owner(text);
    let node = state.removed.values().rev().find(|node| {
        node.vms.iter().any(|(vm, lost)| {
            let named = lost.name == name && owner.is_none_or(|owner| lost.owner == owner);
            by.sees(&lost.owner) && (named || Some(*vm) == id)
        })
    });
    match node {
        Some(node) => Rejection::GivenUp {
            kind: ObjectKind::Vm,
            name: text.to_owned(),
            node: node.name.clone(),
        },
        None => not_found(ObjectKind::Vm, text),
    }
}

/// Finds a snapshot that `by` may see. `VM@SNAPSHOT` finds only a snapshot captured from that VM. `@SNAPSHOT` is the
/// same as `SNAPSHOT`. `SOURCE~N` goes back in the history of a VM, or else of a snapshot.
pub fn snapshot<'a>(
    state: &'a State,
    by: &Actor,
    text: &str,
) -> Result<&'a Arc<Snapshot>, Rejection> {
    let (of, name) = split_snapshot(state, text);
    snapshot_of(state, by, name, of)
}

/// Splits `VM@SNAPSHOT`, `@SNAPSHOT` or `SNAPSHOT` for [`snapshot_of`]. `@SNAPSHOT~N` keeps its `@`, because a VM may have
/// the same name.
pub fn split_snapshot<'a>(state: &State, text: &'a str) -> (Option<&'a str>, &'a str) {
    match text.split_once('@') {
        None => (None, text),
        Some(("", name)) if name.contains('~') && state.has_feature(RUNNING_STEPS) => (None, text),
        Some(("", name)) => (None, name),
        Some((vm, name)) => (Some(vm), name),
    }
}

/// Finds a snapshot. With `of`, the snapshot must have been captured from that VM, which may have been deleted. If `of`
/// names an owner and `text` does not, the snapshot is searched among that owner's first.
pub fn snapshot_of<'a>(
    state: &'a State,
    by: &Actor,
    text: &str,
    of: Option<&str>,
) -> Result<&'a Arc<Snapshot>, Rejection> {
    if let Some((source, back)) = split_steps(text)
        && state.has_feature(CHECKPOINTS)
    {
        return steps_before(state, by, source, of, back);
    }

    let owner = of.and_then(|of| split_owner(of).0);
    let owned = match owner {
        Some(owner) if !text.contains('/') => Some(format!("{owner}/{text}")),
        _ => None,
    };
    let found = match owned.map(|owned| find_snapshot(state, by, &owned)) {
        Some(Ok(found)) => found,
        // The snapshot may belong to another owner, or `text` may be an id.
        _ => find_snapshot(state, by, text)?,
    };

    let Some(of) = of else { return Ok(found) };
    let captured = &found.vm;
    let is_of_vm = match vm(state, by, of) {
        Ok(vm) => vm.id == captured.vm,
        Err(Rejection::NotFound { .. } | Rejection::GivenUp { .. }) => {
            let (owner, name) = split_owner(of);
            let named =
                captured.name == name && captured.owner == owner.unwrap_or(by.owner.as_str());
            !state.vms.contains_key(&captured.vm)
                && by.sees(&captured.owner)
                && (named || of.parse() == Ok(captured.vm))
        }
        Err(other) => return Err(other),
    };
    if is_of_vm {
        Ok(found)
    } else {
        Err(not_found(ObjectKind::Snapshot, &format!("{of}@{text}")))
    }
}

/// Finds `SOURCE~N`.
fn steps_before<'a>(
    state: &'a State,
    by: &Actor,
    source: &str,
    of: Option<&str>,
    back: u32,
) -> Result<&'a Arc<Snapshot>, Rejection> {
    let marked = source
        .strip_prefix('@')
        .filter(|_| state.has_feature(RUNNING_STEPS));
    let snapshot = snapshot_of(state, by, marked.unwrap_or(source), of);
    let line = match (vm(state, by, source), snapshot) {
        (_, snapshot) if marked.is_some() => Line::of_snapshot(state, by, snapshot?.id),
        (Ok(vm), _) if of.is_none() => Line::of_vm(state, by, vm),
        (Err(missing), Err(_)) if of.is_none() => return Err(missing),
        (_, snapshot) => Line::of_snapshot(state, by, snapshot?.id),
    };

    let reason = match line.entries.iter().find(|(number, _)| *number == back) {
        Some((_, Entry::Snapshot(found))) => return Ok(&state.snapshots[&found.id]),
        Some((_, Entry::Gap(gap))) => &gap.reason,
        Some((_, Entry::Running(_))) => RUNNING,
        Some((_, Entry::Hidden)) => HIDDEN,
        Some((_, Entry::Unlisted(_))) | None => THINNED,
    };

    let name = |back: u32| format!("{source}~{back}");
    let earlier = line.snapshots().find(|(number, _)| *number > back);
    let problem = match (earlier, line.snapshots().last()) {
        (Some((earlier, _)), _) => Problem::StepWithoutCheckpoint {
            reason: reason.to_owned(),
            earlier: name(earlier),
        },
        (None, Some((oldest, _))) => Problem::BeforeHistory {
            oldest: name(oldest),
        },
        (None, None) => Problem::NoHistory,
    };
    Err(Rejection::WrongState {
        kind: ObjectKind::Snapshot,
        name: name(back),
        problem,
    })
}

/// Finds a snapshot by its name, a tag or its id.
fn find_snapshot<'a>(
    state: &'a State,
    by: &Actor,
    text: &str,
) -> Result<&'a Arc<Snapshot>, Rejection> {
    let has_tags = state.has_feature(TEMPLATES);
    find_owned(
        by,
        text,
        |name| {
            let name = name.to_owned();
            let all = state.snapshots.managed();
            all.filter(move |snapshot| {
                if has_tags {
                    snapshot
                        .references()
                        .any(|reference| reference == split_tag(&name))
                } else {
                    snapshot.name.as_ref() == Some(&name)
                }
            })
        },
        |range: RangeInclusive<SnapshotId>| state.snapshots.range(range),
    )
}

/// Finds the members of a group, ordered by their numbers. Users find their own groups; administrators find those of
/// all owners. Sharing a member does not share its group, because an action on a group affects all members.
pub fn group<'a>(state: &'a State, by: &Actor, text: &str) -> Result<Vec<&'a Arc<Vm>>, Rejection> {
    let (owner, name) = split_owner(text);
    let id = text.parse::<VmId>().ok();
    let found = state
        .vms
        .values()
        .filter(|vm| by.sees(&vm.ownership.owner))
        .filter(|vm| {
            let vm_owner = vm.ownership.owner.as_str();
            (vm.group.as_ref()).is_some_and(|group| match owner {
                Some(owner) => group.name == name && vm_owner == owner,
                None => group.name == name || Some(group.id) == id,
            })
        });
    let mut found: Vec<&Arc<Vm>> = found.collect();

    let owners: BTreeSet<&str> = (found.iter())
        .map(|vm| vm.ownership.owner.as_str())
        .collect();
    let group_owner = match owners.get(by.owner.as_str()) {
        Some(own) => *own,
        None if owners.len() > 1 => {
            let named = owners.into_iter().take(LISTED);
            return Err(Rejection::Ambiguous {
                kind: ObjectKind::Group,
                name: shorten(text),
                matches: named.map(|owner| format!("{owner}/{name}")).collect(),
            });
        }
        None => owners
            .first()
            .ok_or_else(|| not_found(ObjectKind::Group, text))?,
    };

    found.retain(|vm| vm.ownership.owner == group_owner);
    found.sort_by_key(|vm| vm.group.as_ref().map(|group| group.number));
    Ok(found)
}

/// Finds an operation that `by` may see, by its id or an id prefix.
pub fn operation<'a>(
    state: &'a State,
    by: &Actor,
    text: &str,
) -> Result<&'a Arc<Operation>, Rejection> {
    find_by_id(
        ObjectKind::Operation,
        text,
        |range: RangeInclusive<OperationId>| {
            let within = state.operations.range(range);
            within.filter(|(_, operation)| operation.is_seen_by(by))
        },
    )
}

/// Finds a lease that `by` may see, by its id or an id prefix.
pub fn lease<'a>(
    state: &'a State,
    by: &Actor,
    text: &str,
) -> Result<(LeaseId, &'a Lease), Rejection> {
    find_by_id(ObjectKind::Lease, text, |range: RangeInclusive<LeaseId>| {
        let within = state.leases.range(range);
        within
            .filter(|(_, lease)| by.sees(&lease.owner))
            .map(|(id, lease)| (id, (*id, lease)))
    })
}

/// Finds a build that `by` may see, by its id or an id prefix.
pub fn build<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Build>, Rejection> {
    find_by_id(ObjectKind::Build, text, |range: RangeInclusive<BuildId>| {
        state
            .builds
            .range(range)
            .filter(|(_, build)| by.sees(&build.owner))
    })
}

/// Finds a map that `by` may see.
pub fn map<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Map>, Rejection> {
    find_owned(
        by,
        text,
        |name| {
            let name = name.to_owned();
            let all = state.maps.values();
            all.filter(move |one| one.name.as_ref() == Some(&name))
        },
        |range: RangeInclusive<MapId>| state.maps.range(range),
    )
}

/// Finds a volume that `by` may see. That of another owner needs `OWNER/NAME` or its id, also for an administrator.
/// Otherwise anybody could collect the files of other users, with a volume under a name that they are likely to use.
pub fn volume<'a>(state: &'a State, by: &Actor, text: &str) -> Result<&'a Arc<Volume>, Rejection> {
    let names_owner = split_owner(text).0.is_some();
    find_owned(
        by,
        text,
        |name| {
            let name = name.to_owned();
            state.volumes.values().filter(move |one| {
                one.name == name && (names_owner || one.ownership.owner == by.owner)
            })
        },
        |range: RangeInclusive<VolumeId>| state.volumes.range(range),
    )
}

/// Finds a join token by its id or an id prefix.
pub fn token<'a>(state: &'a State, text: &str) -> Result<(TokenId, &'a Token), Rejection> {
    find_by_id(ObjectKind::Token, text, |range: RangeInclusive<TokenId>| {
        let within = state.tokens.range(range);
        within.map(|(id, token)| (id, (*id, token)))
    })
}

/// Finds a certificate by its name, if not revoked, or by its id or an id prefix.
pub fn certificate<'a>(
    state: &'a State,
    text: &str,
) -> Result<(CertificateId, &'a Certificate), Rejection> {
    let mut all = state.certificates.iter();
    if let Some((id, named)) = all.find(|(_, one)| one.revoked_at.is_none() && one.name == text) {
        return Ok((*id, named));
    }
    find_by_id(
        ObjectKind::Certificate,
        text,
        |range: RangeInclusive<CertificateId>| {
            let within = state.certificates.range(range);
            within.map(|(id, one)| (id, (*id, one)))
        },
    )
}

//! Invariants of nodes, join tokens and the replacement of the certificate authority.

use super::rule::{Violation, check_names, require};
use crate::{KEPT_REMOVED, model::State};

pub(super) fn nodes(state: &State) -> Result<(), Violation> {
    check_names(state.nodes.values().map(|node| ("", &node.name)))?;
    require(
        state.cluster.is_some() || state.nodes.is_empty(),
        "cluster",
        "nodes exist only in a founded cluster",
    )?;

    for (id, node) in &state.nodes {
        require(*id == node.id, id, "a node's key is its number")?;
        require(
            *id < state.next_node,
            id,
            "a node's number is below next_node",
        )?;
        require(
            node.drain.is_none() || !node.schedulable,
            id,
            "drained nodes accept no new VMs",
        )?;
        let mut staying = node.drain.iter().flat_map(|drain| drain.stays.keys());
        require(
            staying.all(|vm| state.vms.get(vm).is_some_and(|vm| vm.node == *id)),
            id,
            "VMs that could not be moved from a node live there",
        )?;
    }

    for id in state.removed.keys() {
        require(
            !state.nodes.contains_key(id) && *id < state.next_node,
            id,
            "removed nodes do not come back",
        )?;
    }
    let removed = state.removed.len();
    require(
        removed <= KEPT_REMOVED,
        removed,
        "number of removed nodes is bounded",
    )
}

pub(super) fn tokens(state: &State) -> Result<(), Violation> {
    for (id, token) in &state.tokens {
        require(
            token.node.is_none_or(|node| {
                let found = state.nodes.get(&node);
                found.is_some_and(|node| !node.has_started())
            }),
            id,
            "a token's node exists and has not started",
        )?;
    }
    Ok(())
}

pub(super) fn replacement(state: &State) -> Result<(), Violation> {
    let Some(replacement) = &state.replacement else {
        return Ok(());
    };
    let number = replacement.number;
    require(
        replacement.old.fingerprint != replacement.new.fingerprint,
        number,
        "the old and the new authority differ",
    )?;
    require(
        replacement.is_open() == replacement.finished_at.is_none(),
        number,
        "a replacement has an end time exactly when it is finished",
    )?;
    let is_trusted = replacement.is_open() && !replacement.is_compromised;
    let old = replacement.old.fingerprint;
    let mut certificates = state.certificates.values();
    require(
        is_trusted || certificates.all(|one| one.authority != old || one.revoked_at.is_some()),
        number,
        "all certificates of an untrusted authority are revoked",
    )?;
    let mut tokens = state.tokens.values();
    require(
        is_trusted || tokens.all(|token| token.authority != old),
        number,
        "no token pins an untrusted authority",
    )
}

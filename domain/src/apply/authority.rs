//! The steps that replace the certificate authority.

use std::sync::Arc;

use super::{fields::invalid, leaving, secrets};
use crate::{
    authority::{Fingerprint, NodeTrust, Replacement, ReplacementPhase},
    command::ReplaceAuthority,
    ids::NodeId,
    kind::ObjectKind,
    model::{Millis, Node, State},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum length of a certificate in bytes. Forky Pig's own are shorter than 1,000.
const MAX_CERTIFICATE: usize = 8 << 10;

/// Shortens a fingerprint for messages.
fn named(fingerprint: &Fingerprint) -> String {
    let start = fingerprint.iter().take(8);
    start.map(|byte| format!("{byte:02x}")).collect()
}

fn wrong_state(authority: &Fingerprint, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Authority,
        name: named(authority),
        problem,
    }
}

/// Starts a replacement, or starts over if the new authority has not signed anything yet. Once it signs, the command
/// can only record that the old key was stolen.
pub(super) fn replace(state: &mut State, now: Millis, command: &ReplaceAuthority) -> Outcome {
    let &ReplaceAuthority {
        ref old,
        ref new,
        ref cross,
        is_compromised,
        ..
    } = command;

    if state.cluster.is_none() {
        return Err(wrong_state(
            &old.fingerprint,
            Problem::ReplacementBeforeFounding,
        ));
    }
    if [&old.der, &new.der, cross]
        .iter()
        .any(|der| der.len() > MAX_CERTIFICATE)
    {
        return Err(invalid("authority", Problem::CertificateTooLong));
    }

    let before = state.replacement.clone();
    if let Some(before) = &before
        && before.phase == ReplacementPhase::Renewing
    {
        if !is_compromised || before.is_compromised {
            return Err(wrong_state(
                &before.old.fingerprint,
                Problem::ReplacementUnfinished,
            ));
        }
        refuse_unknown_keys(state)?;
        let mut known = Replacement::clone(before);
        known.is_compromised = true;
        distrust(state, now, &known);
        state.replacement = Some(Arc::new(known));
        return Ok(Response::Done);
    }

    if before.is_some_and(|before| before.signing().fingerprint != old.fingerprint) {
        return Err(wrong_state(&old.fingerprint, Problem::AuthorityOutdated));
    }
    if new.fingerprint == old.fingerprint {
        return Err(invalid("authority", Problem::ReplacesItself));
    }
    if is_compromised {
        refuse_unknown_keys(state)?;
    }

    state.vault = secrets::vault_for(state, command)?;
    let before = state.replacement.as_ref();
    let was_compromised = before.is_some_and(|before| before.is_open() && before.is_compromised);
    let replacement = Replacement {
        number: before.map_or(1, |before| before.number + 1),
        phase: ReplacementPhase::Spreading,
        old: old.clone(),
        new: new.clone(),
        cross: cross.clone(),
        is_compromised: is_compromised || was_compromised,
        began_at: now,
        finished_at: None,
    };
    if replacement.is_compromised {
        distrust(state, now, &replacement);
    }
    state.replacement = Some(Arc::new(replacement));
    Ok(Response::Done)
}

/// Refuses while the key of a started node is unknown. Once the old authority's key is stolen, nodes are recognized
/// only by their own keys.
fn refuse_unknown_keys(state: &State) -> Result<(), Rejection> {
    let without_key = state
        .nodes
        .values()
        .find(|node| node.has_started() && node.trust.is_none());
    match without_key {
        Some(node) => Err(Rejection::WrongState {
            kind: ObjectKind::Node,
            name: node.name.clone(),
            problem: Problem::KeyUnknown,
        }),
        None => Ok(()),
    }
}

/// Ends the trust in everything that the old authority signed, except certificates of known nodes.
fn distrust(state: &mut State, now: Millis, replacement: &Replacement) {
    // Tokens that pin the new authority are deleted too: there are few, and an intruder may have created them.
    state.tokens.clear();
    forget_newcomers(state);
    revoke(state, now, &replacement.old.fingerprint);
}

fn forget_newcomers(state: &mut State) {
    let newcomers = state.nodes.values().filter(|node| !node.has_started());
    let newcomers: Vec<NodeId> = newcomers.map(|node| node.id).collect();
    for node in newcomers {
        leaving::forget_newcomer(state, node);
    }
}

/// Revokes all users' certificates signed by `authority`.
pub(crate) fn revoke(state: &mut State, now: Millis, authority: &Fingerprint) {
    for certificate in state.certificates.values_mut() {
        if certificate.authority == *authority {
            certificate.revoked_at.get_or_insert(now);
        }
    }
}

/// Nodes whose report does not satisfy `has`, including nodes that never reported.
fn without<'a>(
    state: &'a State,
    has: impl Fn(&NodeTrust) -> bool + 'a,
) -> impl Iterator<Item = &'a Arc<Node>> {
    let nodes = state.nodes.values();
    nodes.filter(move |node| !node.trust.as_ref().is_some_and(&has))
}

/// Never refused: the step may have been done already, and a node may turn out not to be ready.
pub(super) fn sign_with_new(state: &mut State, number: u64, absent: &[NodeId]) -> Outcome {
    let Some(replacement) = state.replacement.clone() else {
        return Ok(Response::Done);
    };
    let new = replacement.new.fingerprint;
    // An absent node accepts the others later through the cross-signed certificate.
    let is_ready = without(state, |trust| trust.holds == new)
        .filter(|node| node.has_started())
        .all(|node| absent.contains(&node.id));
    if replacement.number == number && replacement.phase == ReplacementPhase::Spreading && is_ready
    {
        let mut next = Replacement::clone(&replacement);
        next.phase = ReplacementPhase::Renewing;
        state.replacement = Some(Arc::new(next));
    }
    Ok(Response::Done)
}

pub(super) fn finish(state: &mut State, now: Millis, force: bool) -> Outcome {
    let Some(replacement) = state.replacement.clone().filter(|one| one.is_open()) else {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Authority,
            name: "of the cluster".to_owned(),
            problem: Problem::NoReplacement,
        });
    };
    let old = replacement.old.fingerprint;
    let new = replacement.new.fingerprint;
    if replacement.phase == ReplacementPhase::Spreading {
        return Err(wrong_state(&new, Problem::DoesNotSignYet));
    }

    let started = state.nodes.values().filter(|node| node.has_started());
    let started = started.count();
    let behind: Vec<&Arc<Node>> = without(state, |trust| trust.authority == new).collect();
    let started_behind = behind.iter().filter(|node| node.has_started()).count();

    if !force && !behind.is_empty() {
        let dependents = behind.iter().map(|node| Problem::Dependent {
            kind: ObjectKind::Node,
            name: node.name.clone(),
        });
        return Err(Rejection::InUse {
            kind: ObjectKind::Authority,
            name: named(&old),
            dependents: dependents.collect(),
        });
    }
    if (started - started_behind) * 2 <= started {
        return Err(wrong_state(&old, Problem::FinishLosesQuorum));
    }

    forget_behind(state, new);
    revoke(state, now, &old);
    state.tokens.retain(|_, token| token.authority != old);

    let mut next = Replacement::clone(&replacement);
    next.phase = ReplacementPhase::Finished;
    next.finished_at = Some(now);
    state.replacement = Some(Arc::new(next));
    Ok(Response::Done)
}

/// Forgets nodes that have not started and may still hold certificates of the old authority.
fn forget_behind(state: &mut State, new: Fingerprint) {
    let behind: Vec<NodeId> = without(state, |trust| trust.authority == new)
        .map(|node| node.id)
        .collect();
    for node in behind {
        leaving::forget_newcomer(state, node);
    }
}

/// Never refused: a removed node may still report.
pub(super) fn report_trust(state: &mut State, node: NodeId, trust: &NodeTrust) -> Outcome {
    // A node's key never changes. Once it is known, reports with another key are ignored.
    if let Some(node) = state.nodes.get_mut(&node)
        && node.trust.as_ref() != Some(trust)
        && node
            .trust
            .as_ref()
            .is_none_or(|known| known.key == trust.key)
    {
        Arc::make_mut(node).trust = Some(trust.clone());
    }
    Ok(Response::Done)
}

/// Refuses a certificate or token of an authority that lost its trust while the request was under way.
pub(super) fn check(state: &State, authority: &Fingerprint) -> Result<(), Rejection> {
    let Some(replacement) = &state.replacement else {
        return Ok(());
    };
    let is_old = *authority == replacement.old.fingerprint;
    if is_old && (replacement.is_compromised || !replacement.is_open()) {
        return Err(wrong_state(authority, Problem::AuthorityDistrusted));
    }
    Ok(())
}

//! Founding of the cluster, join tokens, certificates, nodes and upgrades.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    authority,
    fields::{check_address, check_labels, invalid},
    leaving, replicas, schedule,
};
use crate::{
    command::{CreateToken, Found, IssueCertificate, Join},
    features::{RELEASE_0_8, SEALED_TOKENS},
    ids::{CertificateId, NodeId, TokenId},
    kind::ObjectKind,
    model::{Capacity, Certificate, Labels, Millis, Node, State, Token},
    names,
    problem::Problem,
    response::{Outcome, Rejection, Response},
    version::THIRD,
};

pub(super) fn found(state: &mut State, now: Millis, command: &Found) -> Outcome {
    let &Found {
        cluster,
        ref name,
        ref address,
        ref features,
    } = command;

    match state.cluster {
        Some(existing) if existing == cluster => return Ok(Response::Done),
        Some(existing) => {
            let problem = Problem::AlreadyFounded { cluster: existing };
            return Err(wrong_state(name, problem));
        }
        None => {}
    }
    names::check_name("name", name)?;
    check_address(address)?;

    state.cluster = Some(cluster);
    if !features.is_empty() {
        state.migrate_to_0_7();
        add_features(state, now, features);
    }
    Ok(Response::Node(add_node(state, now, name, address, None)))
}

pub(super) fn migrate(state: &mut State, now: Millis, reaches_0_8: bool) -> Outcome {
    if state.needs_migration() {
        if reaches_0_8 {
            state.migrate(now);
        } else {
            state.migrate_to_0_7();
        }
    }
    Ok(Response::Done)
}

pub(super) fn create_token(state: &mut State, now: Millis, command: &CreateToken) -> Outcome {
    let &CreateToken {
        id,
        ref key_hash,
        expires_at,
        authority: issuer,
        is_ephemeral,
    } = command;
    if expires_at <= now {
        return Err(invalid("ttlSeconds", Problem::EndsInThePast));
    }
    if state.cluster.is_none() {
        return refuse_token(id, Problem::TokenBeforeFounding);
    }
    if state.tokens.contains_key(&id)
        || state
            .tokens
            .values()
            .any(|token| token.key_hash == *key_hash)
    {
        return refuse_token(id, Problem::Exists);
    }
    authority::check(state, &issuer)?;

    // Expired tokens are useless. Delete them here, so that they do not accumulate.
    state.tokens.retain(|_, token| token.expires_at > now);
    state.tokens.insert(
        id,
        Token {
            key_hash: *key_hash,
            created_at: now,
            expires_at,
            node: None,
            authority: issuer,
            is_ephemeral,
        },
    );
    Ok(Response::Done)
}

fn refuse_token(id: TokenId, problem: Problem) -> Outcome {
    Err(Rejection::WrongState {
        kind: ObjectKind::Token,
        name: id.to_string(),
        problem,
    })
}

pub(super) fn revoke_token(state: &mut State, id: &str) -> Outcome {
    let (id, _) = names::token(state, id)?;
    state.tokens.remove(&id);
    Ok(Response::Done)
}

pub(super) fn issue_certificate(
    state: &mut State,
    now: Millis,
    command: &IssueCertificate,
) -> Outcome {
    let IssueCertificate {
        id,
        name,
        owner,
        role,
        expires_at,
        authority: issuer,
        replace,
    } = command;
    let id = *id;
    let expires_at = *expires_at;

    names::check_name("name", name)?;
    names::check_owner("owner", owner)?;
    if expires_at <= now {
        return Err(invalid("ttlSeconds", Problem::EndsInThePast));
    }
    if state.certificates.contains_key(&id) {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Certificate,
            name: id.to_string(),
            problem: Problem::Exists,
        });
    }

    let is_taken = state
        .certificates
        .values()
        .any(|other| occupies_name(other, name, now));
    if !replace && is_taken {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Certificate,
            name: name.to_owned(),
        });
    }
    authority::check(state, issuer)?;

    while let Some((&before, _)) = state
        .certificates
        .iter()
        .find(|(_, other)| occupies_name(other, name, now))
    {
        revoke(state, now, before);
    }
    // Expired certificates are rejected everywhere. Delete them here, so that they do not accumulate.
    state.certificates.retain(|_, other| other.expires_at > now);

    state.certificates.insert(
        id,
        Certificate {
            name: name.clone(),
            owner: owner.clone(),
            role: *role,
            created_at: now,
            expires_at,
            revoked_at: None,
            authority: *issuer,
            key_hash: None,
            last_unsealed_id: 0,
            session: None,
        },
    );
    Ok(Response::Certificate(id))
}

/// True if a certificate has this name and is still valid.
fn occupies_name(certificate: &Certificate, name: &str, now: Millis) -> bool {
    certificate.name == name && certificate.revoked_at.is_none() && certificate.expires_at > now
}

pub(super) fn revoke_certificate(state: &mut State, now: Millis, certificate: &str) -> Outcome {
    let (id, _) = names::certificate(state, certificate)?;
    revoke(state, now, id);
    Ok(Response::Certificate(id))
}

/// Revokes a certificate or key with its sessions. A repeated revocation keeps the first time.
fn revoke(state: &mut State, now: Millis, revoked: CertificateId) {
    for (id, one) in &mut state.certificates {
        if *id == revoked || one.parent() == Some(revoked) {
            one.revoked_at.get_or_insert(now);
        }
    }
}

pub(super) fn join(state: &mut State, now: Millis, command: &Join) -> Outcome {
    let &Join {
        ref key_hash,
        ref name,
        ref address,
        start_by,
        ..
    } = command;

    // Check the token first: a caller without a valid token must not learn anything from other errors.
    let (id, token) = state
        .tokens
        .iter()
        .find(|(_, token)| token.key_hash == *key_hash && now < token.expires_at)
        .map(|(id, token)| (*id, token.clone()))
        .ok_or(Rejection::BadToken)?;
    let earlier_attempt = earlier_attempt(state, &token, command);
    if earlier_attempt.is_some_and(|node| node.name != *name) {
        return Err(Rejection::BadToken);
    }
    let earlier_attempt = earlier_attempt.map(|node| node.id);

    names::check_name("name", name)?;
    check_address(address)?;
    let is_taken = state
        .nodes
        .values()
        .any(|node| node.name == *name && Some(node.id) != earlier_attempt);
    if is_taken {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Node,
            name: name.to_owned(),
        });
    }
    check_compatible(state, command)?;

    if let Some(earlier_attempt) = earlier_attempt {
        // The answer to the first attempt may have been lost. If it was not, two nodes must not share a number: the new
        // attempt gets a new one.
        leaving::forget_newcomer(state, earlier_attempt);
    }
    if token.is_ephemeral {
        let node = add_node(state, now, name, address, Some(start_by));
        if let Some(added) = state.nodes.get_mut(&node) {
            Arc::make_mut(added).is_ephemeral = true;
        }
        return Ok(Response::Node(node));
    }

    let start_by = Some(start_by.max(token.expires_at));
    let node = add_node(state, now, name, address, start_by);
    let token = Token {
        node: Some(node),
        ..token
    };
    state.tokens.insert(id, token);
    Ok(Response::Node(node))
}

/// The node that an earlier join of the same host has added, unless its agent has started.
fn earlier_attempt<'a>(state: &'a State, token: &Token, command: &Join) -> Option<&'a Arc<Node>> {
    if !token.is_ephemeral {
        return state.nodes.get(&token.node?);
    }
    state.nodes.values().find(|node| {
        node.is_ephemeral
            && !node.has_started()
            && node.name == command.name
            && node.address == command.address
    })
}

/// Refuses a node that could not read the cluster's log.
fn check_compatible(state: &State, command: &Join) -> Result<(), Rejection> {
    let &Join {
        ref name,
        newest_version,
        ref features,
        ..
    } = command;

    if newest_version < state.version {
        let problem = Problem::JoinsWithOldVersion {
            used: state.version,
            newest: newest_version,
        };
        return Err(wrong_state(name, problem));
    }
    if !features.is_superset(&state.features) {
        let features = state.features.difference(features).cloned().collect();
        return Err(wrong_state(
            name,
            Problem::JoinsWithoutFeatures { features },
        ));
    }
    Ok(())
}

/// Never refused: the token or the node may be gone.
pub(super) fn withdraw_join(state: &mut State, key_hash: &[u8; 32]) -> Outcome {
    let found = state
        .tokens
        .iter()
        .find(|(_, token)| token.key_hash == *key_hash)
        .map(|(id, token)| (*id, token.clone()));
    if let Some((id, token)) = found
        && let Some(node) = token.node
    {
        leaving::forget_newcomer(state, node);
        state.tokens.insert(
            id,
            Token {
                node: None,
                ..token
            },
        );
    }
    Ok(Response::Done)
}

pub(crate) fn add_node(
    state: &mut State,
    now: Millis,
    name: &str,
    address: &str,
    start_by: Option<Millis>,
) -> NodeId {
    let id = state.next_node;
    state.next_node += 1;
    state.nodes.insert(
        id,
        Arc::new(Node {
            start_by,
            ..Node::new(id, name, address, now)
        }),
    );
    id
}

/// Never refused: a removed node may still report.
pub(super) fn report_node(
    state: &mut State,
    node: NodeId,
    address: &str,
    capacity: &Capacity,
) -> Outcome {
    if let Some(found) = state.nodes.get_mut(&node) {
        let found = Arc::make_mut(found);
        found.capacity = Some(capacity.clone());
        found.start_by = None;
        // The token is used up. Nobody who holds it can take the node's place now.
        state.tokens.retain(|_, token| token.node != Some(node));
    }
    move_node(state, node, address)
}

/// Never refused: a removed node may still report its address.
pub(super) fn move_node(state: &mut State, node: NodeId, address: &str) -> Outcome {
    if let Some(node) = state.nodes.get_mut(&node)
        && node.address != address
        && check_address(address).is_ok()
    {
        address.clone_into(&mut Arc::make_mut(node).address);
    }
    Ok(Response::Done)
}

/// Only logs up to 0.7.0 have this command.
pub(super) fn raise_version(state: &mut State, to: u32) -> Outcome {
    if state.nodes.is_empty() {
        return Err(invalid("to", Problem::UpgradeBeforeFounding));
    }
    for node in state.nodes.values() {
        if node.newest_version().is_none_or(|newest| newest < to) {
            let problem = Problem::LacksVersion { version: to };
            return Err(wrong_state(&node.name, problem));
        }
    }
    state.version = state.version.max(to);
    Ok(Response::Done)
}

pub(super) fn enable_features(
    state: &mut State,
    now: Millis,
    features: &BTreeSet<String>,
) -> Outcome {
    if state.version < THIRD {
        return Err(invalid(
            "features",
            Problem::NeedsVersion { version: THIRD },
        ));
    }
    for feature in features.difference(&state.features) {
        if let Some(node) = state.nodes_without(feature).first() {
            let feature = feature.clone();
            return Err(wrong_state(&node.name, Problem::LacksFeature { feature }));
        }
    }

    add_features(state, now, features);
    Ok(Response::Done)
}

/// Enables features, and adapts the existing objects to them.
pub(crate) fn add_features(state: &mut State, now: Millis, features: &BTreeSet<String>) {
    if features.contains(SEALED_TOKENS) {
        state.keep_existing_tokens();
    }
    let gets_new_defaults = features.contains(RELEASE_0_8) && !state.has_feature(RELEASE_0_8);
    state.features.extend(features.iter().cloned());
    if gets_new_defaults {
        replicas::widen_second_copies(state);
        for vm in Vec::from_iter(state.vms.values().map(|vm| vm.id)) {
            schedule::provide_for_restore(state, now, vm);
        }
    }
}

fn wrong_state(node: &str, problem: Problem) -> Rejection {
    Rejection::WrongState {
        kind: ObjectKind::Node,
        name: node.to_owned(),
        problem,
    }
}

pub(super) fn label_node(
    state: &mut State,
    node: &str,
    set: &Labels,
    remove: &[String],
) -> Outcome {
    check_labels(set)?;
    let node = names::node(state, node)?;
    let id = node.id;
    let mut labels = node.labels.clone();
    labels.retain(|key, _| !remove.contains(key));
    labels.extend(set.clone());
    check_labels(&labels)?;
    if let Some(node) = state.nodes.get_mut(&id) {
        Arc::make_mut(node).labels = labels;
    }
    Ok(Response::Node(id))
}

pub(super) fn cordon_node(state: &mut State, node: &str, schedulable: bool) -> Outcome {
    let id = names::node(state, node)?.id;
    let outlasts_drain = state.has_feature(crate::features::RETURNING_NODES);
    if let Some(node) = state.nodes.get_mut(&id) {
        let node = Arc::make_mut(node);
        node.schedulable = schedulable;
        if schedulable {
            node.drain = None;
        } else if let Some(drain) = node.drain.as_mut().filter(|_| outlasts_drain) {
            super::drain::keep_cordon(drain);
        }
    }
    Ok(Response::Node(id))
}

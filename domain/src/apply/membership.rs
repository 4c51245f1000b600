//! Founding of the cluster, join tokens, certificates, nodes and upgrades.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    authority,
    fields::{check_address, check_labels, invalid},
    leaving,
};
use crate::{
    command::{CreateToken, IssueCertificate, Join},
    ids::{CertificateId, ClusterId, NodeId},
    kind::ObjectKind,
    model::{Capacity, Certificate, Labels, Millis, Node, State, Token},
    names,
    problem::Problem,
    response::{Outcome, Rejection, Response},
    version::THIRD,
};

pub(super) fn found(
    state: &mut State,
    now: Millis,
    cluster: ClusterId,
    name: &str,
    address: &str,
) -> Outcome {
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
    Ok(Response::Node(add_node(state, now, name, address, None)))
}

pub(super) fn create_token(state: &mut State, now: Millis, command: &CreateToken) -> Outcome {
    let &CreateToken {
        id,
        ref key_hash,
        expires_at,
        authority: of,
    } = command;
    if expires_at <= now {
        return Err(invalid("ttlSeconds", Problem::EndsInThePast));
    }
    let refuse = |problem: Problem| {
        Err(Rejection::WrongState {
            kind: ObjectKind::Token,
            name: id.to_string(),
            problem,
        })
    };
    if state.cluster.is_none() {
        return refuse(Problem::TokenBeforeFounding);
    }
    if state.tokens.contains_key(&id)
        || state
            .tokens
            .values()
            .any(|token| token.key_hash == *key_hash)
    {
        return refuse(Problem::Exists);
    }
    authority::check(state, &of)?;
    // Expired tokens are useless. Delete them here, so that they do not accumulate.
    state.tokens.retain(|_, token| token.expires_at > now);
    state.tokens.insert(
        id,
        Token {
            key_hash: *key_hash,
            created_at: now,
            expires_at,
            node: None,
            authority: of,
        },
    );
    Ok(Response::Done)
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
        authority: of,
        replace,
    } = command;
    let (id, expires_at) = (*id, *expires_at);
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
    let is_in_the_way =
        |one: &Certificate| one.name == *name && one.revoked_at.is_none() && one.expires_at > now;
    if !replace && state.certificates.values().any(is_in_the_way) {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Certificate,
            name: name.to_owned(),
        });
    }
    authority::check(state, of)?;
    while let Some((&before, _)) = state
        .certificates
        .iter()
        .find(|(_, one)| is_in_the_way(one))
    {
        revoke(state, now, before);
    }
    // Expired certificates are rejected everywhere. Delete them here, so that they do not accumulate.
    state.certificates.retain(|_, one| one.expires_at > now);

    state.certificates.insert(
        id,
        Certificate {
            name: name.clone(),
            owner: owner.clone(),
            role: *role,
            created_at: now,
            expires_at,
            revoked_at: None,
            authority: *of,
            key_hash: None,
            session: None,
        },
    );
    Ok(Response::Certificate(id))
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
        newest_version,
        start_by,
        ref features,
    } = command;
    // Check the token first: a caller without a valid token must not learn anything from other errors.
    let (id, token) = state
        .tokens
        .iter()
        .find(|(_, token)| token.key_hash == *key_hash && now < token.expires_at)
        .map(|(id, token)| (*id, token.clone()))
        .ok_or(Rejection::BadToken)?;
    let before = token.node.and_then(|node| state.nodes.get(&node));
    if before.is_some_and(|before| before.name != *name) {
        return Err(Rejection::BadToken);
    }
    let before = before.map(|before| before.id);
    names::check_name("name", name)?;
    check_address(address)?;
    let is_other = |node: &Arc<Node>| node.name == *name && Some(node.id) != before;
    if state.nodes.values().any(is_other) {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Node,
            name: name.to_owned(),
        });
    }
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
    if let Some(before) = before {
        // The answer to the first attempt may have been lost. If it was not, two nodes must not share a number: the new
        // attempt gets a new one.
        leaving::forget_newcomer(state, before);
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

pub(super) fn enable_features(state: &mut State, features: &BTreeSet<String>) -> Outcome {
    if state.version < THIRD {
        return Err(invalid(
            "features",
            Problem::NeedsVersion { version: THIRD },
        ));
    }
    for feature in features.difference(&state.features) {
        if let Some(node) = state.holding_back(feature).first() {
            let feature = feature.clone();
            return Err(wrong_state(&node.name, Problem::LacksFeature { feature }));
        }
    }
    state.features.extend(features.iter().cloned());
    Ok(Response::Done)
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
    let (id, mut labels) = (node.id, node.labels.clone());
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
    if let Some(node) = state.nodes.get_mut(&id) {
        let node = Arc::make_mut(node);
        node.schedulable = schedulable;
        if schedulable {
            node.drain = None;
        }
    }
    Ok(Response::Node(id))
}

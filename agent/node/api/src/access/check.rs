//! Decides whether a caller may make a call: compares its role with the permission that the call needs, and checks that
//! its certificate still counts.

use control::node::Node;
use domain::{CertificateId, Millis, NodeId, Role, State};
use tonic::codegen::http::HeaderValue;
use trust::{
    authority::{User, unit_of},
    identity::Identity,
    replacement::{Known, Standing},
    tls::{accept::Peer, server::PeerRole},
};

use super::table::{Permission, permission_for};
use crate::{errors::ApiError, services::cluster::authority};

/// Returns an error if `peer` may not make this call. `permission` is what the call needs, or `None` if the call is
/// unknown. `incarnation` is the incarnation of the cluster that a calling node names.
pub(super) fn check_call(
    node: &Node,
    call: &str,
    permission: Option<Permission>,
    peer: Option<&Peer>,
    incarnation: Option<&HeaderValue>,
) -> Result<(), ApiError> {
    let peer = peer.ok_or_else(|| ApiError::NotAllowed("the caller is unknown".to_owned()))?;
    // A newer client may use calls that this agent does not know.
    let permission = permission.ok_or_else(|| {
        ApiError::Unsupported("this agent does not know this call: it may be too old".to_owned())
    })?;
    check_incarnation(call, incarnation, &node.cluster.identity)?;

    let state = node.cluster.state();
    let now = node.cluster.now();
    let known = authority::known(&node.cluster, &state);
    let checked = check_permission(&peer.role, permission, &state, now, |id| {
        node.cluster.raft.status().takes_part(id)
    });
    check_authority(peer, known.as_ref(), checked)
}

/// Returns an error if `caller` does not have this permission. `is_raft_member` tells whether a removed node is still a
/// member of the Raft group.
pub(super) fn check_permission(
    caller: &PeerRole,
    permission: Permission,
    state: &State,
    now: Millis,
    is_raft_member: impl FnOnce(NodeId) -> bool,
) -> Result<(), ApiError> {
    let refused = match (caller, permission) {
        (PeerRole::Local, Permission::Role(_)) | (PeerRole::Joiner { .. }, Permission::Token) => {
            return Ok(());
        }
        (PeerRole::Node(id), _) if state.review.skipped_nodes.contains(id) => format!(
            "node {id} has joined after the state that the cluster was restored to: restore a newer backup, or \
             restore on a node that still has its log"
        ),
        (PeerRole::Node(id), Permission::Node | Permission::RaftMember) => {
            if !state.was_removed(*id) {
                return Ok(());
            }
            match (is_raft_member(*id), permission) {
                (true, Permission::RaftMember) => return Ok(()),
                (true, _) => format!("node {id} is being removed from the cluster"),
                (false, _) => return Err(ApiError::NodeRemoved(*id)),
            }
        }
        (PeerRole::User(user), Permission::Role(least)) => {
            return check_user(user, least, state, now);
        }
        (PeerRole::Joiner { .. }, _) => "a join token allows nothing but joining".to_owned(),
        (_, Permission::Token) => "joining needs a join token".to_owned(),
        (_, Permission::Node | Permission::RaftMember) => {
            "only nodes of the cluster may call this".to_owned()
        }
        (PeerRole::Node(_), Permission::Role(_)) => {
            "a node's certificate is for what nodes ask of each other".to_owned()
        }
    };
    Err(ApiError::NotAllowed(refused))
}

/// Returns an error unless the user's certificate is valid and has at least the role `least`.
fn check_user(user: &User, least: Role, state: &State, now: Millis) -> Result<(), ApiError> {
    check_certificate(user, state, now)
        .map_err(|problem| ApiError::NotAllowed(problem.to_string()))?;
    if user.role >= least {
        return Ok(());
    }
    Err(ApiError::NotAllowed(format!(
        "this needs the role {}, and {} is {}",
        unit_of(least),
        user.name,
        unit_of(user.role)
    )))
}

/// Refuses callers whose certificate was signed by a replaced authority, or with a compromised key. The connection may
/// be older than the replacement, so the TLS handshake alone is not enough. For all other callers, returns `checked`,
/// the result of the other checks. A removed node is always told that it was removed, even if its authority was
/// replaced since.
pub(super) fn check_authority(
    peer: &Peer,
    known: Option<&Known>,
    checked: Result<(), ApiError>,
) -> Result<(), ApiError> {
    let (Some(shown), Some(known)) = (&peer.shown, known) else {
        return checked;
    };

    let (node, whose, hint) = match &peer.role {
        PeerRole::Node(id) => (
            Some(*id),
            format!("the certificate of node {id}"),
            "remove the node on another one (`fpagent node rm NAME --force`), save what you need from its data \
             directory, empty it, and join with a new token"
                .to_owned(),
        ),
        PeerRole::User(user) => (
            None,
            format!("the certificate {} of {}", user.certificate, user.name),
            format!(
                "an administrator creates a new one: `fpagent cert create {} --role {}`",
                user.name,
                unit_of(user.role)
            ),
        ),
        PeerRole::Joiner { .. } | PeerRole::Local => return checked,
    };

    match (known.standing(shown, node), &checked) {
        (Standing::Good, _) | (_, Err(ApiError::NodeRemoved(_))) => checked,
        (Standing::Replaced | Standing::Compromised, _) => {
            Err(ApiError::AuthorityReplaced { whose, hint })
        }
    }
}

/// Refuses calls from a node in another incarnation of the cluster: that node has an outdated view of objects and
/// permissions. Raft checks its own calls.
pub(super) fn check_incarnation(
    call: &str,
    incarnation: Option<&HeaderValue>,
    identity: &Identity,
) -> Result<(), ApiError> {
    let own = identity.incarnation.to_string();
    let is_same = incarnation.is_some_and(|named| named.as_bytes() == own.as_bytes());
    if !is_same && permission_for(call) == Some(Permission::Node) {
        return Err(ApiError::NotAllowed(
            "the cluster was recovered or restored without this node".to_owned(),
        ));
    }
    Ok(())
}

/// Why a user's certificate no longer counts. Each variant holds the certificate's id and the user's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    #[error("the certificate {0} of {1} has expired")]
    Expired(CertificateId, String),
    #[error("the certificate {0} of {1} was revoked")]
    Revoked(CertificateId, String),
    #[error("the certificate {0} of {1} is not known since the cluster's state was put back")]
    Forgotten(CertificateId, String),
}

/// Checks that a user's certificate is still valid: it may have expired or been revoked since the connection was
/// opened. The expiry date comes from the certificate itself, because the state deletes expired certificates. A
/// certificate that is missing in the state is valid: another node may just have signed it.
pub fn check_certificate(
    user: &User,
    state: &State,
    now: Millis,
) -> Result<(), InvalidCertificate> {
    let recorded = state.certificates.get(&user.certificate);
    // The certificate may have been revoked in the state that was lost.
    let is_forgotten = recorded.is_none()
        && state
            .forgotten
            .as_ref()
            .is_some_and(|forgotten| forgotten.is_older(user.certificate.0));

    let problem = if user.expires_at <= now {
        InvalidCertificate::Expired
    } else if recorded.is_some_and(|recorded| recorded.revoked_at.is_some()) {
        InvalidCertificate::Revoked
    } else if is_forgotten {
        InvalidCertificate::Forgotten
    } else {
        return Ok(());
    };
    Err(problem(user.certificate, user.name.clone()))
}

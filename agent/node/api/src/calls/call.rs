//! What every call has: on whose behalf it acts, until when its caller waits, and the key that identifies a repetition.

use std::time::Duration;

use domain::{Actor, LOCAL_OWNER, RequestKey, Requester, Response, Role, names};
use prost::Message;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use tonic::Request;
use trust::{
    audit,
    tls::{accept::Peer, server::PeerRole},
};
use ulid::Ulid;

use crate::errors::ApiError;

/// Returns the user on whose behalf a call acts. `None` for nodes and for nodes that join: they act for no user.
pub fn actor(role: &PeerRole) -> Option<Actor> {
    match role {
        PeerRole::Local => Some(Actor::admin(LOCAL_OWNER)),
        PeerRole::User(user) => Some(Actor {
            owner: user.owner.clone(),
            is_admin: user.role == Role::Admin,
        }),
        PeerRole::Node(_) | PeerRole::Joiner { .. } => None,
    }
}

/// Returns the user on whose behalf a call acts, and the time at which its caller stops waiting.
///
/// # Errors
/// `NotAllowed`: the caller is not a user. [`crate::access`] refuses such calls earlier.
pub fn asked<T>(request: &Request<T>) -> Result<(Actor, Instant), ApiError> {
    let by = role(request).and_then(actor).ok_or_else(|| {
        ApiError::NotAllowed(
            "only users of the cluster can own VMs, images and snapshots".to_owned(),
        )
    })?;
    Ok((by, deadline(request)))
}

/// Returns the owner of a new object: the caller, or the `owner` that an administrator names.
///
/// # Errors
/// `NotAllowed` if a caller who is no administrator names another owner. `Rejected` if `owner` is not a valid name.
pub fn for_owner(by: Actor, owner: &str) -> Result<Actor, ApiError> {
    if owner.is_empty() || owner == by.owner {
        return Ok(by);
    }
    if !by.is_admin {
        audit::about(|| format!("owner {owner}"));
        let problem = format!(
            "only administrators can create objects for an owner other than {}",
            by.owner
        );
        return Err(ApiError::NotAllowed(problem));
    }
    names::check_owner("owner", owner)?;
    Ok(Actor::admin(owner))
}

/// Returns the certificate of the caller. `None` for the Unix socket.
pub(crate) fn requester(role: &PeerRole) -> Option<Requester> {
    match role {
        PeerRole::User(user) => Some(Requester {
            certificate: user.certificate,
            name: user.name.clone(),
            role: user.role,
            expires_at: user.expires_at,
        }),
        PeerRole::Node(_) | PeerRole::Joiner { .. } | PeerRole::Local => None,
    }
}

/// Returns the caller's name. Empty for the Unix socket.
pub(crate) fn author<T>(request: &Request<T>) -> String {
    role(request)
        .and_then(requester)
        .map(|user| user.name)
        .unwrap_or_default()
}

/// Deadline of a call without `grpc-timeout`.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest deadline that a caller can set with `grpc-timeout`.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

pub(crate) fn role<T>(request: &Request<T>) -> Option<&PeerRole> {
    request.extensions().get::<Peer>().map(|peer| &peer.role)
}

/// Returns the time at which the call must be answered. This is 5 % earlier than `grpc-timeout`, so that the answer
/// arrives in time.
pub(crate) fn deadline<T>(request: &Request<T>) -> Instant {
    deadline_within(request, MAX_TIMEOUT)
}

/// True if a call's `grpc-timeout` is longer than [`deadline`] allows.
pub(crate) fn outlasts_limit(headers: &tonic::codegen::http::HeaderMap) -> bool {
    let header = headers
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok());
    header
        .and_then(timeout_header)
        .is_some_and(|timeout| timeout > MAX_TIMEOUT)
}

/// Like [`deadline`], but with `longest` as the limit.
pub(crate) fn deadline_within<T>(request: &Request<T>, longest: Duration) -> Instant {
    let header = request
        .metadata()
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok());
    let timeout = header
        .and_then(timeout_header)
        .unwrap_or(DEFAULT_TIMEOUT)
        .min(longest);
    Instant::now() + timeout.mul_f64(0.95)
}

/// Parses `grpc-timeout` as defined by gRPC over HTTP/2: up to eight digits and a unit.
pub(crate) fn timeout_header(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.checked_mul(3600)?)),
        "M" => Some(Duration::from_secs(count.checked_mul(60)?)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Builds the key that identifies a repeated request: the request's id (or a new one if it is empty) and a hash of all
/// other fields. `id` returns the id's field in `body`; the hash leaves this field out.
pub(crate) fn request_key<M: Message + Clone>(
    body: &M,
    id: impl FnOnce(&mut M) -> &mut String,
) -> RequestKey {
    let mut body = body.clone();
    let id = std::mem::take(id(&mut body));
    let id = if id.is_empty() {
        Ulid::generate().to_string()
    } else {
        id
    };
    let name = std::any::type_name::<M>();
    let digest = Sha256::new()
        .chain_update(name)
        .chain_update([0])
        .chain_update(body.encode_to_vec())
        .finalize();
    RequestKey {
        id,
        body: digest.into(),
    }
}

/// Builds a key for a request that clients cannot repeat. The agent itself may repeat its proposal.
pub(crate) fn new_request_key() -> RequestKey {
    RequestKey {
        id: Ulid::generate().to_string(),
        body: [0; 32],
    }
}

/// Returns an error for a response that does not match the command.
pub(crate) fn unexpected(response: Response) -> ApiError {
    ApiError::Internal(format!("unexpected response of the state: {response:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_administrators_make_something_for_others() {
        let made_for = |by: Actor, owner: &str| for_owner(by, owner).map(|by| by.owner);
        assert_eq!(made_for(Actor::user("ann"), "").unwrap(), "ann");
        assert_eq!(made_for(Actor::user("ann"), "ann").unwrap(), "ann");
        assert_eq!(made_for(Actor::admin("ada"), "ann").unwrap(), "ann");
        let refused = made_for(Actor::user("ann"), "bob").unwrap_err();
        assert!(matches!(refused, ApiError::NotAllowed(_)), "{refused}");
        assert!(made_for(Actor::admin("ada"), "A b").is_err());
    }

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        assert_eq!(timeout_header("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(timeout_header("2S"), Some(Duration::from_secs(2)));
        assert_eq!(timeout_header("x"), None);
        assert_eq!(timeout_header(""), None);
        assert_eq!(timeout_header("ß"), None);
    }

    #[test]
    fn the_id_does_not_count_for_the_body() {
        use proto::v1::DeleteVmRequest;
        let request = |vm: &str, id: &str| DeleteVmRequest {
            vm: vm.into(),
            force: false,
            request_id: id.into(),
        };
        let key = |request| request_key(&request, |r: &mut DeleteVmRequest| &mut r.request_id);
        assert_eq!(key(request("a", "1")).body, key(request("a", "2")).body);
        assert_ne!(key(request("a", "1")).body, key(request("b", "1")).body);
        assert!(!key(request("a", "")).id.is_empty());
    }

    #[test]
    fn maps_count_for_the_body_in_one_order() {
        use proto::v1::ForkRequest;
        let key = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
            let request = ForkRequest {
                labels: labels.collect(),
                ..Default::default()
            };
            request_key(&request, |r: &mut ForkRequest| &mut r.request_id).body
        };
        let labels: Vec<(String, String)> =
            (0..20).map(|n| (n.to_string(), n.to_string())).collect();
        let mut labels: Vec<_> = labels
            .iter()
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        let first = key(&labels);
        labels.reverse();
        assert_eq!(key(&labels), first);
        labels.pop();
        assert_ne!(key(&labels), first);
    }
}

//! Checks the permissions of all calls before they reach their service. [`table`] lists what each call needs. Records
//! refused calls, and calls that change something, in the audit log.

mod check;
mod lasting;
mod table;

use std::{
    convert::Infallible,
    mem,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use futures::future::BoxFuture;
use raft::node::Caller;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{Service, http},
};
use tower::Layer;
use trust::{
    audit::{self, Entry},
    authority::User,
    tls::{accept::Peer, server::PeerRole},
};

use self::{
    check::check_call,
    lasting::while_valid,
    table::{Permission, VIEWER, permission_for},
};
use super::{call::actor, metrics};
use crate::{cluster::peers::INCARNATION, node::Node};

pub(super) use self::check::check_certificate;

/// Checks the permissions of all calls. Records refused calls, and calls that change something, in the audit log.
#[derive(Debug, Clone)]
pub struct Access {
    node: Arc<Node>,
}

impl Access {
    /// Guards the services of `node`.
    pub fn new(node: &Arc<Node>) -> Self {
        Self {
            node: Arc::clone(node),
        }
    }
}

impl<S> Layer<S> for Access {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded {
            inner,
            node: Arc::clone(&self.node),
        }
    }
}

/// A service behind permission checks.
#[derive(Debug, Clone)]
pub struct Guarded<S> {
    inner: S,
    node: Arc<Node>,
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let call = request.uri().path().trim_start_matches('/').to_owned();
        let peer = request.extensions().get::<Peer>().cloned();
        let wants_metrics = call == metrics::PATH;
        let permission = match wants_metrics {
            true => Some(VIEWER),
            false => permission_for(&call),
        };
        let incarnation = request.headers().get(INCARNATION);
        let checked = check_call(&self.node, &call, permission, peer.as_ref(), incarnation);
        let role = peer.as_ref().map(|peer| peer.role.clone());
        let name = call.clone();
        let node = Arc::clone(&self.node);
        let record = move |about: &str, outcome: &str| {
            let entry = Entry {
                call: &call,
                peer: peer.as_ref(),
                about,
                outcome,
            };
            match peer.as_ref().map(|peer| &peer.role) {
                // A removed node may repeat its call many times.
                Some(PeerRole::Node(_)) => node.audit.refused_node(&entry),
                _ => node.audit.note(&entry),
            }
        };
        if let Err(why) = checked {
            record("", &format!("refused: {why}"));
            return Box::pin(async move {
                Ok(match wants_metrics {
                    true => plain(http::StatusCode::FORBIDDEN, format!("{why}\n")),
                    false => Status::from(why).into_http(),
                })
            });
        }
        if wants_metrics {
            let node = Arc::clone(&self.node);
            return Box::pin(
                async move { Ok(plain(http::StatusCode::OK, metrics::text(&node).await)) },
            );
        }
        if let Some(PeerRole::Node(id)) = role {
            request.extensions_mut().insert(Caller(id));
        }
        // `poll_ready` has prepared this service, not its clone: use this one for the call, and leave the clone.
        let next = self.inner.clone();
        let mut inner = mem::replace(&mut self.inner, next);
        let user = peer_user(request.extensions());
        let node = Arc::clone(&self.node);
        // A caller who cannot see all objects may get "not found" for somebody else's object: record that.
        let may_be_hidden = role.as_ref().and_then(actor).is_some_and(|by| !by.is_admin);
        let is_audited = !matches!(
            permission,
            Some(VIEWER | Permission::Node | Permission::RaftMember)
        );
        Box::pin(async move {
            let begun = Instant::now();
            let (about, answer) = audit::during(inner.call(request)).await;
            let Ok(answer) = answer;
            let outcome = outcome(&answer);
            crate::metrics::call(&name, outcome, begun.elapsed());
            let is_refused = is_refusal(outcome) || (may_be_hidden && outcome == NOT_FOUND);
            match (outcome, is_audited || is_refused) {
                (_, false) => {}
                (OK, true) => record(&about, OK),
                (failed, true) => record(&about, &format!("failed: {failed}")),
            }
            Ok(match user {
                Some(user) => answer.map(|body| while_valid(&node, user, body)),
                None => answer,
            })
        })
    }
}

/// Returns the user of the certificate with which a call was made.
pub(super) fn peer_user(extensions: &http::Extensions) -> Option<User> {
    match &extensions.get::<Peer>()?.role {
        PeerRole::User(user) => Some(user.clone()),
        _ => None,
    }
}

/// Returns true if a call was refused for its content: invalid values, a message that is too large, or an action on
/// behalf of somebody else. These may be attempts to misuse the API, so they are recorded for all calls.
fn is_refusal(outcome: &str) -> bool {
    matches!(
        outcome,
        "invalid-argument" | "out-of-range" | "permission-denied"
    )
}

/// Builds a plain HTTP answer, for clients that do not use gRPC.
fn plain(status: http::StatusCode, text: String) -> http::Response<Body> {
    let mut answer = http::Response::new(Body::new(text));
    *answer.status_mut() = status;
    let kind = http::HeaderValue::from_static(metrics::CONTENT_TYPE);
    answer
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, kind);
    answer
}

/// Outcome of a call about an object that does not exist, or that the caller may not see.
const NOT_FOUND: &str = "not-found";

/// Outcome of a successful call.
const OK: &str = "ok";

/// Returns the outcome in the header of an answer. A stream may still fail later.
fn outcome(answer: &http::Response<Body>) -> &'static str {
    let status = answer.headers().get(Status::GRPC_STATUS);
    match status.map(|status| Code::from_bytes(status.as_bytes())) {
        None | Some(Code::Ok) => OK,
        Some(Code::Cancelled) => "cancelled",
        Some(Code::Unknown) => "unknown",
        Some(Code::InvalidArgument) => "invalid-argument",
        Some(Code::DeadlineExceeded) => "deadline-exceeded",
        Some(Code::NotFound) => NOT_FOUND,
        Some(Code::AlreadyExists) => "already-exists",
        Some(Code::PermissionDenied) => "permission-denied",
        Some(Code::ResourceExhausted) => "resource-exhausted",
        Some(Code::FailedPrecondition) => "failed-precondition",
        Some(Code::Aborted) => "aborted",
        Some(Code::OutOfRange) => "out-of-range",
        Some(Code::Unimplemented) => "unimplemented",
        Some(Code::Internal) => "internal",
        Some(Code::Unavailable) => "unavailable",
        Some(Code::DataLoss) => "data-loss",
        Some(Code::Unauthenticated) => "unauthenticated",
    }
}

#[cfg(test)]
mod tests;

//! Checks the permissions of all calls before they reach their service. [`table`] lists what each call needs. Records
//! refused calls, and calls that change something, in the audit log.

mod check;
mod lasting;
mod table;

use std::{
    convert::Infallible,
    future::ready,
    mem,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use common::cluster::peers::INCARNATION;
use control::node::Node;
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
    table::{Permission, SCREEN_SERVICE, VIEWER, permission_for},
};
use crate::{
    calls::call::{actor, outlasts_limit},
    errors::{ApiError, status::pending_for},
    metrics,
};

pub(super) use self::check::check_certificate;

/// The `cause` of a `PENDING` error if the agent's own limit for a call has passed.
const CAUSE_TIME_LIMIT: &str = "time-limit";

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
        let call = IncomingCall::new(&self.node, &request);
        if let Err(refusal) = call.check(&request) {
            return Box::pin(ready(Ok(call.refuse(refusal))));
        }
        if call.wants_metrics() {
            return Box::pin(call.answer_metrics());
        }

        if let Some(PeerRole::Node(id)) = call.role() {
            request.extensions_mut().insert(Caller(*id));
        }

        // `poll_ready` has prepared this service, not its clone: use this one for the call, and leave the clone.
        let next = self.inner.clone();
        let mut inner = mem::replace(&mut self.inner, next);
        Box::pin(async move {
            let begun = Instant::now();
            let (about, Ok(answer)) = audit::during(inner.call(request)).await;
            Ok(call.finish(begun, &about, answer))
        })
    }
}

/// A call, from the check of its permission to its entry in the audit log.
struct IncomingCall {
    node: Arc<Node>,
    /// Without the leading slash.
    path: String,
    peer: Option<Peer>,
    /// `None` if the call is unknown.
    permission: Option<Permission>,
    /// True if the caller waits longer than an agent does for one call.
    outlasts_limit: bool,
}

impl IncomingCall {
    fn new(node: &Arc<Node>, request: &http::Request<Body>) -> Self {
        let path = request.uri().path().trim_start_matches('/');
        Self {
            node: Arc::clone(node),
            path: path.to_owned(),
            peer: request.extensions().get::<Peer>().cloned(),
            permission: match path {
                metrics::PATH => Some(VIEWER),
                _ => permission_for(path),
            },
            outlasts_limit: outlasts_limit(request.headers()),
        }
    }

    fn role(&self) -> Option<&PeerRole> {
        self.peer.as_ref().map(|peer| &peer.role)
    }

    fn wants_metrics(&self) -> bool {
        self.path == metrics::PATH
    }

    fn check(&self, request: &http::Request<Body>) -> Result<(), ApiError> {
        check_call(
            &self.node,
            &self.path,
            self.permission,
            self.peer.as_ref(),
            request.headers().get(INCARNATION),
        )
    }

    fn refuse(&self, refusal: ApiError) -> http::Response<Body> {
        self.record("", &format!("refused: {refusal}"));
        if self.wants_metrics() {
            plain(http::StatusCode::FORBIDDEN, format!("{refusal}\n"))
        } else {
            Status::from(refusal).into_http()
        }
    }

    async fn answer_metrics(self) -> Result<http::Response<Body>, Infallible> {
        Ok(plain(http::StatusCode::OK, metrics::text(&self.node).await))
    }

    /// Records the outcome, and ties the rest of the answer to the caller's certificate.
    fn finish(
        &self,
        begun: Instant,
        about: &str,
        answer: http::Response<Body>,
    ) -> http::Response<Body> {
        let outcome = outcome(&answer);
        common::metrics::call(&self.path, outcome, begun.elapsed());
        if self.is_audited(outcome) {
            match outcome {
                OK => self.record(about, OK),
                failed => self.record(about, &format!("failed: {failed}")),
            }
        }

        if let Some(cause) = self.early_end()
            && let Some(status) = Status::from_header_map(answer.headers())
            && let Some(status) = pending_for(cause, &status)
        {
            return status.into_http();
        }

        // These calls may revoke their own caller, who must still learn that they have succeeded.
        let revokes = ["/EndSession", "/RevokeKey", "/RevokeCertificate"]
            .iter()
            .any(|method| self.path.ends_with(method));
        match self.role() {
            Some(PeerRole::User(user)) if !revokes => {
                answer.map(|body| while_valid(&self.node, user.clone(), body))
            }
            _ => answer,
        }
    }

    /// The reason why this agent stops waiting before the caller does. The caller can then repeat the call.
    fn early_end(&self) -> Option<&'static str> {
        if self.node.cancel.is_cancelled() {
            Some(proto::CAUSE_SHUTDOWN)
        } else {
            self.outlasts_limit.then_some(CAUSE_TIME_LIMIT)
        }
    }

    fn is_audited(&self, outcome: &str) -> bool {
        let is_change = !matches!(
            self.permission,
            Some(VIEWER | Permission::Node | Permission::RaftMember)
        );
        // A screen shows what its user reads and types.
        let is_always_audited = is_change || self.path.starts_with(SCREEN_SERVICE);
        // A caller who cannot see all objects may get "not found" for somebody else's object: record that.
        let may_be_hidden = self.role().and_then(actor).is_some_and(|by| !by.is_admin);
        is_always_audited || is_refusal(outcome) || (may_be_hidden && outcome == NOT_FOUND)
    }

    fn record(&self, about: &str, outcome: &str) {
        let entry = Entry {
            call: &self.path,
            peer: self.peer.as_ref(),
            about,
            outcome,
        };
        match self.role() {
            // A removed node may repeat its call many times.
            Some(PeerRole::Node(_)) => self.node.audit.refused_node(&entry),
            _ => self.node.audit.note(&entry),
        }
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

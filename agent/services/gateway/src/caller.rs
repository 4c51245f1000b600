//! The user on whose behalf the gateway calls its agent.

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll},
};

use domain::{Actor, CertificateId, Millis, Role, State};
use futures::future::BoxFuture;
use hyper::{Request, Response};
use tonic::body::Body;
use trust::{
    authority::User,
    tls::{accept::Peer, server::PeerRole},
};

use crate::agent::Agent;

/// Stands for the key of a public port's visitor. No real key has this id.
const NO_KEY: CertificateId = CertificateId(u128::MAX);

/// An admitted user. It is also the transport for the generated clients of the API.
#[derive(Clone)]
pub struct Caller {
    pub agent: Arc<dyn Agent>,
    pub user: User,
    pub from: SocketAddr,
}

/// The user of a key, if the key is valid.
pub fn holder(state: &State, key: CertificateId, now: Millis) -> Option<User> {
    let record = state.certificates.get(&key)?;
    (record.revoked_at.is_none() && record.expires_at > now).then(|| User {
        name: record.name.clone(),
        owner: record.owner.clone(),
        role: record.role,
        certificate: key,
        expires_at: record.expires_at,
    })
}

impl Caller {
    /// The visitor of a public port. It has the rights of the VM's owner: use it only to connect to that port.
    pub fn visitor(agent: Arc<dyn Agent>, owner: &str, from: SocketAddr) -> Self {
        let user = User {
            name: "(public)".to_owned(),
            owner: owner.to_owned(),
            role: Role::Operator,
            certificate: NO_KEY,
            expires_at: Millis::MAX,
        };
        Self { agent, user, from }
    }

    pub fn is_visitor(&self) -> bool {
        self.user.certificate == NO_KEY
    }

    pub fn actor(&self) -> Actor {
        Actor {
            owner: self.user.owner.clone(),
            is_admin: self.user.role == Role::Admin,
        }
    }

    /// Passes a gRPC request to the agent.
    pub async fn send(self, mut request: Request<Body>) -> Response<Body> {
        request.extensions_mut().insert(Peer {
            role: PeerRole::User(self.user),
            shown: None,
            address: Some(self.from),
        });
        self.agent.call(request).await
    }
}

impl tower::Service<Request<Body>> for Caller {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let caller = self.clone();
        Box::pin(async move { Ok(caller.send(request).await) })
    }
}

/// Makes a call that changes something, and repeats it with the same request id while the cluster is unavailable.
macro_rules! change {
    ($caller:expr, $client:ident::$method:ident, $request:expr) => {
        async {
            let mut request = $request;
            if request.request_id.is_empty() {
                request.request_id = ulid::Ulid::generate().to_string();
            }
            let attempt = || async { $client::new($caller.clone()).$method(request.clone()).await };
            $crate::agent::retry(attempt)
                .await
                .map(tonic::Response::into_inner)
        }
    };
}
pub(crate) use change;

//! Sign-in links and sessions of the web console.

use std::sync::Arc;

use control::node::Settings;
use domain::{
    Certificate, CertificateId, Command, CreateKey, Millis, RedeemLink, Requester,
    RevokeCertificate, Role,
};
use proto::v1::{
    self, CreateLinkRequest, EndSessionRequest, EndSessionResponse, GetSessionRequest,
    RedeemLinkRequest, Session, session_service_server::SessionService,
};
use tonic::{Request, Status};
use ulid::Ulid;

use super::cluster::certificate::key_hash;
use crate::{
    calls::{
        call::{asked, new_request_key, request_key, requester, role},
        cluster_access::ClusterAccess,
    },
    errors::{ApiError, invalid},
    parts::from_node,
};

const LIFETIME: Millis = 12 * 3_600_000;

from_node! {
    /// Implements `SessionService`.
    SessionApi {
        cluster: ClusterAccess,
        settings: Arc<Settings>,
    }
}

impl SessionApi {
    fn describe<T>(&self, request: &Request<T>) -> Result<Session, Status> {
        let role = match role(request).and_then(requester).map(|user| user.role) {
            Some(Role::Viewer) => v1::Role::Viewer,
            Some(Role::Operator) => v1::Role::Operator,
            Some(Role::Admin) | None => v1::Role::Admin,
        };
        let gateway = &self.settings.gateway;
        Ok(Session {
            owner: asked(request)?.0.owner,
            role: role.into(),
            url: gateway.url().unwrap_or_default(),
            domain: gateway.http_domain.clone(),
        })
    }

    /// The record of a link with the rights of `user`, or of an administrator for a caller at the Unix socket.
    fn link_record(&self, id: CertificateId, owner: &str, user: Option<&Requester>) -> Certificate {
        let now = self.cluster.now();
        Certificate {
            name: format!(
                "{:.48}-web-{}",
                user.map_or(owner, |user| &user.name),
                id.to_string()[20..].to_lowercase()
            ),
            owner: owner.to_owned(),
            role: user.map_or(Role::Admin, |user| user.role),
            created_at: now,
            expires_at: user
                .map_or(Millis::MAX, |user| user.expires_at)
                .min(now + LIFETIME),
            revoked_at: None,
            authority: self.cluster.authority().fingerprint(),
            key_hash: None,
            last_unsealed_id: 0,
            session: Some(domain::Session {
                parent: user.map(|user| user.certificate),
                is_link: true,
            }),
        }
    }

    /// Proposes a command about the caller's own link or session.
    async fn change_own<T: Sync>(
        &self,
        request: &Request<T>,
        command: impl FnOnce(CertificateId) -> Command,
    ) -> Result<(), ApiError> {
        let (by, deadline) = asked(request)?;
        let state = self.cluster.state();
        let id = role(request)
            .and_then(requester)
            .map(|user| user.certificate)
            .filter(|id| {
                state
                    .certificates
                    .get(id)
                    .is_some_and(|record| record.session.is_some())
            })
            .ok_or_else(|| invalid("session", "the caller's key belongs to no link or session"))?;
        self.cluster
            .change(&by, new_request_key(), command(id), deadline)
            .await
            .map(drop)
    }
}

impl SessionService for SessionApi {
    async fn create_link(&self, request: Request<CreateLinkRequest>) -> Result<Session, Status> {
        let (by, deadline) = asked(&request)?;
        let hash = key_hash(&request.get_ref().sha256)?;

        let id = CertificateId(Ulid::generate().0);
        let user = role(&request).and_then(requester);
        let record = self.link_record(id, &by.owner, user.as_ref());
        let key = request_key(request.get_ref(), |request| &mut request.request_id);
        self.cluster
            .change(&by, key, CreateKey { id, record, hash }.into(), deadline)
            .await?;
        self.describe(&request)
    }

    async fn redeem_link(&self, request: Request<RedeemLinkRequest>) -> Result<Session, Status> {
        let hash = key_hash(&request.get_ref().sha256)?;
        self.change_own(&request, |id| RedeemLink { id, hash }.into())
            .await?;
        self.describe(&request)
    }

    async fn get_session(&self, request: Request<GetSessionRequest>) -> Result<Session, Status> {
        self.describe(&request)
    }

    async fn end_session(
        &self,
        request: Request<EndSessionRequest>,
    ) -> Result<EndSessionResponse, Status> {
        self.change_own(&request, |id| {
            RevokeCertificate {
                certificate: id.to_string(),
            }
            .into()
        })
        .await?;
        Ok(EndSessionResponse {})
    }
}

//! The cluster's status, authority, join tokens, certificates and backups: implements `ClusterService`.

pub mod authority;
pub(crate) mod certificate;
mod problems;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use client::failure::chain;
use common::{
    backup::Backup,
    cluster::{clock::timestamp, queue},
    host::Host,
};
use control::node::Node;
use domain::{Actor, CreateToken, Owned, RevokeCertificate, RevokeToken, State, TokenId};
use futures::{StreamExt as _, stream};
use proto::{
    rpc::Answers,
    v1::{
        Authority, Certificate, CheckHostRequest, CheckHostResponse, CreateBackupRequest,
        CreateBackupResponse, CreateCertificateRequest, CreateCertificateResponse,
        CreateTokenRequest, CreateTokenResponse, FinishAuthorityRequest, GetAuthorityRequest,
        GetStatusRequest, GetStatusResponse, HostCheck, ListCertificatesRequest,
        ListCertificatesResponse, ListTokensRequest, ListTokensResponse, ReplaceAuthorityRequest,
        RevokeCertificateRequest, RevokeTokenRequest, RevokeTokenResponse, Token,
        cluster_service_server::ClusterService,
    },
};
use storage::blobs::hex;
use tokio::{task::spawn_blocking, time::Instant};
use tonic::{Request, Status};
use trust::{audit, replacement::Known, token::JoinToken};
use ulid::Ulid;

use self::{
    authority::Authorities,
    certificate::{change_certificate, internal, issue_certificate, unexpired},
    problems::{problems, warnings},
};
use crate::{
    calls::{
        call::{asked, deadline, request_key},
        cluster_access::ClusterAccess,
    },
    convert, doctor,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Default lifetime of a join token.
const TOKEN_TTL: Duration = Duration::from_secs(3600);
/// Maximum lifetime of a join token.
const MAX_TOKEN_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Maximum lifetime of an ephemeral token. Its default is [`MAX_TOKEN_TTL`].
const MAX_EPHEMERAL_TTL: Duration = Duration::from_secs(365 * 24 * 3600);

/// Size of the chunks in which a backup is sent, bytes.
const BACKUP_CHUNK: usize = 1 << 20;

from_node! {
    /// Implements `ClusterService`.
    ClusterApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        node: Arc<Node>,
        authorities: Authorities,
    }
}

impl ClusterService for ClusterApi {
    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<GetStatusResponse, Status> {
        let (by, _) = asked(&request)?;
        let node = &self.node;
        let published = node.cluster.raft.published().borrow().clone();
        let state = published.view;
        let status = node.cluster.raft.status();

        let online = node.cluster.heartbeats.online();
        let nodes: Vec<_> = state
            .nodes
            .values()
            .map(|member| proto::v1::Node {
                queued_requests: node.cluster.queued_on(member.id),
                ..convert::node(&state, &by, member, online.as_ref(), &status)
            })
            .collect();
        let own = nodes
            .iter()
            .find(|member| member.id == node.cluster.here())
            .cloned();

        // Hashing the state of many VMs takes long: it must not block other calls.
        let whole = Arc::clone(&state);
        let digest = spawn_blocking(move || domain::codec::digest(&whole))
            .await
            .map_err(|error| ApiError::Internal(error.to_string()))?;

        Ok(GetStatusResponse {
            cluster_id: node.cluster.id().to_string(),
            incarnation: node.cluster.identity.incarnation.to_string(),
            node: own,
            leader: status
                .leader
                .map_or_else(String::new, |leader| state.node_name(leader)),
            quorum: node.cluster.has_quorum(),
            term: status.term,
            applied_index: published.index,
            queued_requests: nodes.iter().map(|member| member.queued_requests).sum(),
            queue_limit: queue::LIMIT,
            nodes,
            vms: count_visible(state.vms.len(), state.vms.values(), &by),
            snapshots: count_visible(state.snapshots.len(), state.snapshots.values(), &by),
            images: count_visible(state.images.len(), state.images.values(), &by),
            problems: problems(
                &self.cluster,
                &self.host,
                &node.storage,
                &by,
                &status,
                online.as_ref(),
            ),
            warnings: warnings(&self.cluster, &state, &by),
            started_at: Some(node.settings.started_at.into()),
            state_digest: digest,
            memory: Some(
                node.host
                    .memory(node.vms.pids())
                    .await
                    .map_err(|error| ApiError::Internal(chain(&error)))?,
            ),
            version: state.version,
            features: state.features.iter().cloned().collect(),
        })
    }

    async fn check_host(
        &self,
        request: Request<CheckHostRequest>,
    ) -> Result<CheckHostResponse, Status> {
        let (by, deadline) = asked(&request)?;
        if request.get_ref().untrusted {
            let checks = self.check_untrusted(&by, deadline).await?;
            return Ok(CheckHostResponse { checks });
        }
        if *request.get_ref() != CheckHostRequest::default() {
            let state = self.cluster.read(deadline).await?;
            let checks = doctor::snapshots::check_upgrade(&state, &by, request.get_ref())?;
            return Ok(CheckHostResponse { checks });
        }

        self.host.fitness.test_kvm().await;
        let mut checks = doctor::check(&self.node);
        checks.push(doctor::confinement::system_calls(&self.node).await);
        checks.extend(doctor::snapshots::check(&self.cluster.state(), &by));
        if by.is_admin {
            checks.extend(doctor::volumes::check(&self.node).await);
        }
        let node = Arc::clone(&self.node);
        let devices = spawn_blocking(move || doctor::devices::check(&node)).await;
        checks.push(devices.map_err(|panic| ApiError::Internal(panic.to_string()))?);
        Ok(CheckHostResponse { checks })
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<CreateTokenResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let ttl = token_lifetime(&request)?;

        let state = self.cluster.read(deadline).await?;
        let addresses = self.join_addresses(&state);
        let id = Ulid::generate();
        let authority = self.cluster.authority().fingerprint();
        let token = JoinToken::generate(id, authority, &addresses).map_err(internal)?;
        let key_hash = token.key_hash().map_err(internal)?;
        let expires_at = self.cluster.now() + ttl.as_millis() as u64;

        let key = request_key(&request, |request| &mut request.request_id);
        let command = CreateToken {
            id: TokenId(id.0),
            key_hash,
            expires_at,
            authority,
            is_ephemeral: request.ephemeral,
        }
        .into();
        self.cluster.change(&by, key, command, deadline).await?;
        if !self.cluster.state().tokens.contains_key(&TokenId(id.0)) {
            // This is a repeated request. The first answer contained the token's secret, which is not stored.
            let problem = "a token was already created for this request, and is shown only once: use a new request id";
            return Err(invalid("requestId", problem).into());
        }

        Ok(CreateTokenResponse {
            token: token.to_text(),
            id: TokenId(id.0).to_string(),
            expires_at: Some(timestamp(expires_at)),
        })
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<ListTokensResponse, Status> {
        let state = self.cluster.read(deadline(&request)).await?;
        let now = self.cluster.now();
        let tokens = state
            .tokens
            .iter()
            .filter(|(_, token)| token.expires_at > now && token.node.is_none());
        let tokens = tokens.map(|(id, token)| Token {
            id: id.to_string(),
            created_at: Some(timestamp(token.created_at)),
            expires_at: Some(timestamp(token.expires_at)),
            authority: hex(&token.authority),
            ephemeral: token.is_ephemeral,
        });
        Ok(ListTokensResponse {
            tokens: tokens.collect(),
        })
    }

    async fn create_certificate(
        &self,
        request: Request<CreateCertificateRequest>,
    ) -> Result<CreateCertificateResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        Ok(issue_certificate(&self.cluster, &by, request, deadline).await?)
    }

    async fn list_certificates(
        &self,
        request: Request<ListCertificatesRequest>,
    ) -> Result<ListCertificatesResponse, Status> {
        let certificates = unexpired(&self.cluster, false, deadline(&request)).await?;
        Ok(ListCertificatesResponse { certificates })
    }

    async fn revoke_certificate(
        &self,
        request: Request<RevokeCertificateRequest>,
    ) -> Result<Certificate, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = RevokeCertificate {
            certificate: request.certificate,
        }
        .into();
        let (id, certificate) =
            change_certificate(&self.cluster, &by, key, command, deadline).await?;
        Ok(convert::certificate(id, &certificate))
    }

    async fn get_authority(
        &self,
        request: Request<GetAuthorityRequest>,
    ) -> Result<Authority, Status> {
        self.authorities.authority_of(request).await
    }

    async fn replace_authority(
        &self,
        request: Request<ReplaceAuthorityRequest>,
    ) -> Result<Authority, Status> {
        self.authorities.replace(request).await
    }

    async fn finish_authority(
        &self,
        request: Request<FinishAuthorityRequest>,
    ) -> Result<Authority, Status> {
        self.authorities.finish(request).await
    }

    async fn create_backup(
        &self,
        request: Request<CreateBackupRequest>,
    ) -> Result<Answers<CreateBackupResponse>, Status> {
        let deadline = deadline(&request);
        let with_authority = request.into_inner().with_authority;
        audit::about(|| {
            if with_authority {
                "the state and the authority's key".to_owned()
            } else {
                "the state".to_owned()
            }
        });

        self.cluster.read(deadline).await?;
        let backup = self.backup(with_authority)?;
        let bytes: Bytes = spawn_blocking(move || backup.to_bytes())
            .await
            .map_err(|error| ApiError::Internal(error.to_string()))?
            .into();

        let chunks = (0..bytes.len()).step_by(BACKUP_CHUNK).map(move |start| {
            let chunk = bytes.slice(start..bytes.len().min(start + BACKUP_CHUNK));
            Ok(CreateBackupResponse { chunk })
        });
        Ok(stream::iter(chunks).boxed())
    }

    async fn revoke_token(
        &self,
        request: Request<RevokeTokenRequest>,
    ) -> Result<RevokeTokenResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster
            .change(&by, key, RevokeToken { id: request.id }.into(), deadline)
            .await?;
        Ok(RevokeTokenResponse {})
    }
}

impl ClusterApi {
    /// Answers `doctor --untrusted`, which names the owners and VMs of the whole cluster.
    async fn check_untrusted(
        &self,
        by: &Actor,
        deadline: Instant,
    ) -> Result<Vec<HostCheck>, ApiError> {
        if !by.is_admin {
            let problem = "only administrators can check what is open to untrusted guests";
            return Err(ApiError::NotAllowed(problem.to_owned()));
        }
        self.cluster.read(deadline).await?;
        self.host.fitness.test_kvm().await;

        let node = Arc::clone(&self.node);
        let checks = spawn_blocking(move || doctor::untrusted::check(&node)).await;
        checks.map_err(|panic| ApiError::Internal(panic.to_string()))
    }

    /// The addresses for a token, this node's first. Ephemeral nodes may be gone when it is used.
    fn join_addresses(&self, state: &State) -> Vec<String> {
        let here = self.cluster.here();
        let others = state
            .nodes
            .values()
            .filter(|node| node.id != here && !node.is_ephemeral);
        let own = self.cluster.identity.advertise.clone();
        [own]
            .into_iter()
            .chain(others.map(|node| node.address.clone()))
            .collect()
    }

    /// Makes a backup of this node's copy of the state.
    fn backup(&self, with_authority: bool) -> Result<Backup, ApiError> {
        let published = self.cluster.raft.published().borrow().clone();
        let authority = self.cluster.authority();
        if with_authority {
            // A backup with another authority's key could not be restored.
            authority::check_signs(&authority, Known::of(&published.view).as_ref())?;
        }

        Ok(Backup {
            authority_key: with_authority.then(|| authority.key_der()),
            ..Backup::of(&self.cluster, &published, &authority)
        })
    }
}

fn token_lifetime(request: &CreateTokenRequest) -> Result<Duration, ApiError> {
    match Duration::from_secs(request.ttl_seconds) {
        Duration::ZERO if request.ephemeral => Ok(MAX_TOKEN_TTL),
        Duration::ZERO => Ok(TOKEN_TTL),
        ttl if ttl <= MAX_TOKEN_TTL || request.ephemeral && ttl <= MAX_EPHEMERAL_TTL => Ok(ttl),
        _ => Err(invalid(
            "ttlSeconds",
            "a token can be valid for 30 days at most, and an ephemeral one for 365",
        )),
    }
}

/// Counts the objects that `by` may see. `count` is the number of all objects.
fn count_visible<'a, T: Owned + 'a>(
    count: usize,
    all: impl Iterator<Item = &'a Arc<T>>,
    by: &Actor,
) -> u32 {
    let count = if by.is_admin {
        count
    } else {
        all.filter(|object| object.ownership().is_seen_by(by))
            .count()
    };
    u32::try_from(count).unwrap_or(u32::MAX)
}

//! Issues users' certificates, and records them in the replicated state.

use std::time::{Duration, SystemTime};

use domain::{
    self, Actor, CertificateId, Command, IssueCertificate, Millis, RequestKey, Response as Outcome,
};
use proto::v1::{Certificate, CreateCertificateRequest, CreateCertificateResponse};
use tokio::time::Instant;
use trust::{TrustError, authority::UserCertificate};
use ulid::Ulid;

use crate::{
    calls::{
        call::{request_key, unexpected},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::{ApiError, invalid},
};

/// Default lifetime of a user's certificate.
const DEFAULT_TTL: Duration = Duration::from_secs(90 * 24 * 3600);
/// Maximum lifetime of a user's certificate.
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);

/// Returns the lifetime of a certificate or an API key in milliseconds.
pub(crate) fn lifetime(seconds: u64) -> Result<u64, ApiError> {
    match Duration::from_secs(seconds) {
        Duration::ZERO => Ok(units::millis(DEFAULT_TTL)),
        ttl if ttl <= MAX_TTL => Ok(units::millis(ttl)),
        _ => Err(ApiError::InvalidField {
            field: "ttlSeconds",
            problem: "a certificate or key is valid for 366 days at most".to_owned(),
        }),
    }
}

/// Reads the field `sha256` of a request for a key.
pub(crate) fn key_hash(bytes: &[u8]) -> Result<[u8; 32], ApiError> {
    bytes
        .try_into()
        .map_err(|_| invalid("sha256", "must be 32 bytes"))
}

/// Checks this node's clock before it signs a certificate. With a wrong clock, other nodes would see a certificate
/// that is not valid yet.
pub(crate) fn can_sign(cluster: &ClusterAccess) -> Result<(), ApiError> {
    let host = format!("node {}", cluster.identity.name);
    match cluster.clock.problem_of(&host) {
        Some(problem) => Err(ApiError::HostIncompatible {
            problem: format!("{problem}: it signs no certificates"),
            hint: "synchronise it (NTP), or ask another node",
        }),
        None => Ok(()),
    }
}

/// Records a certificate in the replicated state, then signs it.
pub(crate) async fn issue_certificate(
    cluster: &ClusterAccess,
    by: &Actor,
    request: CreateCertificateRequest,
    deadline: Instant,
) -> Result<CreateCertificateResponse, ApiError> {
    let role = convert::role(request.role())
        .ok_or_else(|| invalid("role", "must be viewer, operator or admin"))?;
    let ttl = lifetime(request.ttl_seconds)?;
    can_sign(cluster)?;
    let expires_at = cluster.now() + ttl;
    let owner = if request.owner.is_empty() {
        request.name.clone()
    } else {
        request.owner.clone()
    };
    let id = CertificateId(Ulid::generate().0);

    // Sign a trial certificate before anything is recorded: a request with an invalid CSR then changes nothing.
    let authority = cluster.authority();
    let trial = UserCertificate {
        id: Ulid(id.0),
        name: "trial",
        owner: "trial",
        role,
        expires_at: system_time(expires_at),
    };
    authority
        .sign_user_request(trial, &request.csr)
        .map_err(|error| invalid("csr", &error.to_string()))?;

    let mut body = request.clone();
    // A client that repeats the request after a lost answer has a new key.
    body.csr.clear();
    let key = request_key(&body, |request| &mut request.request_id);
    let command = IssueCertificate {
        id,
        name: request.name.clone(),
        owner,
        role,
        expires_at,
        authority: authority.fingerprint(),
        replace: request.replace,
    }
    .into();
    let (id, recorded) = change_certificate(cluster, by, key, command, deadline).await?;
    if recorded.authority != authority.fingerprint() {
        let problem = "was used for a certificate of an authority that has been replaced since: use a new one";
        return Err(invalid("requestId", problem));
    }

    let der = authority
        .sign_user_request(user_certificate(id, &recorded), &request.csr)
        .map_err(internal)?;
    Ok(CreateCertificateResponse {
        certificate: Some(convert::certificate(id, &recorded)),
        der: der.to_vec().into(),
        authority_certificate: authority.certificate().to_vec().into(),
    })
}

fn user_certificate(id: CertificateId, record: &domain::Certificate) -> UserCertificate<'_> {
    UserCertificate {
        id: Ulid(id.0),
        name: &record.name,
        owner: &record.owner,
        role: record.role,
        expires_at: system_time(record.expires_at),
    }
}

fn system_time(at: Millis) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(at)
}

/// Lists the API keys, or else the certificates, that have not expired.
pub(crate) async fn unexpired(
    cluster: &ClusterAccess,
    keys: bool,
    deadline: Instant,
) -> Result<Vec<Certificate>, ApiError> {
    let state = cluster.read(deadline).await?;
    let now = cluster.now();
    let all = state.certificates.iter();
    let listed =
        all.filter(|(_, record)| record.expires_at > now && record.key_hash.is_some() == keys);
    Ok(listed
        .map(|(id, record)| convert::certificate(*id, record))
        .collect())
}

/// Changes a certificate, and returns it as it is after the change.
pub(crate) async fn change_certificate(
    cluster: &ClusterAccess,
    by: &Actor,
    key: RequestKey,
    command: Command,
    deadline: Instant,
) -> Result<(CertificateId, domain::Certificate), ApiError> {
    match cluster.change(by, key, command, deadline).await? {
        Outcome::Certificate(id) => {
            let state = cluster.read(deadline).await?;
            let recorded = state.certificates.get(&id).cloned();
            let recorded = recorded
                .ok_or_else(|| ApiError::Internal(format!("the certificate {id} has expired")))?;
            Ok((id, recorded))
        }
        other => Err(unexpected(other)),
    }
}

/// Converts an error of keys, certificates or identity files that the caller cannot correct.
pub(crate) fn internal(error: TrustError) -> ApiError {
    ApiError::Internal(client::failure::chain(&error))
}

//! Manages API keys, and how VMs are served.

use std::{collections::BTreeSet, sync::Arc};

use domain::{
    self, CertificateId, CreateKey, Response as Outcome, RevokeCertificate, Sandbox, Serving,
    ServingChange, SetServing, names,
};
use proto::v1::{
    self, Certificate, CreateKeyRequest, ListKeysRequest, ListKeysResponse, RevokeKeyRequest,
    SetServingRequest, Vm, gateway_service_server::GatewayService, keep::HowLong,
    set_serving_request::Change,
};
use tonic::{Request, Status};
use ulid::Ulid;

use super::{
    cluster::certificate::{change_certificate, key_hash, lifetime, unexpired},
    vm::observe::Observer,
};
use crate::{
    calls::{
        call::{asked, deadline, request_key, unexpected},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

from_node! {
    /// Implements `GatewayService`.
    GatewayApi {
        cluster: ClusterAccess,
        observer: Observer,
    }
}

impl GatewayService for GatewayApi {
    async fn create_key(&self, request: Request<CreateKeyRequest>) -> Result<Certificate, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let hash = key_hash(&request.sha256)?;

        let now = self.cluster.now();
        let record = domain::Certificate {
            role: convert::role(request.role())
                .ok_or_else(|| invalid("role", "must be viewer, operator or admin"))?,
            owner: Some(request.owner)
                .filter(|owner| !owner.is_empty())
                .unwrap_or_else(|| request.name.clone()),
            name: request.name,
            created_at: now,
            expires_at: now + lifetime(request.ttl_seconds)?,
            revoked_at: None,
            authority: self.cluster.authority().fingerprint(),
            key_hash: None,
            last_unsealed_id: 0,
            session: None,
        };

        let id = CertificateId(Ulid::generate().0);
        let command = CreateKey { id, record, hash }.into();
        let (id, record) = change_certificate(&self.cluster, &by, key, command, deadline).await?;
        Ok(convert::certificate(id, &record))
    }

    async fn list_keys(
        &self,
        request: Request<ListKeysRequest>,
    ) -> Result<ListKeysResponse, Status> {
        let keys = unexpired(&self.cluster, true, deadline(&request)).await?;
        Ok(ListKeysResponse { keys })
    }

    async fn revoke_key(&self, request: Request<RevokeKeyRequest>) -> Result<Certificate, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);

        let state = self.cluster.read(deadline).await?;
        let is_key = names::certificate(&state, &request.key)
            .is_ok_and(|(_, record)| record.key_hash.is_some());
        if !is_key && !self.cluster.is_repeated(&by, &key) {
            return Err(invalid(
                "key",
                "no valid key has this name or id: see `fpagent key ls`",
            )
            .into());
        }

        let command = RevokeCertificate {
            certificate: request.key,
        }
        .into();
        let (id, record) = change_certificate(&self.cluster, &by, key, command, deadline).await?;
        Ok(convert::certificate(id, &record))
    }

    async fn set_serving(&self, request: Request<SetServingRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let change = match request
            .change
            .ok_or_else(|| invalid("change", "is missing"))?
        {
            Change::Expose(number) => ServingChange::Expose(port(number)?),
            Change::Hide(number) => ServingChange::Hide(port(number)?),
            Change::SleepAfterMs(time) => ServingChange::SleepAfter(unless_zero(time)),
            Change::TimeoutMs(time) => ServingChange::Timeout(time),
            Change::RetentionMs(time) => ServingChange::Retention(unless_zero(time)),
        };

        let command = SetServing {
            vm: request.vm,
            change,
        }
        .into();
        match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Vm(id) => Ok(self.observer.vm_message(&by, id).await?),
            other => Err(unexpected(other).into()),
        }
    }
}

/// Reads how the VMs of a request are served. `keep` is the lifetime in that request.
pub(crate) fn serving(
    sleep_after_ms: u64,
    sandbox: Option<&v1::Sandbox>,
    keep: Option<&v1::Keep>,
    renews_ttl: bool,
) -> Result<Arc<Serving>, ApiError> {
    if sandbox.is_some() && keep.is_some() {
        return Err(invalid("keep", "a sandbox is kept until it times out"));
    }
    if sandbox
        .is_some_and(|settings| settings.drops_memory && (!settings.pauses || settings.resumes))
    {
        return Err(invalid(
            "sandbox",
            "a pause without memory needs a sandbox that pauses at its time-out, and that requests do not resume",
        ));
    }
    let https_ports = https_ports(sandbox.map_or(&[], |settings| &settings.https_ports))?;

    let renewed_ttl = match keep.and_then(|keep| keep.how_long.as_ref()) {
        _ if !renews_ttl => None,
        Some(HowLong::TtlMs(ttl)) => Some(*ttl),
        _ => return Err(invalid("renewsTtl", "needs keep.ttlMs")),
    };

    let serving = Serving {
        renewed_ttl,
        sleep_after: unless_zero(sleep_after_ms),
        sandbox: sandbox.cloned().map(|settings| Sandbox {
            template: settings.template,
            metadata: settings.metadata,
            timeout: settings.timeout_ms,
            pauses: settings.pauses,
            resumes: settings.resumes,
            retention: unless_zero(settings.retention_ms),
            is_public: settings.public,
            drops_memory: settings.drops_memory,
            host_mask: Some(settings.host_mask).filter(|mask| !mask.is_empty()),
            https_ports,
            salt: Ulid::generate().random(),
            ..Sandbox::default()
        }),
        ..Serving::default()
    };
    Ok(Arc::new(serving))
}

fn port(number: u32) -> Result<u16, ApiError> {
    u16::try_from(number)
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| invalid("port", "must be 1 to 65535"))
}

fn https_ports(numbers: &[u32]) -> Result<BTreeSet<u16>, ApiError> {
    let ports: Option<BTreeSet<u16>> = numbers
        .iter()
        .map(|number| u16::try_from(*number).ok())
        .collect();
    ports
        .filter(|ports| ports.len() <= 64 && !ports.contains(&0))
        .ok_or_else(|| invalid("httpsPorts", "must be at most 64 ports from 1 to 65535"))
}

fn unless_zero(time: u64) -> Option<u64> {
    (time != 0).then_some(time)
}

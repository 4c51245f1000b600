//! Implements `EgressService`: policies, limits, journals and secrets.

pub(crate) mod node;

use std::time::Duration;

use domain::{
    DeleteSecret, PutSecret, Response as Outcome, SetEgress, SetEgressLimit, VmId,
    egress::{Policy, Scope, is_header_value},
    names,
};
use proto::{
    rpc::Answers,
    v1::{
        CreateSecretRequest, DeleteSecretRequest, DeleteSecretResponse, EgressLimit,
        ListEgressLimitsRequest, ListEgressLimitsResponse, ListSecretsRequest, ListSecretsResponse,
        ReadConnectionsRequest, ReadConnectionsResponse, Secret, SetEgressLimitRequest,
        SetEgressRequest, Vm, egress_service_server::EgressService,
    },
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};
use trust::audit;
use zeroize::Zeroizing;

use self::node::EgressNode;
use super::vm::observe::Observer;
use crate::{
    calls::{
        call::{asked, for_owner, request_key, unexpected},
        carry::while_seen,
        cluster_access::ClusterAccess,
        follow::{Follows, into_stream},
        vault,
    },
    convert::egress as convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Maximum length of a secret in bytes. Few servers accept longer headers.
const MAX_SECRET: usize = 8 << 10;
/// Interval at which a journal is read for a client that follows it.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

from_node! {
    /// Implements `EgressService`.
    EgressApi {
        cluster: ClusterAccess,
        observer: Observer,
        nodes: EgressNode,
        cancel: CancellationToken,
    }
}

fn limit_message(owner: &str, limit: &Policy) -> EgressLimit {
    EgressLimit {
        owner: owner.to_owned(),
        policy: Some(convert::policy_message(limit)),
    }
}

impl EgressService for EgressApi {
    async fn set_egress(&self, request: Request<SetEgressRequest>) -> Result<Vm, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let change = vault::policy_change(&self.cluster, request.policy.as_ref(), deadline).await?;
        let change = change.ok_or_else(|| invalid("policy", "needs a scope or a rule"))?;

        let command = SetEgress {
            vm: request.vm,
            change,
        }
        .into();
        let id = match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::Vm(id) => id,
            other => return Err(unexpected(other).into()),
        };

        if let Some(vm) = self.cluster.state().vms.get(&id) {
            self.nodes.enforce(vm, deadline).await?;
        }
        Ok(self.observer.vm_message(&by, id).await?)
    }

    async fn read_connections(
        &self,
        request: Request<ReadConnectionsRequest>,
    ) -> Result<Answers<ReadConnectionsResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("VM {}", request.vm));
        let state = self.cluster.read(deadline).await?;
        let vm = names::vm(&state, &by, &request.vm)
            .map_err(ApiError::from)?
            .id;
        let reader = JournalReader {
            api: self.clone(),
            vm,
            follows: request.follow,
            after_us: None,
        };
        Ok(while_seen(&self.cluster, &by, vm, into_stream(reader)))
    }

    async fn set_egress_limit(
        &self,
        request: Request<SetEgressLimitRequest>,
    ) -> Result<EgressLimit, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let limit = match convert::change(request.policy.as_ref())? {
            Some(change) if !change.headers.is_empty() => {
                return Err(invalid("inject", "is no part of a limit").into());
            }
            Some(change) => {
                let state = self.cluster.read(deadline).await?;
                let unlimited = Policy::of(Scope::All);
                let current = state.egress_limit(&request.owner);
                let current = current.map_or(&unlimited, |limit| limit);
                Some(change.keeping_denials(current).apply_to(current, ""))
            }
            None => None,
        };

        let answer = EgressLimit {
            owner: request.owner.clone(),
            policy: limit.as_ref().map(convert::policy_message),
        };
        let command = SetEgressLimit {
            owner: request.owner,
            limit,
        }
        .into();
        self.cluster.change(&by, key, command, deadline).await?;
        Ok(answer)
    }

    async fn list_egress_limits(
        &self,
        request: Request<ListEgressLimitsRequest>,
    ) -> Result<ListEgressLimitsResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let limits = if by.is_admin {
            state
                .egress_limits
                .iter()
                .map(|(owner, limit)| limit_message(owner, limit))
                .collect()
        } else {
            state
                .egress_limit(&by.owner)
                .map(|limit| limit_message(&by.owner, limit))
                .into_iter()
                .collect()
        };
        Ok(ListEgressLimitsResponse { limits })
    }

    async fn create_secret(&self, request: Request<CreateSecretRequest>) -> Result<Secret, Status> {
        let (by, deadline) = asked(&request)?;
        let mut request = request.into_inner();
        let by = for_owner(by, &request.owner)?;

        // The request's key is stored, so it must not depend on the value.
        let value = Zeroizing::new(std::mem::take(&mut request.value));
        let key = request_key(&request, |request| &mut request.request_id);
        if !(1..=MAX_SECRET).contains(&value.len()) || !is_header_value(value.as_bytes()) {
            return Err(invalid(
                "value",
                "must be one line of text, not empty and at most 8 KiB",
            )
            .into());
        }

        let CreateSecretRequest {
            name,
            replace,
            labels,
            ..
        } = request;
        let sealed = vault::open(&self.cluster, deadline)
            .await?
            .encrypt(&by.owner, &name, &value);
        let command = PutSecret {
            name: name.clone(),
            sealed: sealed.map_err(|error| ApiError::Internal(error.to_string()))?,
            labels: Some(labels).filter(|labels| !labels.is_empty()),
            replace,
        };
        self.cluster
            .change(&by, key, command.into(), deadline)
            .await?;

        let state = self.cluster.state();
        let stored = state
            .secret(&by.owner, &name)
            .ok_or_else(|| Status::aborted("the secret was deleted again"))?;
        Ok(convert::secret(&by.owner, &name, stored))
    }

    async fn list_secrets(
        &self,
        request: Request<ListSecretsRequest>,
    ) -> Result<ListSecretsResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let owner = for_owner(by, &request.get_ref().owner)?.owner;
        let state = self.cluster.read(deadline).await?;
        let all = state
            .secrets
            .get(&owner)
            .into_iter()
            .flat_map(|all| all.iter());
        let secrets = all
            .map(|(name, secret)| convert::secret(&owner, name, secret))
            .collect();
        Ok(ListSecretsResponse { secrets })
    }

    async fn delete_secret(
        &self,
        request: Request<DeleteSecretRequest>,
    ) -> Result<DeleteSecretResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster
            .change(
                &by,
                key,
                DeleteSecret { name: request.name }.into(),
                deadline,
            )
            .await?;
        Ok(DeleteSecretResponse {})
    }
}

/// Reads a VM's journal, on whichever node the VM is.
struct JournalReader {
    api: EgressApi,
    vm: VmId,
    follows: bool,
    /// The time of the last entry that was sent. `None` before the first message.
    after_us: Option<u64>,
}

impl Follows for JournalReader {
    type Part = ReadConnectionsResponse;

    async fn next(&mut self) -> Result<Option<Self::Part>, Status> {
        loop {
            let is_first = self.after_us.is_none();
            if !is_first
                && (!self.follows
                    || self
                        .api
                        .cancel
                        .run_until_cancelled(sleep(POLL_INTERVAL))
                        .await
                        .is_none())
            {
                return Ok(None);
            }

            let Some(vm) = self.api.cluster.state().vms.get(&self.vm).cloned() else {
                return Ok(None);
            };
            let read = self
                .api
                .nodes
                .journal(&vm, self.after_us.unwrap_or(0))
                .await?;
            self.after_us = Some(read.last_us);
            if is_first || !read.connections.is_empty() {
                return Ok(Some(ReadConnectionsResponse {
                    connections: read.connections,
                }));
            }
        }
    }
}

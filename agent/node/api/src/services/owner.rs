//! Shares objects with other owners, and manages owners' quotas and their limits on weak isolation.

use std::collections::BTreeSet;

use domain::{
    self, DeleteQuota, EVERYONE, ObjectKind, ObjectName, Rejection, Response as Outcome,
    SetIsolationLimit, SetQuota, Share, State, names,
};
use proto::v1::{
    DeleteQuotaRequest, DeleteQuotaResponse, GetQuotaRequest, IsolationLimit,
    ListIsolationLimitsRequest, ListIsolationLimitsResponse, ListQuotasRequest, ListQuotasResponse,
    OwnerQuota, Quota, SetIsolationLimitRequest, SetQuotaRequest, ShareRequest, ShareResponse,
    Usage,
    owner_service_server::OwnerService,
    share_request::{Object, With},
};
use tonic::{Request, Status};
use trust::audit;

use crate::{
    calls::{
        call::{asked, request_key, unexpected},
        cluster_access::ClusterAccess,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

from_node! {
    /// Implements `OwnerService`.
    OwnerApi {
        cluster: ClusterAccess,
    }
}

impl OwnerService for OwnerApi {
    async fn share(&self, request: Request<ShareRequest>) -> Result<ShareResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let object = match request.object {
            Some(Object::Image(name)) => ObjectName::Image(name),
            Some(Object::Vm(name)) => ObjectName::Vm(name),
            Some(Object::Snapshot(name)) => ObjectName::Snapshot(name),
            Some(Object::Volume(name)) => ObjectName::Volume(name),
            None => {
                return Err(
                    invalid("object", "name an image, a VM, a snapshot or a volume").into(),
                );
            }
        };
        let with = match request.with {
            Some(With::Owner(owner)) => Some(owner),
            Some(With::Everyone(true)) => None,
            Some(With::Everyone(false)) | None => {
                return Err(invalid("with", "name an owner, or everyone").into());
            }
        };

        let command = Share {
            object,
            with,
            stop: request.stop,
            is_writable: request.writable,
        }
        .into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;

        let state = self.cluster.state();
        let ownership = match outcome {
            Outcome::Image(id) => state.images.get(&id).map(|image| image.ownership.clone()),
            Outcome::Vm(id) => state.vms.get(&id).map(|vm| vm.ownership.clone()),
            Outcome::Snapshot(id) => state
                .snapshots
                .get(&id)
                .map(|snapshot| snapshot.ownership.clone()),
            Outcome::Volume(id) => state
                .volumes
                .get(&id)
                .map(|volume| volume.ownership.clone()),
            other => return Err(unexpected(other).into()),
        };
        // The object may have been deleted meanwhile.
        let sharing = ownership.and_then(|ownership| convert::sharing(&ownership, &by));
        Ok(ShareResponse { sharing })
    }

    async fn set_quota(&self, request: Request<SetQuotaRequest>) -> Result<OwnerQuota, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let limits = request.quota.unwrap_or_default();
        let command = SetQuota {
            owner: request.owner.clone(),
            quota: domain::Quota {
                vms: limits.vms,
                cpus: limits.cpus,
                memory_bytes: limits.memory_bytes,
                disk_bytes: limits.disk_bytes,
                snapshots: limits.snapshots,
                images: limits.images,
                snapshot_bytes: limits.snapshot_bytes,
                image_bytes: limits.image_bytes,
                volumes: limits.volumes,
                volume_bytes: limits.volume_bytes,
                rates: convert::rates::settings(limits.rates),
            },
        }
        .into();
        self.cluster.change(&by, key, command, deadline).await?;
        Ok(message(&self.cluster.state(), &request.owner))
    }

    async fn get_quota(&self, request: Request<GetQuotaRequest>) -> Result<OwnerQuota, Status> {
        let (by, deadline) = asked(&request)?;
        let owner = match request.into_inner().owner {
            own if own.is_empty() => by.owner.clone(),
            owner => owner,
        };
        audit::about(|| format!("quota of {owner}"));
        names::check_owner("owner", &owner).map_err(ApiError::from)?;
        if !by.sees(&owner) {
            let kind = ObjectKind::Quota;
            let hidden = Rejection::NotFound { kind, name: owner };
            return Err(ApiError::from(hidden).into());
        }
        let state = self.cluster.read(deadline).await?;
        Ok(message(&state, &owner))
    }

    async fn list_quotas(
        &self,
        request: Request<ListQuotasRequest>,
    ) -> Result<ListQuotasResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let owners: BTreeSet<&str> = if by.is_admin {
            let with_quota = state.quotas.keys().map(String::as_str);
            state.owners().chain(with_quota).collect()
        } else {
            [by.owner.as_str()].into()
        };
        let quotas = owners.into_iter().map(|owner| message(&state, owner));
        Ok(ListQuotasResponse {
            quotas: quotas.collect(),
        })
    }

    async fn delete_quota(
        &self,
        request: Request<DeleteQuotaRequest>,
    ) -> Result<DeleteQuotaResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = DeleteQuota {
            owner: request.owner,
        }
        .into();
        self.cluster.change(&by, key, command, deadline).await?;
        Ok(DeleteQuotaResponse {})
    }

    async fn set_isolation_limit(
        &self,
        request: Request<SetIsolationLimitRequest>,
    ) -> Result<IsolationLimit, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let command = SetIsolationLimit {
            owner: request.owner.clone(),
            limit: convert::isolation::limit(&request),
        };
        self.cluster
            .change(&by, key, command.into(), deadline)
            .await?;

        let limit = convert::isolation::message(&self.cluster.state(), &request.owner);
        Ok(limit)
    }

    async fn list_isolation_limits(
        &self,
        request: Request<ListIsolationLimitsRequest>,
    ) -> Result<ListIsolationLimitsResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;

        let mut owners = BTreeSet::new();
        if by.is_admin {
            owners.insert(EVERYONE);
            owners.extend(state.isolation_limits.keys().map(String::as_str));
        }
        Ok(ListIsolationLimitsResponse {
            own: Some(convert::isolation::message(&state, &by.owner)),
            limits: owners
                .into_iter()
                .map(|owner| convert::isolation::message(&state, owner))
                .collect(),
        })
    }
}

fn message(state: &State, owner: &str) -> OwnerQuota {
    let quota = state.quotas.get(owner).copied().unwrap_or_default();
    let used = state.used_by(owner);
    OwnerQuota {
        owner: owner.to_owned(),
        quota: Some(Quota {
            vms: quota.vms,
            cpus: quota.cpus,
            memory_bytes: quota.memory_bytes,
            disk_bytes: quota.disk_bytes,
            snapshots: quota.snapshots,
            images: quota.images,
            snapshot_bytes: quota.snapshot_bytes,
            image_bytes: quota.image_bytes,
            volumes: quota.volumes,
            volume_bytes: quota.volume_bytes,
            rates: convert::rates::message(quota.rates),
        }),
        used: Some(Usage {
            vms: used.vms,
            cpus: used.cpus,
            memory_bytes: used.memory_bytes,
            disk_bytes: used.disk_bytes,
            snapshots: used.snapshots,
            images: used.images,
            snapshot_bytes: state.snapshot_bytes_of(owner),
            image_bytes: state.image_bytes_of(owner),
            volumes: state.volumes.count_of(owner),
            volume_bytes: state.volume_bytes_of(owner),
        }),
    }
}

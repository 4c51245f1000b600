//! Leases, and how long VMs and snapshots are kept.

use std::time::Duration;

use common::cluster::clock::timestamp;
use domain::{
    CreateLease, EndLease, LeaseId, Life, ObjectId, ObjectName, RenewLease, Response as Outcome,
    SetLife, SetLock, State, VmId, names,
};
use futures::future::join_all;
use proto::v1::{
    CreateLeaseRequest, EndLeaseRequest, EndLeaseResponse, Keep, Lease, ListLeasesRequest,
    ListLeasesResponse, RenewLeaseRequest, SetKeepRequest, SetKeepResponse, SetLockRequest,
    keep::HowLong, lease_service_server::LeaseService, set_keep_request::Object,
};
use tokio::time::Instant;
use tonic::{Request, Status};
use ulid::Ulid;

use crate::{
    calls::{
        call::{asked, for_owner, request_key, unexpected},
        cluster_access::ClusterAccess,
        completion::wait_until_purged,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Longest wait for a lock in one call.
const LOCK_WAIT: Duration = Duration::from_secs(20);

from_node! {
    /// Implements `LeaseService`.
    LeaseApi {
        cluster: ClusterAccess,
    }
}

impl LeaseService for LeaseApi {
    async fn create_lease(&self, request: Request<CreateLeaseRequest>) -> Result<Lease, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let key = request_key(&request, |request| &mut request.request_id);
        let command = CreateLease {
            id: LeaseId(Ulid::generate().0),
            ttl: request.ttl_ms,
        }
        .into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;
        self.lease_message(outcome)
    }

    async fn renew_lease(&self, request: Request<RenewLeaseRequest>) -> Result<Lease, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();

        let command = RenewLease {
            lease: request.lease,
        }
        .into();
        let outcome = self
            .cluster
            .change_repeatable(&by, command, deadline)
            .await?;
        self.lease_message(outcome)
    }

    async fn set_lock(&self, request: Request<SetLockRequest>) -> Result<Lease, Status> {
        let (by, deadline) = asked(&request)?;
        let SetLockRequest { lease, lock, wait } = request.into_inner();
        if wait && let Ok((id, _)) = names::lease(&self.cluster.state(), &by, &lease) {
            let until = deadline.min(Instant::now() + LOCK_WAIT);
            self.cluster
                .wait_for(until, |state| state.can_lock(id, &lock).then_some(()))
                .await;
        }

        let command = SetLock {
            lease,
            lock: Some(lock).filter(|name| !name.is_empty()),
        }
        .into();
        self.lease_message(
            self.cluster
                .change_repeatable(&by, command, deadline)
                .await?,
        )
    }

    async fn end_lease(
        &self,
        request: Request<EndLeaseRequest>,
    ) -> Result<EndLeaseResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);

        let before = self.cluster.read(deadline).await?;
        let command = EndLease {
            lease: request.lease,
        }
        .into();
        let ended = match self.cluster.change(&by, key, command, deadline).await? {
            Outcome::EndedLease(id) => id,
            other => return Err(unexpected(other).into()),
        };

        let vms: Vec<VmId> = before.vms.leased(ended).collect();
        let purges = vms
            .iter()
            .map(|vm| wait_until_purged(&self.cluster, ObjectId::Vm(*vm), deadline));
        let purged = join_all(purges).await;
        Ok(EndLeaseResponse {
            vms: vms.len() as u32,
            pending: purged.iter().filter(|is_purged| !**is_purged).count() as u32,
        })
    }

    async fn list_leases(
        &self,
        request: Request<ListLeasesRequest>,
    ) -> Result<ListLeasesResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let leases = state.leases.iter();
        let visible = leases.filter(|(_, lease)| by.sees(&lease.owner));
        let leases = visible.filter_map(|(id, _)| message(&state, *id)).collect();
        Ok(ListLeasesResponse { leases })
    }

    async fn set_keep(&self, request: Request<SetKeepRequest>) -> Result<SetKeepResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let key = request_key(&request, |request| &mut request.request_id);
        let lifetime = lifetime(&self.cluster, request.keep.as_ref())?;
        let object = match request.object {
            Some(Object::Vm(name)) => ObjectName::Vm(name),
            Some(Object::Snapshot(name)) => ObjectName::Snapshot(name),
            None => return Err(invalid("object", "name a VM or a snapshot").into()),
        };

        let command = SetLife {
            object,
            life: lifetime,
        }
        .into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;

        let state = self.cluster.state();
        let lifetime = match outcome {
            Outcome::Vm(id) => state.vms.get(&id).map(|vm| vm.life),
            Outcome::Snapshot(id) => state.snapshots.get(&id).map(|snapshot| snapshot.life),
            other => return Err(unexpected(other).into()),
        };
        // The object may have been deleted meanwhile.
        let (expires_at, _) = convert::lifetime(lifetime.unwrap_or_default());
        Ok(SetKeepResponse { expires_at })
    }
}

impl LeaseApi {
    fn lease_message(&self, outcome: Outcome) -> Result<Lease, Status> {
        let Outcome::Lease(id) = outcome else {
            return Err(unexpected(outcome).into());
        };
        let found = message(&self.cluster.state(), id);
        found.ok_or_else(|| Status::not_found(format!("lease {id} has ended")))
    }
}

/// Converts a request's `keep` to a lifetime.
pub(crate) fn lifetime(cluster: &ClusterAccess, keep: Option<&Keep>) -> Result<Life, ApiError> {
    match keep.and_then(|keep| keep.how_long.as_ref()) {
        None => Ok(Life::Unbounded),
        Some(HowLong::TtlMs(ttl)) => Ok(Life::Until(cluster.now().saturating_add(*ttl))),
        Some(HowLong::Lease(id)) => {
            let id = id.parse().map_err(|_| ApiError::InvalidField {
                field: "keep.lease",
                problem: format!("{} is not a lease's id", names::shown(id)),
            })?;
            Ok(Life::Leased(id))
        }
    }
}

fn message(state: &State, id: LeaseId) -> Option<Lease> {
    let lease = state.leases.get(&id)?;
    Some(Lease {
        id: id.to_string(),
        owner: lease.owner.clone(),
        ttl_ms: lease.ttl,
        expires_at: Some(timestamp(lease.expires_at)),
        created_at: Some(timestamp(lease.created_at)),
        vms: state.vms.leased(id).count() as u32,
    })
}

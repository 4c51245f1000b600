//! The parts of `EgressService` that only a VM's own node can do, and how other nodes ask for them.

use std::sync::Arc;

use domain::{Phase, Vm, VmId};
use proto::peer::{EnforceEgressRequest, ReadJournalRequest, ReadJournalResponse};
use tokio::time::Instant;
use tonic::Status;
use vms::{
    Vms,
    egress::{Egress, ProxyError, can_answer, trust},
    guest::identity,
};

use crate::{calls::cluster_access::ClusterAccess, convert, errors::ApiError, parts::from_node};

from_node! {
    /// Reaches the egress proxy of a VM's node.
    EgressNode {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
        egress: Arc<Egress>,
    }
}

fn unavailable(error: ProxyError) -> Status {
    Status::unavailable(error.to_string())
}

fn not_enforced(vm: &Vm, problem: &str) -> ApiError {
    ApiError::WorkFailed(format!(
        "the policy of VM {} is stored, but {problem}",
        vm.name
    ))
}

impl EgressNode {
    /// Returns when a VM's node enforces the latest policy.
    pub(crate) async fn enforce(&self, vm: &Vm, deadline: Instant) -> Result<(), Status> {
        if matches!(vm.phase, Phase::Stopped | Phase::Failed | Phase::Suspended) {
            return Ok(());
        }
        if vm.node == self.cluster.here() {
            return self.enforce_here(vm.id, deadline).await;
        }
        let mut client = self.cluster.client(&self.cluster.state(), vm.node).await?;
        client
            .enforce_egress(EnforceEgressRequest {
                vm: vm.id.to_string(),
            })
            .await
            .map(drop)
    }

    pub(crate) async fn enforce_here(&self, id: VmId, deadline: Instant) -> Result<(), Status> {
        let state = self.cluster.read(deadline).await?;
        self.egress.enforce().await.map_err(unavailable)?;
        let (Some(vm), Some(handle)) = (state.vms.get(&id), self.vms.get(id)) else {
            return Ok(());
        };

        if can_answer(&handle)
            && let Some(certificate) = identity::egress_authority(&state, vm)
        {
            trust(&handle, certificate).await.map_err(|cause| {
                let problem =
                    format!("its guest has not installed the authority for header rules: {cause}");
                not_enforced(vm, &problem)
            })?;
        }
        Ok(())
    }

    pub(crate) async fn journal(
        &self,
        vm: &Vm,
        after_us: u64,
    ) -> Result<ReadJournalResponse, Status> {
        if vm.node == self.cluster.here() {
            return self.journal_here(vm.id, after_us).await;
        }
        let mut client = self.cluster.client(&self.cluster.state(), vm.node).await?;
        let request = ReadJournalRequest {
            vm: vm.id.to_string(),
            after_us,
        };
        Ok(client.read_journal(request).await?.into_inner())
    }

    pub(crate) async fn journal_here(
        &self,
        vm: VmId,
        after_us: u64,
    ) -> Result<ReadJournalResponse, Status> {
        let entries = self
            .egress
            .connections(vm, after_us)
            .await
            .map_err(unavailable)?;
        Ok(ReadJournalResponse {
            last_us: entries.last().map_or(after_us, |last| last.at_us),
            connections: entries
                .into_iter()
                .map(convert::egress::connection)
                .collect(),
        })
    }
}

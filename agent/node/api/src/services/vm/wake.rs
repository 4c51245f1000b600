//! Resumes sleeping VMs for the calls that need them.

use std::sync::Arc;

use domain::{Actor, Millis, Power, ServingChange, SetServing, State, VmId, names};
use tokio::time::Instant;
use vms::activity::Activity;

use super::{suspended::until_stranded, transitions::Transitions};
use crate::{
    calls::{call::new_request_key, cluster_access::ClusterAccess},
    errors::ApiError,
    parts::from_node,
};

/// Shortest time-out of a sandbox that a request has resumed, as with E2B. A shorter one could pass during the request.
const MIN_TIMEOUT: Millis = 300_000;

from_node! {
    /// Resumes sleeping VMs.
    Waker {
        cluster: ClusterAccess,
        activity: Arc<Activity>,
        transitions: Transitions,
    }
}

impl Waker {
    /// Resumes a VM if it sleeps or is falling asleep. Acts for the VM's owner, who has asked for this.
    ///
    /// On the VM's own node, this also starts the idle time anew, so the VM is still awake for the caller.
    pub(crate) async fn wake(&self, id: VmId, deadline: Instant) -> Result<(), ApiError> {
        let cluster = &self.cluster;
        if !cluster
            .state()
            .vms
            .get(&id)
            .is_some_and(|vm| vm.serving.wakes())
        {
            return Ok(());
        }

        tokio::select! {
            woken = self.resume_if_asleep(id, deadline) => woken,
            stranded = until_stranded(cluster, id) => Err(stranded),
        }
    }

    async fn resume_if_asleep(&self, id: VmId, deadline: Instant) -> Result<(), ApiError> {
        let cluster = &self.cluster;
        let usage = self.activity.of(id);
        let _only_caller = usage.turn().await;
        let settled = cluster.wait_for(deadline, |state| {
            (!state.is_switching(id)).then(|| owner_of_sleeper(state, id))
        });
        let owner = settled.await.ok_or_else(|| ApiError::Pending {
            what: "the VM's suspension or resumption".to_owned(),
            operation: None,
        })?;
        let Some(owner) = owner else { return Ok(()) };

        self.extend_timeout(&owner, id, deadline).await?;
        let queue_ms = cluster.state().sandbox(id).map_or(0, |_| gateway::QUEUE_MS);
        let Err(error) = self
            .transitions
            .resume_suspended(
                &owner,
                new_request_key(),
                &id.to_string(),
                false,
                queue_ms,
                deadline,
            )
            .await
        else {
            return Ok(());
        };

        // Another node, or a user, may have been first.
        let is_awake = cluster.wait_for(deadline, |state| {
            (!state.is_switching(id)).then(|| owner_of_sleeper(state, id).is_none())
        });
        match is_awake.await {
            Some(true) => Ok(()),
            _ => Err(error),
        }
    }

    /// Gives a sandbox that requests resume a time-out of at least [`MIN_TIMEOUT`].
    async fn extend_timeout(
        &self,
        owner: &Actor,
        id: VmId,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        let is_short = self
            .cluster
            .state()
            .sandbox(id)
            .is_some_and(|sandbox| sandbox.resumes && sandbox.timeout < MIN_TIMEOUT);
        if is_short {
            let command = SetServing {
                vm: id.to_string(),
                change: ServingChange::Timeout(MIN_TIMEOUT),
            };
            self.cluster
                .change(owner, new_request_key(), command.into(), deadline)
                .await?;
        }
        Ok(())
    }

    /// Like [`Waker::wake`], for a VM that a user names. An unknown name is left to the caller's own checks.
    pub(crate) async fn wake_named(
        &self,
        by: &Actor,
        vm: &str,
        deadline: Instant,
    ) -> Result<(), ApiError> {
        match names::vm(&self.cluster.state(), by, vm) {
            Ok(vm) => self.wake(vm.id, deadline).await,
            Err(_) => Ok(()),
        }
    }
}

/// Returns the owner of a suspended VM, unless the VM rests because its node is drained, was paused without memory, or has
/// a newer state than a restored backup.
fn owner_of_sleeper(state: &State, id: VmId) -> Option<Actor> {
    let vm = state.vms.get(&id)?;
    (vm.power == Power::Suspended
        && vm.rests_from.is_none()
        && !vm.serving.boots_on_resume()
        && state.blocking_gap(vm).is_none())
    .then(|| Actor::user(&vm.ownership.owner))
}

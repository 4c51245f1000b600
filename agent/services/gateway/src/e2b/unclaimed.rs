//! Deletes new sandboxes whose ids never reach a client, because the client has gone or the call has failed.

use std::sync::Arc;

use domain::{OperationState, State, Vm};
use proto::v1::{
    CancelOperationRequest, DeleteVmRequest, operation_service_client::OperationServiceClient,
    vm_service_client::VmServiceClient,
};
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::{
    caller::{Caller, change},
    limits::RETRY_TIMEOUT,
};

/// The sandboxes of one request. They are deleted when this value is dropped without [`Unclaimed::claim`].
pub struct Unclaimed {
    caller: Caller,
    /// The name of the sandbox, or the prefix of the names of several.
    name: String,
    is_claimed: bool,
}

impl Unclaimed {
    pub fn new(caller: &Caller, name: String) -> Self {
        Self {
            caller: caller.clone(),
            name,
            is_claimed: false,
        }
    }

    /// Keeps the sandboxes.
    pub fn claim(&mut self) {
        self.is_claimed = true;
    }
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if self.is_claimed {
            return;
        }
        let caller = self.caller.clone();
        let name = std::mem::take(&mut self.name);
        tokio::spawn(async move {
            if let Err(status) = delete(&caller, &name).await {
                tracing::warn!(
                    name,
                    %status,
                    "cannot delete a sandbox that no client knows; it stays until its time-out"
                );
            }
        });
    }
}

async fn delete(caller: &Caller, name: &str) -> Result<(), Status> {
    let owner = &caller.user.owner;
    let mut published = caller.agent.published();

    // The request may still be on its way into the log.
    let created = published.wait_for(|now| !named(&now.view, owner, name).is_empty());
    drop(timeout(RETRY_TIMEOUT, created).await);
    let vms = named(&caller.agent.state(), owner, name);

    // A cancelled fork does not take the turn of a request that somebody waits for.
    if let Some(operation) = vms.first().and_then(|vm| vm.operation) {
        let request = CancelOperationRequest {
            operation: operation.to_string(),
            ..Default::default()
        };
        change!(caller, OperationServiceClient::cancel_operation, request).await?;
        let ended = published.wait_for(|now| {
            now.view
                .operations
                .get(&operation)
                .is_none_or(|fork| fork.state != OperationState::Open)
        });
        drop(timeout(RETRY_TIMEOUT, ended).await);
    }

    for vm in vms {
        let request = DeleteVmRequest {
            vm: vm.id.to_string(),
            force: true,
            ..Default::default()
        };
        if let Err(status) = change!(caller, VmServiceClient::delete_vm, request).await
            && status.code() != Code::NotFound
        {
            return Err(status);
        }
    }
    Ok(())
}

/// The VMs `NAME` and `NAME-NUMBER`.
fn named(state: &State, owner: &str, name: &str) -> Vec<Arc<Vm>> {
    let numbered = state
        .vms
        .numbers_of(owner, name)
        .map(|number| format!("{name}-{number}"));
    numbered
        .chain([name.to_owned()])
        .filter_map(|name| state.vms.named(owner, &name).cloned())
        .collect()
}

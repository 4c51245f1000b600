//! Announces operations to their nodes, proposes them, and waits for their end.

use std::{sync::Arc, time::Duration};

use common::tasks::TaskTracker;
use control::operations::{ExpectedChildren, Operations, Parent};
use domain::{
    Actor, CaptureMode, Command, Millis, NodeId, ObjectKind, Operation, OperationId,
    OperationState, Rejection, Response as Outcome,
};
use proto::peer::PrepareForkRequest;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::{call::unexpected, cluster_access::ClusterAccess};
use crate::{
    errors::{ApiError, failure},
    parts::from_node,
};

/// Lifetime of an operation. It fails if its node is unreachable for longer.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

from_node! {
    /// Sees operations through.
    Coordinator {
        cluster: ClusterAccess,
        operations: Arc<Operations>,
        tasks: TaskTracker,
    }
}

impl Coordinator {
    /// Returns the time at which an operation that starts now expires.
    pub(crate) fn expiry(&self) -> Millis {
        self.cluster.now() + OPERATION_TIMEOUT.as_millis() as Millis
    }

    /// Notifies `node` of a fork with a known `source`. `children` are the children on that node.
    pub(crate) fn prepare(
        &self,
        node: NodeId,
        operation: OperationId,
        source: Parent,
        children: ExpectedChildren,
        mode: CaptureMode,
    ) -> oneshot::Receiver<Instant> {
        let (notified, when) = oneshot::channel();
        if node == self.cluster.here() {
            self.operations.prepare(operation, source, children, mode);
            // Sending cannot fail: the receiver is returned below.
            let _kept = notified.send(Instant::now());
            return when;
        }

        let peers = Arc::clone(&self.cluster.peers);
        let request = PrepareForkRequest {
            operation: operation.to_string(),
            source: match source {
                Parent::Vm(vm) => vm.to_string(),
                Parent::Snapshot(snapshot) => format!("@{snapshot}"),
            },
            children: children.numbers,
            owner: children.owner.unwrap_or_default(),
            mode: match mode {
                CaptureMode::Auto => proto::v1::CaptureMode::Auto,
                CaptureMode::Paused => proto::v1::CaptureMode::Paused,
                CaptureMode::Live => proto::v1::CaptureMode::Live,
            }
            .into(),
        };

        self.tasks.spawn(async move {
            let Ok(mut client) = peers.client(node).await else {
                return;
            };
            match timeout(Duration::from_secs(2), client.prepare_fork(request)).await {
                // The caller may have stopped waiting.
                Ok(Ok(_)) => drop(notified.send(Instant::now())),
                Ok(Err(status)) => {
                    tracing::debug!(%status, "could not notify a node early of a fork")
                }
                Err(_) => tracing::debug!(node, "timed out while notifying a node early of a fork"),
            }
        });
        when
    }

    /// Waits until an operation has ended. Returns it if it is complete, else the error.
    pub(crate) async fn wait_for_end(
        &self,
        id: OperationId,
        deadline: Instant,
    ) -> Result<Arc<Operation>, ApiError> {
        let ended = self
            .cluster
            .wait_for(deadline, |state| match state.operations.get(&id) {
                Some(operation) if operation.state == OperationState::Open => None,
                other => Some(other.cloned()),
            });
        let ended = self.cluster.unless_lost(ended, |state, node| {
            let found = state.operations.get(&id);
            found.is_some_and(|operation| state.has_part(operation, node))
        });
        let Some(found) = ended.await? else {
            return Err(ApiError::Pending {
                what: format!("operation {id}"),
                operation: Some(id),
            });
        };

        let operation = found.ok_or_else(|| Rejection::NotFound {
            kind: ObjectKind::Operation,
            name: id.to_string(),
        })?;
        match &operation.state {
            OperationState::Failed {
                cancelled: true, ..
            } => Err(ApiError::Cancelled),
            OperationState::Failed { reason, cause, .. } => Err(failure::error(reason, *cause)),
            OperationState::Open | OperationState::Complete => Ok(operation),
        }
    }

    /// Proposes `change`, and waits for the end of its operation, which has one result. Returns an error if the result
    /// is one.
    pub(crate) async fn run_operation(
        &self,
        by: &Actor,
        key: domain::RequestKey,
        change: Command,
        deadline: Instant,
    ) -> Result<Arc<Operation>, ApiError> {
        let committed = self.cluster.change(by, key, change, deadline).await?;
        self.wait_for_result(committed, deadline).await
    }

    /// Like [`Self::run_operation`], for an operation that is committed.
    pub(crate) async fn wait_for_result(
        &self,
        committed: Outcome,
        deadline: Instant,
    ) -> Result<Arc<Operation>, ApiError> {
        let id = match committed {
            Outcome::Operation(id) => id,
            other => return Err(unexpected(other)),
        };
        let ended = self.wait_for_end(id, deadline).await?;
        match ended.results.get(&0) {
            Some(result) if !result.error.is_empty() => {
                Err(failure::error(&result.error, result.cause))
            }
            _ => Ok(ended),
        }
    }
}

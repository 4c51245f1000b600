//! This node's side of a [tentative](domain::Operation::tentative) resume: claims it, or passes it on.
//!
//! A suspended VM can resume on any node that gets its snapshot. To keep the guest from running twice, the node commits
//! `ClaimResume` before it sends `cont`, unless the resume names no candidates, and so is bound to the VM's own node.
//!
//! - Before the claim, the node can pass the resume on with `ReassignResume`, as the leader does if the node goes offline. A
//!   late claim is refused. The node must not use `FailOperation` here, which could hit the next node's guest.
//! - After the claim, the guest may be running, so only this node can end the operation.

use domain::{ClaimResume, OperationId, ReassignResume};
use os::failpoint;
use storage::{errors::StorageError, transfer::FetchFailure};
use vms::errors::OperationError;

use super::job::{Job, Services};

/// Fails if the resume was reassigned while it waited for its turn, or has expired or been cancelled.
pub(super) fn check_due(job: &Job<'_>) -> Result<(), OperationError> {
    let cluster = &job.services.cluster;
    if job.operation.node != cluster.here() {
        return Err(OperationError::EndedElsewhere);
    }
    if !job.operation.is_tentative() {
        return Ok(());
    }

    if cluster.now() > job.operation.expires_at {
        return Err(OperationError::Expired);
    }
    job.check_cancelled()
}

/// Makes sure that no other node resumes the VM. The guest must not run before this has succeeded.
pub(super) async fn claim(job: &Job<'_>) -> Result<(), OperationError> {
    if !job.operation.is_tentative() {
        return Ok(());
    }
    job.check_cancelled()?;

    let cluster = &job.services.cluster;
    let claim = ClaimResume {
        operation: job.operation.id,
        node: cluster.here(),
    };
    failpoint::reached("resume.unclaimed");
    cluster
        .report(claim.into())
        .await
        .ok_or(OperationError::AgentEnds)??;
    failpoint::reached("resume.claimed");
    Ok(())
}

/// True if this node has claimed a resume. Only then may it report a result: the resume may be another node's by now.
pub(super) fn is_claimed(services: &Services, id: OperationId) -> bool {
    let state = services.cluster.state();
    let operation = state.operations.get(&id);
    operation.is_some_and(|operation| {
        operation.node == services.cluster.here() && operation.tentative.is_none()
    })
}

/// Lets another node attempt a resume that has failed here before its claim.
pub(super) async fn pass_on(services: &Services, operation: OperationId, problem: &OperationError) {
    let cluster = &services.cluster;
    let mut candidates = cluster.candidates(None);
    match problem {
        // Other nodes would wait for the same sources.
        OperationError::Storage(error) if lacks_source(error) => candidates.clear(),
        OperationError::NoRoom(_)
        | OperationError::NoUser(_)
        | OperationError::Incompatible(_)
        | OperationError::OnlyDiskUsable(_) => {}
        // The files here may be damaged. Without another copy, the VM must stay with its disk.
        _ => candidates.retain(|candidate| candidate.node != cluster.here()),
    }

    let reason = problem.reason();
    tracing::warn!(%operation, reason, "cannot resume a VM on this node");
    let command = ReassignResume {
        operation,
        from: cluster.here(),
        reason,
        is_offline: false,
        candidates,
    };
    cluster.report(command.into()).await;
}

fn lacks_source(error: &StorageError) -> bool {
    match error {
        StorageError::FetchFailure(FetchFailure::NoSource { .. }) => true,
        StorageError::Image { source, .. } => lacks_source(source),
        _ => false,
    }
}

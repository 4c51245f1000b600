//! Claims the [tentative](domain::Vm::tentative) children of a fork for this node.
//!
//! The leader gives the children of a silent node to another one. But a silent node may only be slow, and about to start
//! them. Both sides therefore go through the log, which puts them in an order:
//!
//! | first in the log | then |
//! |---|---|
//! | This node's `ClaimVms` | The children are no longer tentative. The leader leaves them here, even if the node is lost |
//! | The leader's `ReassignVms` | The claim finds nothing. This node ends its loaded processes, whose guests have never run |
//!
//! So no guest runs twice. The commit takes a round trip, which a fork hides behind the loading of its children.

use domain::{ClaimVms, OperationId};
use os::failpoint;
use vms::errors::OperationError;

use super::job::{Job, Services, open_children, open_operation};

/// Makes sure that no other node starts the children of `job`. Their guests must not run before this has succeeded.
pub(super) async fn before_start(job: &Job<'_>) -> Result<(), OperationError> {
    let numbers = job.children();
    let mut children = numbers.iter().filter_map(|number| job.child(*number));
    if !children.any(|child| child.tentative.is_some()) {
        return Ok(());
    }

    failpoint::reached("fork.unclaimed");
    let claimed = job
        .unless_cancelled(children_here(job.services, job.operation.id))
        .await?;
    failpoint::reached("fork.claimed");

    let state = job.services.cluster.state();
    let is_deleted = |number: u32| !state.vms.contains_key(&job.operation.id.child(number));
    if numbers
        .iter()
        .all(|number| claimed.contains(number) || is_deleted(*number))
    {
        Ok(())
    } else {
        Err(OperationError::Reassigned)
    }
}

/// Claims the children of a fork that wait for this node. Returns the numbers of those whose results only this node can
/// report from now on.
pub(super) async fn children_here(services: &Services, id: OperationId) -> Vec<u32> {
    let cluster = &services.cluster;
    loop {
        let state = cluster.state();
        let Some(operation) = open_operation(&state, id) else {
            return Vec::new();
        };

        let numbers = open_children(services, &state, operation);
        let mut vms = Vec::from_iter(numbers.iter().map(|number| id.child(*number)));
        vms.retain(|vm| state.vms.get(vm).is_some_and(|vm| vm.tentative.is_some()));
        if vms.is_empty() {
            return numbers;
        }

        let claim = ClaimVms {
            node: cluster.here(),
            vms,
        };
        if cluster.report(claim.into()).await != Some(Ok(())) {
            return Vec::new();
        }
    }
}

//! Finds a VM again after it has moved. Commands that follow a VM's process (console, logs)
//! continue with its new process.

use std::time::Duration;

use proto::v1::{GetVmRequest, Vm, VmState};
use tokio::time::{Instant, sleep};

use crate::context::Context;
use client::{
    ask,
    failure::{Failure, FailureKind},
};

/// Time limit for a moved VM to run on its new node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two queries of the VM.
const PAUSE: Duration = Duration::from_millis(50);

/// A VM, and the node where it was last seen.
#[derive(Debug)]
pub(crate) struct Followed {
    /// The VM's id. The name may belong to another VM by now.
    pub(crate) id: String,
    name: String,
    node: String,
}

impl Followed {
    /// Looks up a VM by name or id.
    pub(crate) async fn of(context: &Context, vm: &str) -> Result<Self, Failure> {
        let found = get(context, vm).await?;
        Ok(Self {
            id: found.id,
            name: found.name,
            node: found.node,
        })
    }

    /// Returns whether the VM's process ended because the VM moved. If so, its new process runs
    /// when this returns.
    pub(crate) async fn has_moved(&mut self, context: &Context) -> Result<bool, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let found = match get(context, &self.id).await {
                Ok(found) => found,
                // The VM was deleted, or the caller may no longer see it. Both end the command.
                Err(failure) if failure.kind == FailureKind::Refused => return Ok(false),
                Err(failure) => return Err(failure),
            };
            if found.node == self.node || Instant::now() >= deadline {
                return Ok(false);
            }
            if matches!(found.state(), VmState::Running | VmState::Paused) {
                eprint!("{} has moved to {}\r\n", self.name, found.node);
                self.node = found.node;
                return Ok(true);
            }
            sleep(PAUSE).await;
        }
    }
}

async fn get(context: &Context, vm: &str) -> Result<Vm, Failure> {
    let request = GetVmRequest { vm: vm.to_owned() };
    let reach = context.reach()?;
    ask!(reach, vms.get_vm, request.clone())
}

//! Waits until a VM reaches a requested condition. The condition is checked in the current state first, then after each
//! change: nothing that is already true is missed.

use std::{sync::Arc, time::Duration};

use common::cluster::peers::PeerClient;
use domain as model;
use domain::{Actor, ObjectKind, Phase, Rejection, VmId, names};
use proto::{
    peer::{WaitGuestRequest, WaitGuestResponse},
    v1::{Vm, WaitFor, WaitVmRequest},
};
use tokio::time::{Instant, sleep, timeout_at};
use trust::audit;
use vms::{
    Vms,
    guest::{
        Guest, GuestUnreachable,
        wait::{self, Waited},
    },
};

use super::observe::Observer;
use crate::{
    calls::cluster_access::ClusterAccess,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Longest time that a caller can wait: guests may work for days.
pub const LONGEST: Duration = Duration::from_secs(30 * 24 * 3600);

/// Time to wait for a guest before the VM's state is checked again.
pub const TURN: Duration = Duration::from_secs(2);
/// Pause before a node that could not wait is asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// Checks a VM: `Ok` if the condition is met, `Err` if it can never be met, `None` if neither is known yet.
type Met = fn(&model::Vm) -> Option<Result<(), ApiError>>;

from_node! {
    /// Waits for VMs and their guests.
    Waiter {
        cluster: ClusterAccess,
        vms: Arc<Vms>,
        observer: Observer,
    }
}

impl Waiter {
    pub(crate) async fn wait(
        &self,
        by: &Actor,
        request: WaitVmRequest,
        deadline: Instant,
    ) -> Result<Vm, ApiError> {
        let ports = 1..=u32::from(u16::MAX);
        let (met, inside): (Met, _) = match request.until() {
            WaitFor::Running => (runs, None),
            WaitFor::Exit => (has_ended, None),
            WaitFor::Ready => (runs, Some(0)),
            WaitFor::Port if ports.contains(&request.port) => (runs, Some(request.port)),
            WaitFor::Port => return Err(invalid("port", "must be 1 to 65535")),
            WaitFor::Unspecified => {
                let problem = "must be running, ready, exit or port";
                return Err(invalid("until", problem));
            }
        };

        audit::about(|| format!("VM {}", request.vm));
        let id = names::vm(&*self.cluster.read(deadline).await?, by, &request.vm)?.id;
        loop {
            let vm = self.wait_in_state(by, &request, id, met, deadline).await?;
            let Some(port) = inside else { return Ok(vm) };
            // If the VM or its node's agent ends meanwhile, check the replicated state again.
            if self.wait_in_guest(id, &vm.name, port, deadline).await? {
                return self
                    .observer
                    .message_of(&self.cluster.state(), by, id)
                    .await;
            }
        }
    }

    /// Waits for a condition in the replicated state.
    async fn wait_in_state(
        &self,
        by: &Actor,
        request: &WaitVmRequest,
        id: VmId,
        met: Met,
        deadline: Instant,
    ) -> Result<Vm, ApiError> {
        let waited = self.cluster.wait_for(deadline, |state| {
            let vm = state.vms.get(&id);
            // The VM may have been deleted, or may not be shared with the caller any more.
            let Some(vm) = vm.filter(|vm| vm.ownership.is_seen_by(by)) else {
                return Some(Err(ApiError::from(Rejection::NotFound {
                    kind: ObjectKind::Vm,
                    name: request.vm.clone(),
                })));
            };
            Some(met(vm)?.map(|()| Arc::clone(state)))
        });
        match waited.await {
            // Use the state in which the condition was met: a newer one may already differ.
            Some(state) => self.observer.message_of(&*state?, by, id).await,
            None => Err(ApiError::Pending {
                what: format!("the wait for VM {:?}", request.vm),
                operation: None,
            }),
        }
    }

    /// Waits for at most [`TURN`] for a condition inside a running VM. Returns false if it was not met: the caller must
    /// then check that the VM still runs.
    pub(crate) async fn wait_in_guest(
        &self,
        id: VmId,
        name: &str,
        port: u32,
        deadline: Instant,
    ) -> Result<bool, ApiError> {
        if Instant::now() >= deadline {
            return Err(ApiError::Pending {
                what: format!("the wait for VM {name:?}"),
                operation: None,
            });
        }
        let state = self.cluster.state();
        let Some(vm) = state.vms.get(&id) else {
            return Ok(false);
        };

        let waited = if vm.node == self.cluster.here() {
            in_guest(self, id, port, deadline.min(Instant::now() + TURN)).await
        } else {
            let client = self.cluster.client(&state, vm.node).await?;
            in_remote_guest(client, id, port, deadline).await
        };

        let problem = match waited {
            Waited::Met => return Ok(true),
            Waited::Open => return Ok(false),
            Waited::Never(why) => GuestUnreachable::Unsound(why),
            Waited::Absent => GuestUnreachable::Absent,
        };
        Err(ApiError::Guest {
            vm: name.to_owned(),
            problem,
        })
    }

    /// Waits until the guest has applied the settings of its first boot, which includes all of cloud-init, or until the
    /// VM has ended. Returns false if the guest has no agent.
    pub(crate) async fn wait_for_first_boot(
        &self,
        id: VmId,
        deadline: Instant,
    ) -> Result<bool, ApiError> {
        loop {
            let state = self.cluster.state();
            let vm = state.vms.get(&id);
            let Some(vm) = vm.filter(|vm| !matches!(vm.phase, Phase::Stopped | Phase::Failed))
            else {
                return Ok(true);
            };
            match self.wait_in_guest(id, &vm.name, 0, deadline).await {
                Ok(false) => {}
                // This node must know which steps have failed.
                Ok(true) => return self.cluster.read(deadline).await.map(|_| true),
                Err(ApiError::Guest { .. }) => return Ok(false),
                Err(other) => return Err(other),
            }
        }
    }
}

/// Waits for a condition inside a VM on this node: see `WaitGuestRequest`.
pub(crate) async fn in_guest(waiter: &Waiter, vm: VmId, port: u32, deadline: Instant) -> Waited {
    let Some(handle) = waiter.vms.get(vm).filter(|handle| handle.pid() != 0) else {
        sleep(PAUSE).await;
        return Waited::Open;
    };
    match port {
        _ if handle.guest().is_absent() => Waited::Absent,
        0 => match wait::settled(handle.guest(), deadline).await {
            Waited::Met => steps_reported(waiter, vm, handle.guest(), deadline).await,
            other => other,
        },
        port => wait::listens(handle.guest(), port, deadline).await,
    }
}

/// Asks another node to run [`in_guest`].
async fn in_remote_guest(mut client: PeerClient, vm: VmId, port: u32, deadline: Instant) -> Waited {
    let request = WaitGuestRequest {
        vm: vm.to_string(),
        port,
    };
    match timeout_at(deadline, client.wait_guest(request)).await {
        Ok(Ok(answer)) => match answer.into_inner() {
            WaitGuestResponse { absent: true, .. } => Waited::Absent,
            WaitGuestResponse { never, .. } if !never.is_empty() => Waited::Never(never),
            WaitGuestResponse { met: true, .. } => Waited::Met,
            _ => Waited::Open,
        },
        Ok(Err(status)) => {
            tracing::debug!(%status, "a node could not wait for a guest; trying again");
            sleep(PAUSE).await;
            Waited::Open
        }
        Err(_) => Waited::Open,
    }
}

/// Waits until the replicated state has the steps that failed in a guest, so that the answer shows them.
async fn steps_reported(waiter: &Waiter, vm: VmId, guest: &Guest, deadline: Instant) -> Waited {
    let failed = guest.session().map(|session| session.failed_steps());
    let Some(failed) = failed.ok().filter(|failed| !failed.is_empty()) else {
        return Waited::Met;
    };
    let reported = waiter.cluster.wait_for(deadline, |state| {
        (state.vms.get(&vm)?.failed_steps == failed).then_some(Waited::Met)
    });
    reported.await.unwrap_or(Waited::Open)
}

fn runs(vm: &model::Vm) -> Option<Result<(), ApiError>> {
    match (vm.phase, vm.reported_boot == vm.boot) {
        (Phase::Running, true) => Some(Ok(())),
        (Phase::Failed, true) => Some(Err(crate::errors::failure::of_vm(vm))),
        _ => None,
    }
}

fn has_ended(vm: &model::Vm) -> Option<Result<(), ApiError>> {
    let ended = matches!(vm.phase, Phase::Stopped | Phase::Failed);
    (ended && vm.reported_boot == vm.boot).then_some(Ok(()))
}

#[cfg(test)]
mod tests {
    use domain::{ImageId, VmId, VmSource, VmSpec};

    use super::*;

    fn vm(phase: Phase, reported_boot: u64) -> model::Vm {
        let spec = VmSpec {
            image: ImageId(1),
            memory_bytes: 1 << 28,
            ..VmSpec::default()
        };
        model::Vm {
            phase,
            reported_boot,
            boot: 2,
            ..model::Vm::new(VmId(1), "a".into(), "ann", 1, spec, VmSource::Image, 0)
        }
    }

    #[test]
    fn what_was_reported_of_this_boot_counts() {
        let is = |met: Met, phase| met(&vm(phase, 2)).map(|result| result.is_ok());
        for (phase, running, exit) in [
            (Phase::Pending, None, None),
            (Phase::Running, Some(true), None),
            (Phase::Paused, None, None),
            (Phase::Restarting, None, None),
            (Phase::Suspended, None, None),
            (Phase::Stopped, None, Some(true)),
            (Phase::Failed, Some(false), Some(true)),
        ] {
            assert_eq!((is(runs, phase), is(has_ended, phase)), (running, exit));
            let before = vm(phase, 1);
            assert!(runs(&before).is_none() && has_ended(&before).is_none());
        }
    }

    #[test]
    fn a_vm_that_failed_says_why() {
        let failed = model::Vm {
            reason: "the guest's kernel panicked".into(),
            ..vm(Phase::Failed, 2)
        };
        let why = runs(&failed).unwrap().unwrap_err().to_string();
        assert!(why.contains("panicked"), "{why}");
    }
}

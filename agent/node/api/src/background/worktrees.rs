//! Deletes this node's machines of `fpagent dev` when their lifetimes are over, unless they have work that has not come back.
//!
//! Any program may write a file at any time, so only the guest can say that. The leader therefore lets none of them expire.

use std::time::Duration;

use domain::{Actor, Command, DeleteVm, Life, Millis, ObjectName, SetLife, Vm};
use guest::channel::message::Forward;
use os::ticks::next_tick;
use tokio::time::{Instant, timeout};
use tree::{
    LENGTH, Reply, Request,
    mirror::{MirrorRequest, SOCKET},
};
use vms::guest::{GuestUnreachable, connect};

use crate::{
    calls::cluster_access::Found,
    errors::ApiError,
    parts::from_node,
    services::guest::access::{Guests, guest},
};

/// Interval between two checks.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for each of these: to wake a guest, for its answer, and for a proposal.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How much longer a machine stays if it may have work, in milliseconds.
const POSTPONEMENT: Millis = 7 * 24 * 3_600_000;

from_node! {
    /// Ends the machines of worktrees that are no longer used.
    AbandonedWorktrees {
        guests: Guests,
    }
}

impl AbandonedWorktrees {
    /// Handles one machine at a time, because each may have to be woken.
    pub async fn run(self) {
        let cluster = &self.guests.cluster;
        cluster.catch_up().await;
        loop {
            next_tick(PAUSE).await;
            let state = cluster.state();
            let overdue = Vec::from_iter(state.overdue_worktrees(cluster.clock.cautious_now()));
            for vm in overdue.iter().filter_map(|id| state.vms.get(id)) {
                if vm.node == cluster.here() && self.guests.activity.turn_if_unused(vm.id).is_some()
                {
                    self.end_or_keep(vm).await;
                }
            }
        }
    }

    /// After a failure, the next check tries again.
    async fn end_or_keep(&self, vm: &Vm) {
        let cluster = &self.guests.cluster;
        let is_clean = self.is_clean(vm).await.unwrap_or_else(|error| {
            tracing::info!(vm = vm.name, %error, "keeping a worktree's machine, whose files are unknown");
            false
        });
        let command = if is_clean {
            Command::from(DeleteVm {
                vm: vm.id.to_string(),
                force: true,
            })
        } else {
            Command::from(SetLife {
                object: ObjectName::Vm(vm.id.to_string()),
                life: Life::Until(cluster.now() + POSTPONEMENT),
            })
        };

        // Each command of the user first renews the lifetime.
        let deadline = Instant::now() + TIMEOUT;
        let state = cluster.read(deadline).await;
        if state.is_ok_and(|state| state.vms.get(&vm.id).is_some_and(|now| now.life == vm.life)) {
            let owner = Actor::user(&vm.ownership.owner);
            let outcome = cluster
                .propose_for(&owner, None, command.clone(), deadline)
                .await;
            tracing::info!(
                vm = vm.name,
                ?command,
                ?outcome,
                "the lifetime of a worktree's machine is over"
            );
        }
    }

    async fn is_clean(&self, vm: &Vm) -> Result<bool, ApiError> {
        let found = Found {
            vm: vm.id,
            name: vm.name.clone(),
            node: vm.node,
        };
        let guest = guest(&self.guests, &found, Instant::now() + TIMEOUT).await?;
        let request = tree::encode(&Request::Mirror(MirrorRequest::ConfirmClean))
            .map_err(|error| ApiError::Internal(error.to_string()))?;

        let asking = async {
            let stream = connect(
                &guest,
                Forward {
                    host: SOCKET.to_owned(),
                    ..Forward::default()
                },
            )
            .await?;
            stream.send(0, request).await?;
            Ok(stream.take(0).await?.unwrap_or_default())
        };
        let reply = timeout(TIMEOUT, asking)
            .await
            .unwrap_or(Err(GuestUnreachable::Silent));
        let reply = reply.map_err(|problem| found.unheard(problem))?;
        // The confirmation is short, and is written at once.
        Ok(matches!(
            reply.get(LENGTH..).map(tree::decode),
            Some(Ok(Reply::Done))
        ))
    }
}

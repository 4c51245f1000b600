//! Chooses what clients ask for. They pay no attention to each other, so their requests collide.

use std::{sync::Arc, time::Duration};

use domain::{Life, OperationState, Power, State, Vm};
use proto::v1::{self, PowerAction, keep::HowLong, set_keep_request::Object, undo_request::Target};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    model::store,
    oracle::{LEASE_TTL, REQUEST_LABEL},
    requests::Request,
    runtime::{chance, time},
    sender::Sender,
    world::IMAGE,
};

/// With this many VMs, clients create no further ones.
const MAX_VMS: usize = 10;
const MAX_SNAPSHOTS: usize = 12;
pub const OWNERS: [&str; 2] = [domain::LOCAL_OWNER, "ann"];
const MIB: u64 = 1 << 20;

/// Returns a request, or `None` if the state has nothing that it could be about.
type Action = fn(&State) -> Option<Request>;

const ACTIONS: [(u64, Action); 26] = [
    (10, list),
    (4, protect),
    (4, create),
    (10, fork_vm),
    (8, fork_snapshot),
    (5, snapshot),
    (6, suspend),
    (8, resume),
    (4, set_power),
    (4, reset),
    (8, move_vm),
    (2, resize),
    (9, delete),
    (4, delete_snapshot),
    (2, replicate),
    (3, cancel),
    (1, drain),
    (3, uncordon),
    (3, prune),
    (1, cordon),
    (2, set_quota),
    (2, set_lifetime),
    (2, renew_lease),
    (1, end_lease),
    (2, enable_checkpoints),
    (3, undo),
];

/// The requests of one run.
#[derive(Clone)]
pub struct Workload(Vec<(u64, Action)>);

impl Workload {
    /// Each run has its own mix.
    pub fn new() -> Self {
        let weights = ACTIONS.map(|(weight, action)| (weight * chance::number(1..=4), action));
        Self(weights.to_vec())
    }

    /// Sends one request after the other until `stop`.
    pub async fn run_client(self, sender: Sender, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let state = sender.oracle.state();
            if let Some(request) = chance::weighted(&self.0).and_then(|action| action(&state)) {
                // Any request may fail. The oracle checks whether its outcome is true.
                let _outcome = sender.send(request).await;
            }
            sleep(chance::millis(2..=300)).await;
        }
    }
}

fn unique(prefix: &str) -> String {
    format!("{prefix}{}", chance::number(100_000_000..=999_999_999))
}

fn request_id() -> String {
    unique("r")
}

fn any_vm(state: &State) -> Option<&Arc<Vm>> {
    chance::pick(state.vms.values())
}

fn any_vm_that(state: &State, power: Power) -> Option<String> {
    let fitting = state.vms.values().filter(|vm| vm.power == power);
    let vm = chance::pick(fitting).or_else(|| any_vm(state))?;
    Some(vm.id.to_string())
}

fn any_snapshot(state: &State) -> Option<String> {
    chance::pick(state.snapshots.keys()).map(|id| format!("@{id}"))
}

fn any_node(state: &State) -> Option<String> {
    chance::pick(state.nodes.values()).map(|node| node.name.clone())
}

/// Leaves the choice to the cluster half of the time.
fn maybe_node(state: &State) -> String {
    if chance::one_in(2) {
        return String::new();
    }
    any_node(state).unwrap_or_default()
}

fn create(state: &State) -> Option<Request> {
    if state.vms.len() >= MAX_VMS {
        return None;
    }

    let restart = chance::pick([
        v1::RestartPolicy::Never,
        v1::RestartPolicy::OnFailure,
        v1::RestartPolicy::Always,
    ])?;
    let request = v1::CreateVmRequest {
        node: maybe_node(state),
        restart: restart.into(),
        owner: chance::pick(OWNERS)?.to_owned(),
        group: if chance::one_in(4) { "app" } else { "" }.to_owned(),
        ..creation(IMAGE)
    };
    Some(request.into())
}

pub fn creation(image: &str) -> v1::CreateVmRequest {
    let request_id = request_id();
    v1::CreateVmRequest {
        name: unique("vm"),
        image: image.to_owned(),
        network: Some(v1::Network {
            kind: v1::NetworkKind::None.into(),
            ..Default::default()
        }),
        labels: [(REQUEST_LABEL.to_owned(), request_id.clone())].into(),
        wait: true,
        request_id,
        ..Default::default()
    }
}

pub fn forks(source: String, count: u32) -> v1::ForkRequest {
    let request_id = request_id();
    v1::ForkRequest {
        source,
        count,
        name: unique("fork"),
        labels: [(REQUEST_LABEL.to_owned(), request_id.clone())].into(),
        request_id,
        ..Default::default()
    }
}

pub fn capture(vm: String) -> v1::CreateSnapshotRequest {
    v1::CreateSnapshotRequest {
        vm,
        name: unique("snapshot"),
        wait: true,
        request_id: request_id(),
        ..Default::default()
    }
}

fn list(_: &State) -> Option<Request> {
    Some(v1::ListVmsRequest::default().into())
}

/// Turns high availability on, or less often off.
fn protect(state: &State) -> Option<Request> {
    if chance::one_in(4) {
        return unprotect(state);
    }

    any_vm_that(state, Power::Running).map(protection)
}

pub fn protection(vm: String) -> Request {
    let request = v1::ProtectVmRequest {
        vm,
        snapshots: Some(v1::SnapshotSchedule {
            every_ms: 10_000,
            keep: 2,
            replicas: 2,
            next_at: None,
        }),
        on_host_loss: v1::OnHostLoss::Restore.into(),
        request_id: request_id(),
        ..Default::default()
    };
    request.into()
}

fn unprotect(state: &State) -> Option<Request> {
    let protected = state.vms.values().filter(|vm| vm.schedule.is_some());
    let request = v1::ProtectVmRequest {
        vm: chance::pick(protected)?.id.to_string(),
        stop_snapshots: true,
        on_host_loss: v1::OnHostLoss::Stay.into(),
        request_id: request_id(),
        ..Default::default()
    };
    Some(request.into())
}

pub fn leave(node: String, within: Duration) -> Request {
    let request = v1::LeaveNodeRequest {
        node,
        within_ms: within.as_millis() as u64,
        request_id: request_id(),
    };
    request.into()
}

pub fn forced_removal(node: String) -> Request {
    let request = v1::DeleteNodeRequest {
        node,
        force: true,
        request_id: request_id(),
    };
    request.into()
}

fn fork(state: &State, source: String) -> Option<Request> {
    if state.vms.len() >= MAX_VMS {
        return None;
    }

    let node = maybe_node(state);
    let request = v1::ForkRequest {
        owner: chance::pick(OWNERS)?.to_owned(),
        keep: chance::one_in(6).then(|| any_lifetime(state)),
        paused: chance::one_in(6),
        boot_disk: source.starts_with('@') && chance::one_in(8),
        spread: node.is_empty() && chance::one_in(2),
        node,
        ..forks(source, chance::number(1..=3) as u32)
    };
    Some(request.into())
}

fn fork_vm(state: &State) -> Option<Request> {
    fork(state, any_vm_that(state, Power::Running)?)
}

fn fork_snapshot(state: &State) -> Option<Request> {
    fork(state, any_snapshot(state)?)
}

fn snapshot(state: &State) -> Option<Request> {
    let named = state.snapshots.values().filter(|one| one.name.is_some());
    if named.count() >= MAX_SNAPSHOTS {
        return None;
    }

    let request = v1::CreateSnapshotRequest {
        wait: chance::one_in(2),
        replicas: chance::number(0..=2) as u32,
        ..capture(any_vm_that(state, Power::Running)?)
    };
    Some(request.into())
}

fn suspend(state: &State) -> Option<Request> {
    any_vm_that(state, Power::Running).map(suspension)
}

pub fn suspension(vm: String) -> Request {
    let request = v1::SuspendVmRequest {
        vm,
        request_id: request_id(),
        ..Default::default()
    };
    request.into()
}

pub fn power(vm: String, action: PowerAction) -> Request {
    let request = v1::SetVmPowerRequest {
        vm,
        action: action.into(),
        request_id: request_id(),
        ..Default::default()
    };
    request.into()
}

fn resume(state: &State) -> Option<Request> {
    let vm = any_vm_that(state, Power::Suspended)?;
    Some(power(vm, PowerAction::Resume))
}

fn set_power(state: &State) -> Option<Request> {
    let action = chance::pick([
        PowerAction::Start,
        PowerAction::Start,
        PowerAction::Stop,
        PowerAction::ForceStop,
        PowerAction::Pause,
        PowerAction::Resume,
        PowerAction::Restart,
    ])?;
    Some(power(any_vm(state)?.id.to_string(), action))
}

fn reset(state: &State) -> Option<Request> {
    let vm = any_vm(state)?;
    let snapshots = state.snapshots.values();
    let snapshot = chance::pick(snapshots.filter(|snapshot| snapshot.lineage == vm.lineage))?;

    let request = v1::ResetVmRequest {
        paused: chance::one_in(6),
        ..resetting(vm.id.to_string(), format!("@{}", snapshot.id))
    };
    Some(request.into())
}

pub fn resetting(vm: String, snapshot: String) -> v1::ResetVmRequest {
    v1::ResetVmRequest {
        vm,
        snapshot,
        request_id: request_id(),
        ..Default::default()
    }
}

fn move_vm(state: &State) -> Option<Request> {
    Some(moving(any_vm(state)?.id.to_string(), maybe_node(state)))
}

pub fn moving(vm: String, node: String) -> Request {
    v1::MoveVmRequest {
        vm,
        node,
        request_id: request_id(),
    }
    .into()
}

fn resize(state: &State) -> Option<Request> {
    let vm = any_vm(state)?;
    let mut request = v1::ResizeVmRequest {
        vm: vm.id.to_string(),
        request_id: request_id(),
        ..Default::default()
    };

    // Without an agent, a guest gets another size of memory only at its next boot.
    if matches!(vm.power, Power::Stopped { .. }) {
        request.memory_bytes = chance::number(1..=4) * 256 * MIB;
    } else {
        request.disk_bytes = vm.spec.disk_bytes + 64 * MIB;
    }
    Some(request.into())
}

pub fn deletion(vm: String) -> Request {
    let request = v1::DeleteVmRequest {
        vm,
        force: true,
        request_id: request_id(),
    };
    request.into()
}

/// Prefers the youngest VM, whose operation may still be open.
fn delete(state: &State) -> Option<Request> {
    let youngest = state.vms.values().max_by_key(|vm| vm.created_at)?;
    let vm = chance::pick([youngest, any_vm(state)?])?;
    (state.vms.len() > 2).then(|| deletion(vm.id.to_string()))
}

fn delete_snapshot(state: &State) -> Option<Request> {
    let request = v1::DeleteSnapshotRequest {
        snapshot: any_snapshot(state)?,
        request_id: request_id(),
    };
    Some(request.into())
}

fn replicate(state: &State) -> Option<Request> {
    let request = v1::ReplicateSnapshotRequest {
        snapshot: any_snapshot(state)?,
        replicas: chance::number(1..=3) as u32,
        request_id: request_id(),
        ..Default::default()
    };
    Some(request.into())
}

pub fn cancel(state: &State) -> Option<Request> {
    let operations = state.operations.values();
    let open = operations.filter(|operation| operation.state == OperationState::Open);
    let request = v1::CancelOperationRequest {
        operation: chance::pick(open)?.id.to_string(),
        request_id: request_id(),
    };
    Some(request.into())
}

fn drain(state: &State) -> Option<Request> {
    if state.nodes.values().any(|node| !node.schedulable) {
        return None;
    }

    let request = v1::DrainNodeRequest {
        node: any_node(state)?,
        suspend: chance::one_in(3),
        request_id: request_id(),
        ..Default::default()
    };
    Some(request.into())
}

fn cordon(state: &State) -> Option<Request> {
    Some(scheduling(any_node(state)?, false))
}

/// Also ends the node's drain, unless its departure has time left.
fn uncordon(state: &State) -> Option<Request> {
    let now = time::wall_clock().as_millis() as u64;
    let cordoned = state
        .nodes
        .values()
        .filter(|node| !node.schedulable && node.deadline() < Some(now));
    Some(scheduling(chance::pick(cordoned)?.name.clone(), true))
}

pub fn scheduling(node: String, schedulable: bool) -> Request {
    v1::CordonNodeRequest {
        node,
        schedulable,
        request_id: request_id(),
    }
    .into()
}

/// Sets a quota that is full or nearly so, or lifts one.
fn set_quota(state: &State) -> Option<Request> {
    let owner = chance::pick(OWNERS)?;
    lift_quota(state).or_else(|| Some(quota(state, owner, chance::number(0..=2))))
}

/// Allows an owner `more` than it has.
pub fn quota(state: &State, owner: &str, more: u64) -> Request {
    let used = state.used_by(owner);
    let quota = v1::Quota {
        vms: Some(used.vms + more),
        cpus: Some(used.cpus + more),
        snapshots: Some(used.snapshots + more),
        ..Default::default()
    };
    v1::SetQuotaRequest {
        owner: owner.to_owned(),
        quota: Some(quota),
        request_id: request_id(),
    }
    .into()
}

pub fn lift_quota(state: &State) -> Option<Request> {
    let owner = chance::pick(state.quotas.keys())?.clone();
    Some(
        v1::DeleteQuotaRequest {
            owner,
            request_id: request_id(),
        }
        .into(),
    )
}

fn any_lifetime(state: &State) -> v1::Keep {
    let lease = chance::pick(state.leases.keys()).map(|id| HowLong::Lease(id.to_string()));
    let ttl = HowLong::TtlMs(chance::number(2_000..=20_000));
    v1::Keep {
        how_long: chance::pick([lease, Some(ttl), None]).flatten(),
    }
}

/// Prefers a VM whose lifetime is about to end.
fn set_lifetime(state: &State) -> Option<Request> {
    let mortal = state.vms.values().filter(|vm| vm.life != Life::Unbounded);
    let vm = chance::pick(mortal.chain(any_vm(state)))?;
    Some(lifetime(vm.id.to_string(), any_lifetime(state).how_long))
}

pub fn lifetime(vm: String, how_long: Option<HowLong>) -> Request {
    v1::SetKeepRequest {
        object: Some(Object::Vm(vm)),
        keep: Some(v1::Keep { how_long }),
        request_id: request_id(),
    }
    .into()
}

/// Creates a lease if there is none.
pub fn renew_lease(state: &State) -> Option<Request> {
    Some(match chance::pick(state.leases.keys()) {
        Some(id) => v1::RenewLeaseRequest {
            lease: id.to_string(),
        }
        .into(),
        None => v1::CreateLeaseRequest {
            ttl_ms: units::millis(LEASE_TTL),
            request_id: request_id(),
            ..Default::default()
        }
        .into(),
    })
}

fn end_lease(state: &State) -> Option<Request> {
    let request = v1::EndLeaseRequest {
        lease: chance::pick(state.leases.keys())?.to_string(),
        request_id: request_id(),
    };
    Some(request.into())
}

fn enable_checkpoints(state: &State) -> Option<Request> {
    any_vm_that(state, Power::Running).map(checkpoints)
}

pub fn checkpoints(source: String) -> Request {
    let policy = v1::CheckpointPolicy {
        enabled: true,
        keep: 3,
        max_bytes: 0,
    };
    v1::SetCheckpointsRequest {
        source,
        checkpoints: Some(policy),
        request_id: request_id(),
    }
    .into()
}

fn undo(state: &State) -> Option<Request> {
    let vm = chance::pick(state.vms.values().filter(|vm| vm.trail.is_some()))?;
    Some(undoing(vm.id.to_string(), Target::Redo(chance::one_in(3))))
}

pub fn undoing(vm: String, target: Target) -> Request {
    v1::UndoRequest {
        keep_running: false,
        vm,
        target: Some(target),
        discard: false,
        request_id: request_id(),
    }
    .into()
}

fn prune(state: &State) -> Option<Request> {
    let request = v1::PruneRequest {
        node: any_node(state)?,
        ..Default::default()
    };
    Some(request.into())
}

/// The next request of a client that deletes everything. `None` once nothing is left.
pub fn clean_up(state: &State) -> Option<Request> {
    let of_vm = any_vm(state).map(|vm| deletion(vm.id.to_string()));
    of_vm.or_else(|| delete_snapshot(state))
}

pub fn set_store() -> Request {
    let request = v1::SetStoreRequest {
        location: Some(v1::StoreLocation {
            url: store::FOLDER.to_owned(),
            ..Default::default()
        }),
        secrets: Some(v1::StoreSecrets {
            key: format!("fpstore1-{}", "A".repeat(43)),
            ..Default::default()
        }),
        request_id: request_id(),
        ..Default::default()
    };
    request.into()
}

pub fn copy_everything() -> Request {
    let request = v1::SetSecondCopiesRequest {
        second_copies: v1::SecondCopies::All.into(),
        request_id: request_id(),
    };
    request.into()
}

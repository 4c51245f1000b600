//! Collects the current state of VMs from their nodes. The replicated state is older, and lacks what only the VM's node
//! knows, such as its memory use.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use client::failure::chain;
use common::host::density;
use control::operations::Operations;
use domain as model;
use domain::{Actor, NodeId, ObjectKind, Rejection, State, VmId};
use futures::future::join_all;
use proto::{
    peer::{ObserveRequest, ObserveResponse, ObservedPool, ObservedTransfer, ObservedVm},
    v1::{OperationPhase, Transfer, Vm, VmState},
};
use qemu::hardware::Accelerator;
use storage::Storage;
use tokio::time::timeout;
use vms::{
    VmHandle, Vms,
    attach::size,
    guest::{self, Contact, ports::Ports},
    launch,
    network::Networks,
    pool::Pool,
    status::Throttle,
};

use crate::{calls::cluster_access::ClusterAccess, convert, errors::ApiError, parts::from_node};

/// Time limit for a node to report the current state of its VMs. It includes the node's own wait for a guest. While a
/// lost node still counts as online, each answer about its VMs takes this long.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(2);

from_node! {
    /// Asks nodes about their VMs.
    Observer {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        pool: Arc<Pool>,
        operations: Arc<Operations>,
        networks: Arc<Networks>,
        ports: Arc<Ports>,
    }
}

impl Observer {
    /// Returns a VM as it is now: see [`Self::message_of`].
    pub(crate) async fn vm_message(&self, by: &Actor, id: VmId) -> Result<Vm, ApiError> {
        self.message_of(&self.cluster.state(), by, id).await
    }

    /// Returns a VM as it is in `state`, with the current report of its node. Returns "not found" if `by` may not see
    /// the VM.
    pub(crate) async fn message_of(
        &self,
        state: &State,
        by: &Actor,
        id: VmId,
    ) -> Result<Vm, ApiError> {
        let vm = state.vms.get(&id);
        let visible = vm.filter(|vm| vm.ownership.is_seen_by(by));
        let vm = visible.ok_or_else(|| Rejection::NotFound {
            kind: ObjectKind::Vm,
            name: id.to_string(),
        })?;
        let observed = self.observe_vms(state, Some(vm)).await;
        let online = self.cluster.heartbeats.online();
        Ok(message(state, by, vm, &observed, online.as_ref()))
    }

    /// Asks nodes for the current state of their VMs: of the VM `only`, or of all.
    pub(crate) async fn observe_vms(
        &self,
        state: &State,
        only: Option<&model::Vm>,
    ) -> BTreeMap<VmId, ObservedVm> {
        let nodes: BTreeSet<NodeId> = match only {
            // The node knows no more of a suspended VM than the state does, unless it holds ports for it.
            Some(vm) if vm.power == model::Power::Suspended && vm.spec.publish.is_empty() => {
                BTreeSet::new()
            }
            Some(vm) => [vm.node].into(),
            None => state.vms.nodes().collect(),
        };
        let vms = only.map(|vm| vm.id.to_string()).into_iter().collect();
        let answers = self
            .ask_nodes(
                nodes,
                ObserveRequest {
                    vms,
                    ..Default::default()
                },
            )
            .await;
        let all = answers.into_iter().flat_map(|answer| answer.vms);
        all.filter_map(|observed| Some((observed.id.parse().ok()?, observed)))
            .collect()
    }

    /// Asks nodes for their current observations. Nodes that are offline or do not answer are left out: the answer then
    /// lacks what only they know.
    pub(crate) async fn ask_nodes(
        &self,
        nodes: BTreeSet<NodeId>,
        request: ObserveRequest,
    ) -> Vec<ObserveResponse> {
        let online = self.cluster.heartbeats.online().unwrap_or_default();
        let reachable = nodes
            .into_iter()
            .filter(|node| *node == self.cluster.here() || online.contains(node));
        let answers = reachable.map(|node| {
            let request = request.clone();
            async move {
                if node == self.cluster.here() {
                    return Some(observe_with_guests(self, &request).await);
                }
                let mut client = self.cluster.peers.client(node).await.ok()?;
                let answer = timeout(OBSERVE_TIMEOUT, client.observe(request));
                Some(answer.await.ok()?.ok()?.into_inner())
            }
        });
        join_all(answers).await.into_iter().flatten().collect()
    }
}

/// Converts a VM to a message for `by`. `online` lists the nodes that are online. It is `None` without a leader: then
/// the last report of each node counts.
pub(crate) fn message(
    state: &State,
    by: &Actor,
    vm: &model::Vm,
    observed: &BTreeMap<VmId, ObservedVm>,
    online: Option<&BTreeSet<NodeId>>,
) -> Vm {
    let is_online = online.is_none_or(|online| online.contains(&vm.node));
    // A suspended VM cannot change unnoticed.
    let is_known = is_online || (vm.power == model::Power::Suspended && !vm.is_going_back);
    convert::vm(state, by, vm, observed.get(&vm.id), is_known)
}

/// Returns this node's observations of the requested VMs, with the reports of their guests. If none is named,
/// returns its observations of all VMs, without reports of guests.
pub(crate) async fn observe_with_guests(
    observer: &Observer,
    request: &ObserveRequest,
) -> ObserveResponse {
    let mut response = observe_here(observer, request);
    if request.vms.is_empty() {
        return response;
    }

    let reports = response.vms.iter_mut().map(|observed| async {
        let handle = observed.id.parse().ok().and_then(|vm| observer.vms.get(vm));
        if observed.pid != 0
            && let Some(handle) = handle
        {
            let is_paused = observed.state() == VmState::Paused;
            observed.guest = guest::inspect(handle.guest(), is_paused).await;
            let warning = observed.guest.as_ref().and_then(oom_warning);
            observed.warnings.extend(warning);
        }
    });
    join_all(reports).await;
    response
}

fn oom_warning(guest: &proto::v1::GuestInfo) -> Option<String> {
    (guest.oom_kills > 0).then(|| {
        format!(
            "its guest ran out of memory: the kernel killed {} of its processes, last [{}]",
            guest.oom_kills,
            guest.oom_victims.join(", ")
        )
    })
}

/// Returns what this node knows of the requested VMs, or of all its VMs if none is named.
fn observe_here(observer: &Observer, request: &ObserveRequest) -> ObserveResponse {
    let state = observer.cluster.state();
    let is_named = !request.vms.is_empty();
    let handles = if is_named {
        let ids = request.vms.iter().filter_map(|id| id.parse().ok());
        ids.filter_map(|id| Some((id, observer.vms.get(id)?)))
            .collect()
    } else {
        observer.vms.all()
    };
    let vms = handles
        .iter()
        .map(|(id, handle)| observed_vm(observer, &state, *id, handle, is_named));

    let phases = request
        .operation
        .parse()
        .map(|id| observer.operations.phases(id))
        .unwrap_or_default();
    let phases = phases.into_iter().map(|time| OperationPhase {
        node: observer.cluster.identity.name.clone(),
        name: time.phase.name().to_owned(),
        duration_ms: time.duration.as_secs_f64() * 1e3,
        current: time.is_current,
        note: time.note,
    });

    let pools = observer.pool.ready().into_iter();
    let transfers = observer.storage.transfers.progress().into_iter();
    ObserveResponse {
        vms: vms.collect(),
        phases: phases.collect(),
        pools: pools
            .map(|(snapshot, ready)| ObservedPool {
                snapshot: snapshot.to_string(),
                ready,
            })
            .collect(),
        transfers: transfers
            .map(|(snapshot, progress)| ObservedTransfer {
                snapshot: snapshot.to_string(),
                transfer: Some(Transfer {
                    node: observer.cluster.identity.name.clone(),
                    done_bytes: progress.done.load(Ordering::Relaxed),
                    total_bytes: progress.total.load(Ordering::Relaxed),
                    moved_bytes: progress.moved.load(Ordering::Relaxed),
                }),
            })
            .collect(),
    }
}

/// Returns what this node knows of one of its VMs.
/// Contains its accelerator and its use of memory and processor only if `with_usage` is true.
fn observed_vm(
    observer: &Observer,
    state: &State,
    id: VmId,
    handle: &VmHandle,
    with_usage: bool,
) -> ObservedVm {
    let pid = handle.pid();
    let seen = handle.seen();
    let mut warnings = match state.vms.get(&id) {
        Some(vm) if pid != 0 => warnings(observer, vm, handle, pid),
        _ => Vec::new(),
    };
    let cut_short = seen.exits.last.filter(|end| end.is_cut_short);
    warnings.extend(cut_short.map(|end| format!("at its last end, {}", end.detail)));

    ObservedVm {
        id: id.to_string(),
        pid,
        state: convert::seen_state(&seen.phase).into(),
        warnings,
        cpu_seconds: with_usage
            .then(|| os::process::cpu_time(pid).ok())
            .flatten()
            .unwrap_or_default()
            .as_secs_f64(),
        emulated: with_usage
            .then(|| observer.vms.accelerator_of(id))
            .flatten()
            .map(|accelerator| accelerator == Accelerator::Tcg),
        guest: None,
        ports: observer.ports.of(id),
        memory_use: (with_usage && pid != 0)
            .then(|| density::memory_of(pid))
            .flatten(),
    }
}

/// Lists what does not work as specified for a VM that runs as process `pid`.
fn warnings(observer: &Observer, vm: &model::Vm, handle: &VmHandle, pid: u32) -> Vec<String> {
    let limits = launch::limits(&vm.spec);
    let mut warnings = observer.vms.engine().cgroups.not_enforced(pid, &limits);
    warnings.extend(observer.ports.problems(vm.id));
    warnings.extend(handle.device_warning());
    warnings.extend(size::warnings(handle, &vm.spec));

    let paging = handle.seen().paging;
    if paging.bytes_on_disk > 0 {
        warnings.push(format!(
            "{} of its memory were paged out to disk",
            units::show_size(paging.bytes_on_disk)
        ));
    }
    if paging.throttle != Throttle::Off {
        warnings.push("it is held until its host has free memory".to_owned());
    }

    let layers = &vm.spec.attachments.layers.problem;
    warnings.extend((!layers.is_empty()).then(|| format!("layers: {layers}")));
    let problem = observer
        .networks
        .switch
        .problem(vm.id)
        .filter(|_| vm.group.is_some())
        .map(|error| chain(&error));
    warnings
        .extend(problem.map(|why| format!("it is not connected to its group's network: {why}")));
    if let Contact::Unsound(why) = handle.guest().contact() {
        warnings.push(format!("its guest's agent is ignored: {why}"));
    }
    warnings
}

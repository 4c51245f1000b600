//! Rules for the change that one command makes to the state. The functions that check a rule return a description of
//! the violation, or `None`.

use std::collections::BTreeMap;

use super::*;

/// The state without the records of requests.
pub(super) fn without_requests(state: &State) -> State {
    State {
        requests: Requests::default(),
        ..state.clone()
    }
}

/// The state without the parts whose changes cause no events: see `events::tell`. A renewal changes only the expiry of
/// a lease.
pub(super) fn without_silent_parts(state: &State) -> State {
    let mut state = State {
        events: Events::default(),
        tombstones: Default::default(),
        removed: Default::default(),
        next_node: 0,
        ..without_requests(state)
    };
    let going_back = state.vms.values().filter(|vm| vm.is_going_back);
    for id in going_back.map(|vm| vm.id).collect::<Vec<_>>() {
        state.vms.change(&id, |vm| vm.is_going_back = false);
    }
    if state.version < SECOND {
        for node in state.nodes.values_mut() {
            if let Some(drain) = &mut Arc::make_mut(node).drain {
                drain.how = DrainHow::Move;
            }
        }
    }
    for id in state.volumes.keys().copied().collect::<Vec<_>>() {
        state.volumes.change(&id, forget_reports);
    }
    for lease in state.leases.values_mut() {
        lease.expires_at = 0;
    }
    let ids: Vec<MapId> = state.maps.keys().copied().collect();
    for map in ids {
        if let Some(map) = state.maps.get_mut(&map).map(Arc::make_mut) {
            let progress = (&mut map.results, &mut map.done);
            (*progress.0, *progress.1) = Default::default();
            (map.output_bytes, map.epoch, map.placed_at) = (0, 0, 0);
            (map.note, map.driver, map.lease) = Default::default();
        }
    }
    state
}

fn forget_reports(volume: &mut Volume) {
    volume.used_bytes = 0;
    volume.has_folder = false;
    if let VolumeLocation::Node { moves, .. } = &mut volume.location {
        *moves = 0;
    }
}

/// True for commands that ordinary users send. The others come from nodes or administrators.
pub(super) fn is_user_command(command: &Command) -> bool {
    match command {
        Command::CreateVm(_)
        | Command::SetPower(_)
        | Command::DeleteVm(_)
        | Command::ImportImage(_)
        | Command::DeleteImage(_)
        | Command::CreateSnapshot(_)
        | Command::ResetVm(_)
        | Command::SuspendVm(_)
        | Command::MoveVm(_)
        | Command::ForkGroup(_)
        | Command::DeleteGroup(_)
        | Command::CancelOperation(_)
        | Command::TagSnapshot(_)
        | Command::WarmSnapshot(_)
        | Command::ReplicateSnapshot(_)
        | Command::ProtectVm(_)
        | Command::DeleteSnapshot(_)
        | Command::CreateLease(_)
        | Command::RenewLease(_)
        | Command::EndLease(_)
        | Command::StartMap(_)
        | Command::CancelMap(_)
        | Command::DeleteMap(_)
        | Command::SetLife(_)
        | Command::ResizeVm(_)
        | Command::CreateVolume(_)
        | Command::ResizeVolume(_)
        | Command::Share(_) => true,
        // With force, other owners' VMs lose the volume.
        Command::DeleteVolume(DeleteVolume { force, .. }) => !force,
        // A fork requested by a guest belongs to the VM's owner.
        Command::Fork(Fork { by_guest, .. }) => !by_guest,
        _ => false,
    }
}

/// Objects of all owners except `owner`.
pub(super) fn objects_of_others(state: &State, owner: &str) -> State {
    let mut others = State::new();
    let not_own = |ownership: &Ownership| ownership.owner != owner;
    let vms = state.vms.iter().filter(|(_, vm)| not_own(&vm.ownership));
    others.vms = vms.map(|(id, vm)| (*id, Arc::clone(vm))).collect();
    let images = state.images.iter();
    let images = images.filter(|(_, image)| not_own(&image.ownership));
    others.images = images.map(|(id, one)| (*id, Arc::clone(one))).collect();
    // Unnamed snapshots are left out: they are deleted with their last dependent, which may belong to `owner`.
    let snapshots = state.snapshots.iter();
    let snapshots = snapshots.filter(|(_, one)| one.name.is_some() && not_own(&one.ownership));
    others.snapshots = snapshots.map(|(id, one)| (*id, Arc::clone(one))).collect();
    let maps = state.maps.iter().filter(|(_, map)| not_own(&map.ownership));
    others.maps = maps.map(|(id, one)| (*id, Arc::clone(one))).collect();
    let volumes = state
        .volumes
        .iter()
        .filter(|(_, one)| not_own(&one.ownership));
    others.volumes = volumes.map(|(id, one)| (*id, Arc::clone(one))).collect();
    others
}

/// Describes an owner whose usage has grown beyond the quota.
pub(super) fn exceeded_quota(before: &State, after: &State) -> Option<String> {
    for (owner, quota) in &after.quotas {
        let (was, is) = (before.used_by(owner), after.used_by(owner));
        for (allowed, was, is) in [
            (quota.vms, was.vms, is.vms),
            (quota.cpus, was.cpus, is.cpus),
            (quota.memory_bytes, was.memory_bytes, is.memory_bytes),
            (quota.disk_bytes, was.disk_bytes, is.disk_bytes),
            (quota.snapshots, was.snapshots, is.snapshots),
            (quota.images, was.images, is.images),
            (
                quota.volumes,
                before.volumes.count_of(owner),
                after.volumes.count_of(owner),
            ),
        ] {
            if is > was && allowed.is_some_and(|allowed| is > allowed) {
                return Some(format!(
                    "{owner} may have {quota:?} and has {is}, after {was} before"
                ));
            }
        }
    }
    None
}

/// Describes a map whose results changed, or were accepted from a node that does not drive it.
pub(super) fn wrong_map_change(
    before: &State,
    after: &State,
    proposal: &Proposal,
) -> Option<String> {
    for (id, map) in &after.maps {
        let Some(earlier) = before
            .maps
            .get(id)
            .filter(|earlier| earlier.created_at == map.created_at)
        else {
            continue;
        };
        let kept = earlier
            .results
            .iter()
            .all(|(place, one)| map.results.get(place) == Some(one));
        if !kept || map.epoch < earlier.epoch {
            return Some(format!("{earlier:?} became {map:?}"));
        }
        let has_new = map.results.len() > earlier.results.len();
        let is_from_driver = match &proposal.command {
            Command::ReportMap(ReportMap { map: of, epoch, .. }) => {
                of == id
                    && *epoch == earlier.epoch
                    && earlier.is_running()
                    && earlier.lease.is_some()
            }
            _ => false,
        };
        if has_new && !is_from_driver {
            return Some(format!("{map:?} accepted a result from a wrong driver"));
        }
        let driver_of = |map: &Map| (map.driver, map.lease);
        if map.is_running() && map.epoch == earlier.epoch && driver_of(map) != driver_of(earlier) {
            // Exception: the driver was removed from the cluster.
            let was_removed = map.driver.is_none() && map.lease == earlier.lease;
            if !was_removed {
                return Some(format!("{map:?} has another driver in the same epoch"));
            }
        }
    }
    None
}

/// Describes a new VM on a node that should not have taken it.
pub(super) fn misplaced_vm(before: &State, after: &State, proposal: &Proposal) -> Option<String> {
    let (constraints, candidates, may_be_offline) = match &proposal.command {
        Command::CreateVm(CreateVm {
            constraints,
            candidates,
            ..
        }) => (constraints, candidates, false),
        Command::Fork(Fork {
            constraints,
            candidates,
            placing,
            ..
        }) => (constraints, candidates, *placing == Placing::WithSource),
        Command::ForkGroup(ForkGroup { candidates, .. }) => {
            (&Constraints::default(), candidates, true)
        }
        _ => return None,
    };
    let is_new = |vm: &&Arc<Vm>| !before.vms.contains_key(&vm.id);
    let mut taken: BTreeMap<NodeId, u64> = BTreeMap::new();
    for vm in after.vms.values().filter(is_new) {
        let node = &after.nodes[&vm.node];
        let candidate = candidates.iter().rfind(|one| one.node == vm.node);
        let has_labels = constraints
            .node_labels
            .iter()
            .all(|(key, value)| node.labels.get(key) == Some(value));
        if !node.schedulable || (candidate.is_none() && !may_be_offline) || !has_labels {
            return Some(format!("{} is on {node:?}", vm.name));
        }
        for what in &constraints.apart_from {
            let matches = |vm: &&Arc<Vm>| match what.split_once('=') {
                Some((key, value)) => {
                    let sees = proposal.by.is_admin || vm.ownership.owner == proposal.by.owner;
                    sees && vm.labels.get(key).is_some_and(|has| has == value)
                }
                None => names::vm(before, &proposal.by, what).is_ok_and(|one| one.id == vm.id),
            };
            if before.vms.of(vm.node).any(|vm| matches(&vm)) {
                return Some(format!("{} is not apart from {what}", vm.name));
            }
        }
        let taken = taken.entry(vm.node).or_default();
        *taken += vm.own_bytes;
        let unseen = before.vms.load_of(vm.node).unseen_bytes;
        let free = candidate
            .and_then(|candidate| candidate.room)
            .map(|room| u64::from(room.memory_mib) * MIB);
        let memory = node.capacity.as_ref().map(|capacity| capacity.memory_bytes);
        let promised = after.vms.load_of(vm.node).promised_bytes();
        if free.is_some_and(|free| *taken + unseen > free)
            || memory.is_some_and(|memory| promised > memory)
        {
            return Some(format!("{} takes more than the node has free", vm.name));
        }
    }
    None
}

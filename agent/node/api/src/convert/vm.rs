//! Converts VMs.

use common::cluster::clock::timestamp;
use domain::{Actor, Ha, Holding, OperationId, Phase, Power, State, Vm, VmSource};
use proto::{peer::ObservedVm, v1};
use vms::{guest::identity, status::VmPhase};

use super::{
    attach, ending_message, image_name, lifetime, rates, sharing, snapshot::snapshot_id, spec,
    steps::Steps, volume,
};

fn fork_ms(state: &State, vm: &Vm) -> Option<f64> {
    let index = vm.place?.index;
    let fork = state.operations.get(&OperationId::of_child(vm.id, index))?;
    Some(super::ms(fork.results.get(&index)?.running_us))
}

/// Converts a VM to a message for `by`. `observed` is its node's current report.
/// `online` is true if the node is online.
pub fn vm(
    state: &State,
    by: &Actor,
    vm: &Vm,
    observed: Option<&ObservedVm>,
    online: bool,
) -> v1::Vm {
    let visible_parent = vm
        .parent
        .as_ref()
        .filter(|parent| parent.is_seen_by(state, by));
    let point = match vm.ha {
        Ha::Off => None,
        Ha::Arming | Ha::Restore => state.restore_point(vm),
    };
    let mut warnings = observed.map_or_else(Vec::new, |observed| observed.warnings.clone());
    warnings.extend(volume::warnings(state, vm));
    if vm.kept_size.is_stated() {
        let counted = vm.counted_size();
        warnings.push(format!(
            "quotas count it with {} vCPU and {} until its guest has shrunk",
            counted.cpus,
            units::show_size(counted.memory_bytes)
        ));
    }
    let steps = Steps::of(&vm.failed_steps);
    warnings.extend(steps.warnings);

    v1::Vm {
        id: vm.id.to_string(),
        owner: vm.ownership.owner.clone(),
        sharing: sharing(&vm.ownership, by),
        parent_hidden: vm.parent.is_some() && visible_parent.is_none(),
        name: vm.name.clone(),
        node: state.node_name(vm.node),
        state: vm_state(vm, observed, online).into(),
        reason: reason(state, vm, online),
        layers: attach::layers(state, by, &vm.spec.attachments.layers),
        volumes: volume::mounts(state, by, vm),
        rates: rates::message(state.rates_of(vm).into()),

        devices: state
            .devices_of(vm.id, vm.node)
            .into_iter()
            .map(|device| device.address)
            .collect(),
        image: image_name(state, by, vm.spec.image),
        parent: visible_parent.map_or_else(String::new, |parent| parent.vm.to_string()),
        parent_name: visible_parent.map_or_else(String::new, |parent| parent.name.clone()),
        snapshot: match vm.source {
            VmSource::Image => String::new(),
            VmSource::Snapshot(snapshot) => snapshot_id(state, by, snapshot),
        },
        pid: observed.map_or(0, |observed| observed.pid),
        emulated: observed
            .and_then(|observed| observed.emulated)
            .or_else(|| Some(state.is_emulated(vm))),

        labels: vm.labels.clone(),
        created_at: Some(timestamp(vm.created_at)),
        expires_at: lifetime(vm.life).0,
        lease: lifetime(vm.life).1,
        snapshots: spec::schedule_message(vm),
        on_host_loss: spec::ha_message(vm.ha).into(),
        restore_point: point.map_or_else(String::new, |point| point.id.to_string()),
        restore_point_at: point.map(|point| timestamp(point.created_at)),
        restored: restored(state, by, vm),
        copies: copies(state, vm),
        group: vm
            .group
            .as_ref()
            .map_or_else(String::new, |group| group.name.clone()),
        group_number: vm.group.as_ref().map_or(0, |group| group.number),
        group_address: vm
            .group
            .as_ref()
            .map_or_else(String::new, identity::address),
        generation: vm.generation,
        power: match vm.power {
            Power::Running => v1::PowerState::Running,
            Power::Paused => v1::PowerState::Paused,
            Power::Stopped { .. } => v1::PowerState::Stopped,
            Power::Suspended => v1::PowerState::Suspended,
        }
        .into(),
        warnings,

        memory_use: observed.and_then(|observed| observed.memory_use),
        cpu_seconds: observed.map_or(0.0, |observed| observed.cpu_seconds),
        fork_ms: fork_ms(state, vm).unwrap_or_default(),

        ending: vm.ending.as_ref().map(ending_message),
        restarts: vm.restarts,
        next_start_at: vm.next_start.map(timestamp),

        settings: vm.settings.clone(),
        index: vm.place.map_or(0, |place| place.index),
        count: vm.place.map_or(0, |place| place.count),
        failed_steps: steps.failed,
        guest: observed.and_then(|observed| observed.guest.clone()),
        ports: observed.map_or_else(Vec::new, |observed| observed.ports.clone()),
        family: family(state, by, vm),
        by_guest: vm.by_guest,
        sleep_after_ms: vm.serving.sleep_after.unwrap_or(0),
        exposed: vm.serving.exposed.iter().copied().map(u32::from).collect(),
        sandbox: if by.sees(&vm.ownership.owner) {
            vm.serving.sandbox.as_ref().map(gateway::sandbox_message)
        } else {
            None
        },
        ..spec::message(&vm.spec)
    }
}

fn vm_state(vm: &Vm, observed: Option<&ObservedVm>, online: bool) -> v1::VmState {
    if !online {
        return v1::VmState::Unknown;
    }
    match vm.phase {
        Phase::Pending => observed
            .map(ObservedVm::state)
            .filter(|state| *state == v1::VmState::Starting)
            .unwrap_or(v1::VmState::Pending),
        _ if vm.reported_boot != vm.boot => v1::VmState::Starting,
        Phase::Running => v1::VmState::Running,
        Phase::Paused => v1::VmState::Paused,
        Phase::Stopped => v1::VmState::Stopped,
        Phase::Failed => v1::VmState::Failed,
        Phase::Suspended => v1::VmState::Suspended,
        Phase::Restarting => v1::VmState::Starting,
    }
}

fn reason(state: &State, vm: &Vm, online: bool) -> String {
    let rests = vm.power == Power::Suspended && vm.rests_from.is_some();
    if !online && rests {
        "suspended for a shutdown of hosts; its node, which has that state, does not answer"
            .to_owned()
    } else if !online {
        "its node does not answer".to_owned()
    } else if vm.reason.is_empty() && rests {
        "suspended for a shutdown of hosts; continues by itself when they are back".to_owned()
    } else if vm.reason.is_empty() && state.lacks_devices(vm) {
        "waits for free devices".to_owned()
    } else {
        vm.reason.clone()
    }
}

fn copies(state: &State, vm: &Vm) -> Option<v1::SuspendedCopies> {
    let snapshot = state.suspension_of(vm)?;
    Some(v1::SuspendedCopies {
        nodes: snapshot
            .nodes
            .iter()
            .map(|node| state.node_name(*node))
            .collect(),
        in_store: state.is_whole_in_bucket(snapshot),
        single_copy: state.has_single_copy(Holding::Snapshot(snapshot.id)),
    })
}

fn restored(state: &State, by: &Actor, vm: &Vm) -> Option<v1::Restored> {
    vm.restored.as_ref().map(|restored| v1::Restored {
        from: state.node_name(restored.from),
        snapshot: snapshot_id(state, by, restored.snapshot),
        captured_at: Some(timestamp(restored.captured_at)),
        heard_at: Some(timestamp(restored.heard_at)),
        restored_at: Some(timestamp(restored.at)),
        lost_ms: restored.lost(),
    })
}

/// Returns the id of the founder of a VM's family. Empty if there is none, or if `by` may not see the founder.
fn family(state: &State, by: &Actor, vm: &Vm) -> String {
    let visible = vm.family.filter(|founder| match state.vms.get(founder) {
        Some(founder) => founder.ownership.is_seen_by(by),
        // All VMs of a family have the same owner.
        None => by.sees(&vm.ownership.owner),
    });
    visible.map_or_else(String::new, |founder| founder.to_string())
}

/// Converts the state in which a VM's own node sees the VM.
pub fn seen_state(phase: &VmPhase) -> v1::VmState {
    match phase {
        VmPhase::Unknown => v1::VmState::Unknown,
        VmPhase::Absent => v1::VmState::Pending,
        VmPhase::Booting { .. } => v1::VmState::Starting,
        VmPhase::Running { .. } => v1::VmState::Running,
        VmPhase::Paused { .. } => v1::VmState::Paused,
        VmPhase::Ended { end, .. } if end.is_orderly() => v1::VmState::Stopped,
        VmPhase::Ended { .. } => v1::VmState::Failed,
    }
}

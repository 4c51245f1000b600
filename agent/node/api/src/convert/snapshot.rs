//! Converts snapshots and operations.

use common::cluster::clock::timestamp;
use domain::{
    self, Actor, CaptureMode, CaptureReport, Holding, Node, Operation, OperationKind,
    OperationPurpose, OperationState, Safety, Snapshot, SnapshotId, SnapshotSpace, State, VmId,
};
use proto::v1;

use super::{image_name, lifetime, ms, sharing};

/// Converts a capture's report to a message.
pub fn report_message(report: &CaptureReport) -> v1::CaptureReport {
    v1::CaptureReport {
        pause_ms: ms(report.pause_us),
        agent_pause_ms: ms(report.agent_pause_us),
        ahead_ms: ms(report.ahead_us),
        stop_ms: ms(report.stop_us),
        disk_ms: ms(report.disk_us),
        devices_ms: ms(report.devices_us),
        scan_ms: ms(report.scan_us),
        copy_ms: ms(report.copy_us),
        cont_ms: ms(report.cont_us),
        write_ms: ms(report.write_us),
        rounds: report.rounds,
        ahead_bytes: report.ahead_bytes,
        paused_bytes: report.paused_bytes,
        new_base: report.new_base,
        mode: if report.live {
            v1::CaptureMode::Live
        } else {
            v1::CaptureMode::Paused
        }
        .into(),
        note: report.note.clone(),
    }
}

/// Converts a request's capture mode.
pub fn capture_mode(mode: v1::CaptureMode) -> CaptureMode {
    match mode {
        v1::CaptureMode::Unspecified | v1::CaptureMode::Auto => CaptureMode::Auto,
        v1::CaptureMode::Paused => CaptureMode::Paused,
        v1::CaptureMode::Live => CaptureMode::Live,
    }
}

/// Returns a snapshot's id. Empty if `by` may not see the snapshot.
pub(super) fn snapshot_id(state: &State, by: &Actor, id: SnapshotId) -> String {
    let snapshot = state.snapshots.get(&id);
    let hidden = snapshot.is_some_and(|snapshot| !snapshot.ownership.is_seen_by(by));
    if hidden {
        String::new()
    } else {
        id.to_string()
    }
}

/// Returns a VM's id. Empty if `by` may not see the VM.
fn vm_id(state: &State, by: &Actor, id: VmId) -> String {
    let vm = state.vms.get(&id);
    let hidden = vm.is_some_and(|vm| !vm.ownership.is_seen_by(by));
    if hidden {
        String::new()
    } else {
        id.to_string()
    }
}

/// Converts a snapshot to a message for `by`. `space` must have been created for this snapshot, or for a list with it.
pub fn snapshot(
    state: &State,
    by: &Actor,
    space: &SnapshotSpace,
    snapshot: &Snapshot,
) -> v1::Snapshot {
    let content = snapshot.content.as_ref();
    let snapshot_state = match content {
        None => v1::SnapshotState::Capturing,
        Some(_) if snapshot.is_lost() => v1::SnapshotState::Failed,
        Some(_) => v1::SnapshotState::Ready,
    };
    let vm_hidden = !snapshot.vm.is_seen_by(state, by);
    // An imported snapshot has no VM in this cluster.
    let visible_vm = (!vm_hidden && snapshot.imported.is_empty()).then_some(&snapshot.vm);
    let in_store = state.is_whole_in_bucket(snapshot);
    let maxima = snapshot.spec.maxima.unwrap_or_default();

    v1::Snapshot {
        id: snapshot.id.to_string(),
        owner: snapshot.ownership.owner.clone(),
        sharing: sharing(&snapshot.ownership, by),
        vm_hidden,
        name: snapshot.name.clone().unwrap_or_default(),
        vm: visible_vm.map_or_else(String::new, |source| source.vm.to_string()),
        vm_name: visible_vm.map_or_else(String::new, |source| source.name.clone()),
        parent: snapshot
            .parent
            .map_or_else(String::new, |parent| snapshot_id(state, by, parent)),
        nodes: snapshot
            .nodes
            .iter()
            .map(|node| state.node_name(*node))
            .collect(),
        state: snapshot_state.into(),
        safety: match content.map(|content| &content.safety) {
            None => v1::SnapshotSafety::Unspecified,
            Some(_) if snapshot.is_replicated() => v1::SnapshotSafety::Replicated,
            Some(Safety::Memory) => v1::SnapshotSafety::Memory,
            Some(_)
                if snapshot.has_unsynced_holder()
                    && snapshot.nodes.len() == 1
                    && !snapshot.is_in_bucket =>
            {
                v1::SnapshotSafety::Memory
            }
            Some(Safety::Disk(_)) => v1::SnapshotSafety::Disk,
        }
        .into(),
        created_at: Some(timestamp(snapshot.created_at)),
        expires_at: lifetime(snapshot.life).0,
        lease: lifetime(snapshot.life).1,
        base_bytes: content.map_or(0, |content| content.base_bytes),
        stream_bytes: content.map_or(0, |content| content.stream_bytes),
        layer_bytes: content.map_or(0, |content| content.layer_bytes),
        added_bytes: content.map_or(0, |content| content.added_bytes()),
        freed_bytes: space.freed_by(snapshot),
        dependents: domain::dependents_of_snapshot(state, by, snapshot.id)
            .iter()
            .map(ToString::to_string)
            .collect(),
        image: image_name(state, by, snapshot.spec.image),
        has_screen: snapshot.spec.screen.is_some(),
        cpus: snapshot.spec.cpus,
        memory_bytes: snapshot.spec.memory_bytes,
        max_cpus: maxima.cpus,
        max_memory_bytes: maxima.memory_bytes,
        qemu_version: content.map_or_else(String::new, |content| content.qemu_version.clone()),
        capture: content.map(|content| report_message(&content.report)),
        warm: snapshot.warm,
        ready: 0,
        reason: snapshot.lost.clone(),
        replicas: snapshot.replicas,
        all_nodes: snapshot.template.is_everywhere,
        scheduled: snapshot.is_scheduled,
        tags: snapshot.template.tags.iter().cloned().collect(),
        build: snapshot
            .template
            .build
            .map(|id| id.to_string())
            .unwrap_or_default(),
        copies_on_disk: snapshot.copies_on_disk(),
        unsuitable_nodes: unsuitable_nodes(state, snapshot),
        in_store,
        single_copy: state.has_single_copy(Holding::Snapshot(snapshot.id)),
        loadable_from_store: in_store
            && state
                .nodes
                .values()
                .any(|node| suits(state, node, snapshot)),
        copies: snapshot
            .copies
            .iter()
            .map(|node| state.node_name(*node))
            .collect(),
    }
}

/// Converts an operation to a message for `by`.
pub fn operation(state: &State, by: &Actor, operation: &Operation) -> v1::Operation {
    // The snapshot of a finished operation may have been deleted since.
    let is_captured = operation.state == OperationState::Complete
        || state
            .snapshots
            .get(&operation.snapshot)
            .is_some_and(|snapshot| snapshot.content.is_some());
    let has_capture = match operation.kind {
        OperationKind::Snapshot | OperationKind::Fork => operation.vm.is_some(),
        OperationKind::Suspend => true,
        OperationKind::Reset | OperationKind::Move => false,
    };

    let vms = match (operation.kind, operation.vm) {
        (OperationKind::Reset | OperationKind::Suspend | OperationKind::Move, Some(vm)) => {
            vec![vm.to_string()]
        }
        _ => (0..operation.count)
            .map(|number| operation.id.child(number).to_string())
            .collect(),
    };
    let (operation_state, error) = match &operation.state {
        OperationState::Open => (v1::OperationState::Open, String::new()),
        OperationState::Complete => (v1::OperationState::Complete, String::new()),
        OperationState::Failed { reason, .. } => (v1::OperationState::Failed, reason.clone()),
    };

    v1::Operation {
        id: operation.id.to_string(),
        kind: match operation.kind {
            OperationKind::Snapshot => v1::OperationKind::Snapshot,
            OperationKind::Fork => v1::OperationKind::Fork,
            OperationKind::Reset => v1::OperationKind::Reset,
            OperationKind::Suspend => v1::OperationKind::Suspend,
            OperationKind::Move => v1::OperationKind::Move,
        }
        .into(),
        state: operation_state.into(),
        owner: operation.owner.clone(),
        source: match operation.vm {
            None => snapshot_id(state, by, operation.snapshot),
            Some(vm) => vm_id(state, by, vm),
        },
        snapshot: snapshot_id(state, by, operation.snapshot),
        vms,
        node: state.node_name(operation.node),
        created_at: Some(timestamp(operation.created_at)),
        ended_at: operation.ended_at.map(timestamp),
        error,
        cancel_requested: operation.cancel_requested,
        done: operation.results.len() as u32 + u32::from(has_capture && is_captured),
        total: operation.count + u32::from(has_capture),
        transfers: Vec::new(),
        phases: Vec::new(),
        to: operation
            .to
            .map_or_else(String::new, |to| state.node_name(to)),
        pause_ms: pause_ms(operation),
        purpose: purpose(operation).to_owned(),
    }
}

fn purpose(operation: &Operation) -> &'static str {
    match (operation.undo, operation.purpose) {
        (Some(undo), _) if undo.is_redo => "redo",
        (Some(_), _) => "undo",
        (None, Some(OperationPurpose::Resume)) => "resume",
        (None, Some(OperationPurpose::Diff)) => "diff",
        (None, Some(OperationPurpose::Test)) => "test",
        (None, None) => "",
    }
}

/// Returns the pause of a moved VM, milliseconds: see [`domain::ChildResult::running_us`]. 0 for other operations.
pub fn pause_ms(operation: &Operation) -> f64 {
    if operation.kind != OperationKind::Move {
        return 0.0;
    }
    let moved = operation.results.get(&0);
    moved.map_or(0.0, |result| ms(result.running_us))
}

fn unsuitable_nodes(state: &State, snapshot: &Snapshot) -> Vec<String> {
    snapshot
        .nodes
        .iter()
        .filter_map(|id| state.nodes.get(id))
        .filter(|node| !suits(state, node, snapshot))
        .map(|node| node.name.clone())
        .collect()
}

/// Also true while the node's capacity or the snapshot's content is unknown.
fn suits(state: &State, node: &Node, snapshot: &Snapshot) -> bool {
    let requested = snapshot.spec.accelerator;
    let known = node.capacity.as_ref().zip(snapshot.content.as_ref());
    known.is_none_or(|(host, content)| {
        let is_allowed = !host.emulates(content.accelerator)
            || state.allows_emulation(&snapshot.ownership.owner, requested);
        is_allowed && domain::compatible::suits(host, content, requested)
    })
}

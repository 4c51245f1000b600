//! Tests of planning. A simulated node carries out the planned actions.

mod moves;
mod news;
mod operations;
mod snapshots;
mod steps;
mod vm;

use std::{collections::BTreeMap, sync::Arc};

use domain::{
    Accelerator, CaptureMode, Checksums, ImageId, Operation, OperationId, OperationKind, Phase,
    Power, RestartPolicy, Safety, SnapshotId, VmId, VmSource, VmSpec,
};
use qemu::exits::{Cause, End, ExitHistory};

use super::*;

const NODE: NodeId = 1;
const IMAGE: ImageId = ImageId(7);
/// A time after all waits for restarts.
const LATER: Millis = 1 << 40;

/// Plans with the same time on both clocks.
fn plan(state: &State, node: NodeId, now: Millis, observed: &Observed) -> Vec<Action> {
    let now = Now {
        cluster: now,
        host: now,
    };
    super::plan(state, node, now, observed)
}

/// The observations of a node without VMs, whose state has been up to date.
fn idle_node() -> Observed {
    Observed {
        caught_up: true,
        ..Observed::default()
    }
}

/// Returns a VM of this node. `reported` is the boot that the last report was about.
fn vm(id: u128, power: Power, phase: Phase, boot: u64, reported: u64, source: VmSource) -> Vm {
    let spec = VmSpec {
        image: IMAGE,
        disk_bytes: 1 << 30,
        restart: RestartPolicy::Never,
        ..VmSpec::default()
    };
    Vm {
        power,
        boot,
        phase,
        reported_boot: reported,
        ..Vm::new(VmId(id), format!("vm{id}"), "ann", NODE, spec, source, 0)
    }
}

/// Carries out actions at once and without failures, and applies reports to the state.
fn carry_out(state: &mut State, observed: &mut Observed, actions: Vec<Action>) {
    for action in actions {
        match action {
            Action::FailStart { vm, boot, .. } => {
                let end = end(Cause::StartFailed, 0);
                set_phase(observed, vm, VmPhase::Ended { boot, end });
            }
            Action::Claim(vms) => {
                for vm in vms {
                    state.vms.change(&vm, |vm| vm.tentative = None);
                }
            }
            Action::FetchImage(image) => drop(observed.images.insert(image)),
            Action::FetchSnapshot(snapshot) => {
                let found = Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap());
                found.nodes.insert(NODE);
                observed.snapshots.insert(snapshot, FilesStatus::Good);
            }
            Action::Boot { vm, boot } => set_phase(observed, vm, VmPhase::Running { boot }),
            Action::Restore {
                vm,
                boot,
                paused: false,
                ..
            } => set_phase(observed, vm, VmPhase::Running { boot }),
            Action::Restore {
                vm,
                boot,
                paused: true,
                ..
            } => set_phase(observed, vm, VmPhase::Paused { boot }),
            Action::Pause(vm) => change_phase(observed, vm, |boot| VmPhase::Paused { boot }),
            Action::Resume(vm) => change_phase(observed, vm, |boot| VmPhase::Running { boot }),
            Action::Stop(vm) | Action::Kill(vm) => {
                change_phase(observed, vm, |boot| VmPhase::Ended {
                    boot,
                    end: end(Cause::Stopped, 0),
                });
            }
            Action::Destroy(vm) => drop(observed.vms.remove(&vm)),
            Action::Plug(vm) => drop(observed.plugged.insert(vm)),
            Action::Run(operation) => drop(observed.operations.insert(operation)),
            Action::GiveUp { operation, .. } => {
                observed.operations.remove(&operation);
                state.operations.remove(&operation);
            }
            Action::Report(reports) => {
                for report in reports {
                    let changed = state.vms.change(&report.vm, |vm| {
                        vm.phase = report.phase;
                        vm.reason = report.reason;
                        vm.reported_boot = report.boot;
                        vm.ending = report.ending.or(vm.ending.take());
                        vm.restarts = report.restarts;
                        vm.next_start = report.next_start;
                        if vm.phase == Phase::Stopped {
                            vm.power = Power::Stopped { force: false };
                        }
                    });
                    changed.unwrap();
                }
            }
            Action::Secure(snapshot) => {
                let snapshot = Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap());
                let content = snapshot.content.as_mut().unwrap();
                content.safety = Safety::Disk(Checksums {
                    base: 1,
                    memory: vec![],
                    layers: vec![],
                });
            }
            Action::Verify(snapshot) => {
                drop(observed.snapshots.insert(snapshot, FilesStatus::Good))
            }
            Action::ReportLost { snapshot, .. } => {
                Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap())
                    .nodes
                    .remove(&NODE);
            }
            Action::Collect(objects) => objects
                .iter()
                .for_each(|object| drop(state.tombstones.remove(object))),
        }
    }
}

/// Observes a VM in this condition.
fn set_phase(observed: &mut Observed, vm: VmId, phase: VmPhase) {
    observed.vms.insert(
        vm,
        VmStatus {
            busy: false,
            has_run: true,
            stays_paused: false,
            disk_full: false,
            paging: Default::default(),
            boots_again: None,
            exits: exits(&phase),
            runs_on: None,
            has_group_card: false,
            phase,
        },
    );
}

/// Completes the boot of all booting VMs. Returns `true` if there was one.
fn complete_boots(observed: &mut Observed) -> bool {
    let mut any = false;
    for seen in observed.vms.values_mut() {
        if let VmPhase::Booting { boot } = seen.phase {
            seen.phase = VmPhase::Running { boot };
            any = true;
        }
    }
    any
}

fn end(cause: Cause, at: Millis) -> End {
    End {
        cause,
        detail: "why".into(),
        at,
        exit_code: None,
        obstacle: None,
        is_cut_short: false,
    }
}

/// The past of a VM in this condition.
fn exits(phase: &VmPhase) -> ExitHistory {
    let mut exits = ExitHistory::default();
    if let VmPhase::Ended { boot, end } = phase {
        exits.end(*boot, end.clone());
    }
    exits
}

/// Changes the condition of a VM that has been started, within the same boot.
fn change_phase(observed: &mut Observed, vm: VmId, to: impl Fn(u64) -> VmPhase) {
    let boot = match observed.vms.get(&vm).map(|status| &status.phase) {
        Some(
            VmPhase::Running { boot }
            | VmPhase::Paused { boot }
            | VmPhase::Booting { boot }
            | VmPhase::Ended { boot, .. },
        ) => *boot,
        Some(VmPhase::Unknown) => 1,
        Some(VmPhase::Absent) | None => return,
    };
    set_phase(observed, vm, to(boot));
}

/// Returns an open fork of VM 1 on this node.
fn operation(id: OperationId, expires_at: Millis) -> Operation {
    Operation {
        id,
        owner: "ann".into(),
        kind: OperationKind::Fork,
        state: OperationState::Open,
        vm: Some(VmId(1)),
        snapshot: id.snapshot(),
        mode: CaptureMode::Auto,
        count: 1,
        paused: false,
        results: BTreeMap::new(),
        node: NODE,
        to: None,
        created_at: 0,
        expires_at,
        ended_at: None,
        boots_disk: false,
        cancel_requested: false,
        tentative: None,
        group: None,
        undo: None,
        purpose: None,
    }
}

//! Starts, stops and deletes VMs, and records reports about them.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    completion::{self, forget_stay},
    devices, group_places, preconditions, removal, schedule as schedules, serving, thinning,
    trails,
};
use crate::{
    command::{PowerAction, VmReport},
    features::{RELEASE_0_8, RESUME_ANYWHERE},
    ids::{NodeId, VmId},
    kind::ObjectKind,
    model::{Millis, ObjectId, Phase, Power, Size, State, Unready, Vm, VmSource},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

/// The reason of a VM that [awaits its shutdown](Vm::awaits_shutdown).
const SHUTTING_DOWN: &str = "its guest shuts down before it boots again";

pub(super) fn set_power(
    state: &mut State,
    by: &Actor,
    now: Millis,
    vm: &str,
    action: PowerAction,
) -> Outcome {
    let found = names::vm(state, by, vm)?;
    found.check_ruled_by(by)?;
    preconditions::check_free(state, found)?;
    let vm = Arc::clone(found);
    let id = vm.id;

    if action == PowerAction::Stop && state.has_unsaved_memory(&vm) {
        return Err(preconditions::wrong_state(
            &vm,
            Problem::SuspendedNotStoppable,
        ));
    }
    let PowerChange { power, boots } = power_change(&vm, action)?;
    if !vm.counts_as_running() && matches!(power, Power::Running | Power::Paused) {
        state.check_quota(&vm.ownership.owner, Usage::of_running(&vm))?;
    }
    if boots {
        group_places::check_together(state, &vm)?;
        devices::check_free(state, &vm)?;
    }

    if power != vm.power || boots {
        state.vms.change(&id, |vm| {
            vm.power = power;
            vm.rests_from = None;
            vm.generation += 1;
            if is_stopped(power) {
                vm.next_start = None;
                vm.kept_size = Size::default();
            }
        });
    }

    if boots && needs_shutdown(state, &vm) {
        state.vms.change(&id, |vm| {
            vm.ending_boot = vm.boot;
            vm.phase = Phase::Pending;
            SHUTTING_DOWN.clone_into(&mut vm.reason);
        });
    } else if boots {
        begin_boot(state, id);
    }
    if vm.power == Power::Suspended {
        completion::stop_suspended(state, now, &vm);
    }
    serving::follow_power(state, now, id);
    Ok(Response::Vm(id))
}

impl State {
    /// True if a suspended VM must be resumed to shut down, because its programs and its cache may hold what its disk lacks.
    pub fn has_unsaved_memory(&self, vm: &Vm) -> bool {
        self.has_feature(RELEASE_0_8)
            && self.suspension_of(vm).is_some_and(|saved| !saved.is_lost())
            && self.blocking_gap(vm).is_none()
    }
}

/// True if a VM may have a guest whose power nobody has asked to cut.
fn needs_shutdown(state: &State, vm: &Vm) -> bool {
    state.has_feature(RELEASE_0_8)
        && vm.may_run()
        && vm.next_start.is_none()
        && vm.power != Power::Stopped { force: true }
}

/// Counts a requested start from the VM's disk.
fn begin_boot(state: &mut State, id: VmId) {
    state.vms.change(&id, |vm| {
        vm.boot += 1;
        vm.boots();
        vm.phase = Phase::Pending;
        vm.reason.clear();
        vm.failure = None;
        vm.restarts = 0;
        vm.failed_steps.clear();
        vm.next_start = None;
    });
    trails::note_unlisted_change(state, id);
}

fn is_stopped(power: Power) -> bool {
    matches!(power, Power::Stopped { .. })
}

/// The effect of a power action.
struct PowerChange {
    power: Power,
    /// Whether the VM boots again.
    boots: bool,
}

fn power_change(vm: &Vm, action: PowerAction) -> Result<PowerChange, Rejection> {
    let ended = matches!(vm.phase, Phase::Failed | Phase::Stopped);

    let (power, boots) = match (action, vm.power) {
        (PowerAction::Stop | PowerAction::ForceStop, Power::Suspended) => {
            (Power::Stopped { force: true }, false)
        }
        (_, Power::Suspended) => {
            return Err(preconditions::wrong_state(
                vm,
                Problem::SuspendedNotStartable,
            ));
        }
        (PowerAction::Start, Power::Stopped { .. }) => (Power::Running, true),
        (PowerAction::Start, Power::Running | Power::Paused)
            if ended || vm.next_start.is_some() =>
        {
            (Power::Running, true)
        }
        (PowerAction::Start, Power::Running) => (Power::Running, false),
        (PowerAction::Start, Power::Paused) => {
            return Err(preconditions::wrong_state(vm, Problem::Paused));
        }

        (PowerAction::Stop, Power::Stopped { force }) => (Power::Stopped { force }, false),
        (PowerAction::Stop, Power::Running | Power::Paused) => {
            (Power::Stopped { force: false }, false)
        }
        (PowerAction::ForceStop, _) => (Power::Stopped { force: true }, false),

        (PowerAction::Pause | PowerAction::Resume, Power::Stopped { .. }) => {
            return Err(preconditions::wrong_state(vm, Problem::Stopped));
        }
        (PowerAction::Pause | PowerAction::Resume, Power::Running | Power::Paused) if ended => {
            return Err(preconditions::wrong_state(vm, Problem::NotRunning));
        }
        (PowerAction::Pause, Power::Running | Power::Paused) => (Power::Paused, false),
        (PowerAction::Resume, Power::Running | Power::Paused) => (Power::Running, false),

        (PowerAction::Restart, Power::Stopped { .. }) => {
            return Err(preconditions::wrong_state(vm, Problem::Stopped));
        }
        (PowerAction::Restart, Power::Running | Power::Paused) => (Power::Running, true),
    };
    Ok(PowerChange { power, boots })
}

pub(super) fn delete(state: &mut State, by: &Actor, now: Millis, vm: &str, force: bool) -> Outcome {
    let vm = names::vm(state, by, vm)?;
    vm.check_ruled_by(by)?;
    let ended = matches!(vm.phase, Phase::Stopped | Phase::Failed);
    if !force && !ended && matches!(vm.power, Power::Running | Power::Paused) {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Vm,
            name: vm.name.clone(),
            problem: Problem::Running,
        });
    }
    let id = vm.id;
    schedules::forget(state, now, id);
    remove(state, now, id);
    Ok(Response::DeletedVm(id))
}

/// Removes a VM. Also deletes snapshots that only this VM needed.
pub(super) fn remove(state: &mut State, now: Millis, id: VmId) {
    let Some(vm) = state.vms.remove(&id) else {
        return;
    };

    forget_stay(state, vm.node, id);
    thinning::release_all(state, now, id);
    removal::bury(
        state,
        now,
        ObjectId::Vm(id),
        &vm.name,
        &BTreeSet::from([vm.node]),
    );
    match vm.source {
        VmSource::Image => {}
        VmSource::Snapshot(snapshot) => removal::collect(state, now, Some(snapshot)),
    }
}

/// Never refused: VMs may be gone, moved or restarted since the report.
pub(super) fn report(
    state: &mut State,
    now: Millis,
    node: NodeId,
    reports: &[VmReport],
) -> Outcome {
    for report in reports {
        let Some(vm) = state.vms.get(&report.vm) else {
            continue;
        };
        if vm.node != node || report.boot != vm.boot {
            continue;
        }
        // The report is from before the VM was suspended or resumed.
        if (vm.power == Power::Suspended) != (report.phase == Phase::Suspended) {
            continue;
        }

        if vm.awaits_shutdown() {
            note_shutdown(state, report);
            continue;
        }

        let has_stopped = vm.phase == Phase::Suspended && report.phase == Phase::Stopped;
        let has_booted = matches!(report.phase, Phase::Running | Phase::Paused);
        let has_taken_disk = (has_stopped || has_booted)
            && state.has_feature(RESUME_ANYWHERE)
            && state
                .suspension_with_disk(vm)
                .is_some_and(|suspension| has_booted || suspension.nodes.contains(&node));
        if report.restarts > vm.restarts {
            trails::note_unlisted_change(state, report.vm);
        }
        state.vms.change(&report.vm, |vm| note(vm, report));
        if has_taken_disk {
            completion::forget_suspension(state, now, report.vm);
        }
    }
    Ok(Response::Done)
}

/// Boots a VM once the report says that its earlier guest has ended.
fn note_shutdown(state: &mut State, report: &VmReport) {
    if !matches!(report.phase, Phase::Stopped | Phase::Failed) {
        return;
    }
    state.vms.change(&report.vm, |vm| {
        vm.generation += 1;
        if report.ending.is_some() {
            vm.ending.clone_from(&report.ending);
        }
    });
    begin_boot(state, report.vm);
}

fn note(vm: &mut Vm, report: &VmReport) {
    vm.tentative = None;
    vm.phase = report.phase;
    vm.reason.clone_from(&report.reason);
    vm.failure = report.failure;
    vm.reported_boot = report.boot;
    if matches!(report.phase, Phase::Running | Phase::Paused) {
        // The node now has its own record of the disk layers.
        vm.disk = None;
    }
    if report.phase == Phase::Running {
        vm.first_boot = None;
    }
    if report.ending.is_some() {
        vm.ending.clone_from(&report.ending);
    }
    vm.restarts = report.restarts;
    if vm.restarts > 0 {
        vm.boots();
    }
    // A VM that was stopped in the meantime is not restarted.
    let waits = report.phase == Phase::Restarting && !is_stopped(vm.power);
    vm.next_start = if waits { report.next_start } else { None };
    // The guest powered off. The VM stays off until a user starts it.
    if report.phase == Phase::Stopped && !is_stopped(vm.power) {
        vm.power = Power::Stopped { force: false };
        vm.generation += 1;
    }
}

/// Never refused: the VM may be gone or restarted.
pub(super) fn report_steps(state: &mut State, vm: VmId, boot: u64, failed: &[String]) -> Outcome {
    let is_news = state
        .vms
        .get(&vm)
        .is_some_and(|vm| vm.boot == boot && vm.failed_steps != failed);
    if is_news {
        state.vms.change(&vm, |vm| {
            vm.failed_steps = failed.to_vec();
            pause_if_unready(vm);
        });
    }
    Ok(Response::Done)
}

/// Pauses a VM with failed setup steps if its specification says so.
pub(super) fn pause_if_unready(vm: &mut Vm) {
    let holds = vm.spec.unready == Unready::Hold && !vm.failed_steps.is_empty();
    if holds && vm.power == Power::Running {
        vm.power = Power::Paused;
        vm.generation += 1;
    }
}

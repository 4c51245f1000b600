//! Plans the next step of one VM: compares its desired state with the observed one.

use domain::{
    EndCause, Ending, FailureCause, Millis, Phase, Power, SnapshotId, State, Vm, VmReport, VmSource,
};
use qemu::exits::{Cause, End, ExitHistory, Obstacle};
use vms::status::{Paging, Throttle, VmPhase, VmStatus};

use super::Action;
use crate::reconcile::restart::{Verdict, verdict};

/// Reason for a VM that ran on its node, where none of its files are left.
pub(super) const NOTHING_LEFT: &str = "nothing of it is left on its node: its files were lost, or it was deleted \
    before the cluster's state was restored. Delete it, or start it again from its image";

/// Reason for a VM that QEMU paused because the host's disk is full.
const DISK_FULL: &str = "its host's disk is full: it continues by itself when there is space";

/// Converts the last end of a VM to its replicated form.
fn ending(end: &End) -> Ending {
    Ending {
        cause: match end.cause {
            Cause::Stopped => EndCause::Stopped,
            Cause::Poweroff => EndCause::Poweroff,
            Cause::Reboot => EndCause::Reboot,
            Cause::Panic => EndCause::Panic,
            Cause::Crash => EndCause::Crash,
            Cause::OutOfMemory => EndCause::OutOfMemory,
            Cause::BootFailed => EndCause::BootFailed,
            Cause::StartFailed => EndCause::StartFailed,
            Cause::HostLost => EndCause::HostLost,
            Cause::Unseen => EndCause::Unseen,
            Cause::Exited => EndCause::Exited,
        },
        detail: end.detail.clone(),
        at: end.at,
        exit_code: end.exit_code,
    }
}

fn failure_cause(end: &End) -> FailureCause {
    match end.obstacle {
        Some(Obstacle::BootAttempts) => FailureCause::BootTimeout,
        Some(Obstacle::HostMemory) => FailureCause::NoMemory,
        Some(Obstacle::HostDisk) => FailureCause::NoDisk,
        Some(Obstacle::HostIncompatible) => FailureCause::HostIncompatible,
        None => FailureCause::Other,
    }
}

/// The reason of a running VM. It does not change with each short hold, because each change is an entry of the log.
fn paging_reason(paging: Paging) -> &'static str {
    match paging.throttle {
        Throttle::WaitsForDisk => {
            "it is held, because its host's memory and disk are full: it continues by itself when either has space"
        }
        Throttle::Off if paging.bytes_on_disk == 0 => "",
        Throttle::Off | Throttle::WaitsForMemory => {
            "its host ran short of memory: it may be slower, and memory is paged out to disk"
        }
    }
}

/// The next step of a VM: an action, a report on its condition, or nothing.
#[derive(Debug, Default)]
pub(super) struct VmPlan {
    pub(super) action: Option<Action>,
    pub(super) report: Option<VmReport>,
}

impl VmPlan {
    fn act(action: Action) -> Self {
        Self {
            action: Some(action),
            report: None,
        }
    }

    /// Reports a VM's condition, unless the state already has it.
    fn report(vm: &Vm, status: &VmStatus, phase: Phase, reason: &str) -> Self {
        Self::report_next(vm, status, phase, reason, None)
    }

    /// As [`VmPlan::report`], with the time of the next automatic start.
    fn report_next(
        vm: &Vm,
        status: &VmStatus,
        phase: Phase,
        reason: &str,
        next_start: Option<Millis>,
    ) -> Self {
        let exits = &status.exits;
        let report = VmReport {
            vm: vm.id,
            boot: vm.boot,
            phase,
            reason: reason.to_owned(),
            failure: None,
            ending: exits.last.as_ref().map(ending),
            // The restarts were counted for the last boot that ended.
            restarts: if exits.boot == vm.boot {
                exits.restarts
            } else {
                0
            },
            next_start,
        };
        let known = vm.phase == phase
            && vm.reported_boot == vm.boot
            && vm.reason == reason
            && (report.ending.is_none() || vm.ending == report.ending)
            && vm.restarts == report.restarts
            && vm.next_start == next_start;
        Self {
            action: None,
            report: (!known).then_some(report),
        }
    }
}

/// Returns the next step of `vm`. `status` is missing if this node has no files of the VM. `now` is the host's time.
pub(super) fn plan_vm(state: &State, vm: &Vm, status: Option<&VmStatus>, now: Millis) -> VmPlan {
    let absent = VmStatus {
        busy: false,
        has_run: false,
        stays_paused: false,
        disk_full: false,
        paging: Default::default(),
        boots_again: None,
        exits: ExitHistory::default(),
        runs_on: None,
        has_group_card: false,
        phase: VmPhase::Absent,
    };

    // The VM ran here in this boot, but no files are left. A start from its image would make it another VM.
    let nothing_is_left = status.is_none()
        && vm.reported_boot == vm.boot
        && matches!(vm.phase, Phase::Running | Phase::Paused)
        && matches!(vm.power, Power::Running | Power::Paused);
    let status = status.unwrap_or(&absent);
    if !status.busy && status.is_unresponsive() && vm.power == (Power::Stopped { force: true }) {
        return VmPlan::act(Action::Kill(vm.id));
    }
    if status.busy || status.phase == VmPhase::Unknown {
        return VmPlan::default();
    }

    if nothing_is_left {
        return VmPlan::report(vm, status, Phase::Failed, NOTHING_LEFT);
    }
    if let Some(snapshot) = missing_disk(state, vm, status) {
        return VmPlan::act(Action::FetchSnapshot(snapshot));
    }
    match (&status.phase, vm.power) {
        (VmPhase::Unknown, _) => VmPlan::default(),
        // The state answers this report with the next boot.
        (VmPhase::Absent | VmPhase::Ended { .. }, _) if vm.awaits_shutdown() => {
            VmPlan::report(vm, status, Phase::Stopped, "")
        }
        (VmPhase::Absent | VmPhase::Ended { .. }, Power::Suspended) => {
            VmPlan::report(vm, status, Phase::Suspended, &vm.reason)
        }
        (VmPhase::Absent, Power::Stopped { .. }) => VmPlan::report(vm, status, Phase::Stopped, ""),
        (VmPhase::Absent, _) => plan_start(vm, status),
        (VmPhase::Ended { end, .. }, Power::Stopped { .. }) => {
            VmPlan::report(vm, status, Phase::Stopped, &end.detail)
        }
        (VmPhase::Ended { boot, .. }, _) if *boot < vm.boot => plan_start(vm, status),
        (VmPhase::Ended { end, .. }, _) => {
            let mut next = plan_after_end(vm, status, end, now);
            if let Some(report) = &mut next.report
                && report.phase == Phase::Failed
            {
                report.failure = Some(failure_cause(end));
            }
            next
        }
        (
            VmPhase::Booting { boot } | VmPhase::Running { boot } | VmPhase::Paused { boot },
            power,
        ) => plan_process(vm, status, *boot, power),
    }
}

/// The snapshot to fetch for the disk of a VM that was stopped while only other nodes or the bucket had its suspension.
fn missing_disk(state: &State, vm: &Vm, status: &VmStatus) -> Option<SnapshotId> {
    let suspension = state.suspension_with_disk(vm)?;
    let is_needed = vm.phase == Phase::Suspended || !status.has_run;
    (is_needed && !suspension.is_lost() && !suspension.nodes.contains(&vm.node))
        .then_some(suspension.id)
}

/// Plans for a VM whose process ended without a request. Restarts it according to its restart policy, or reports the
/// end.
fn plan_after_end(vm: &Vm, status: &VmStatus, end: &End, now: Millis) -> VmPlan {
    // A fork that never ran has no disk to start from, and the user has already been told that it failed.
    let may_start = status.has_run || vm.disk.is_some() || vm.source == VmSource::Image;
    match verdict(vm.spec.restart, end, status.exits.in_a_row, now) {
        Verdict::Start if may_start => VmPlan::act(Action::Boot {
            vm: vm.id,
            boot: vm.boot,
        }),
        Verdict::Wait { until, wait } if may_start => {
            let detail = &end.detail;
            let times = status.exits.restarts + 1;
            let seconds = wait / 1000;
            let reason =
                format!("{detail}; starting again {seconds} s after that (restart {times})");
            VmPlan::report_next(vm, status, Phase::Restarting, &reason, Some(until))
        }
        Verdict::Stay | Verdict::Start | Verdict::Wait { .. } => {
            let phase = if end.is_orderly() {
                Phase::Stopped
            } else {
                Phase::Failed
            };
            VmPlan::report(vm, status, phase, &end.detail)
        }
    }
}

/// Plans for a VM that has a process.
fn plan_process(vm: &Vm, status: &VmStatus, boot: u64, power: Power) -> VmPlan {
    match (&status.phase, power) {
        (_, Power::Stopped { force: true }) => VmPlan::act(Action::Kill(vm.id)),
        // The VM's suspended state is on disk, so the process is no longer needed.
        (_, Power::Suspended) => VmPlan::act(Action::Kill(vm.id)),
        // A shutdown could not write anything now.
        (_, Power::Stopped { force: false }) if status.disk_full => {
            VmPlan::report(vm, status, Phase::Paused, DISK_FULL)
        }
        _ if vm.awaits_shutdown() && status.disk_full => VmPlan::default(),
        _ if vm.awaits_shutdown() => VmPlan::act(Action::Stop(vm.id)),
        (_, Power::Stopped { force: false }) => VmPlan::act(Action::Stop(vm.id)),
        _ if boot < vm.boot => VmPlan::act(Action::Kill(vm.id)),
        (VmPhase::Running { .. }, Power::Running) => {
            VmPlan::report(vm, status, Phase::Running, paging_reason(status.paging))
        }
        (VmPhase::Paused { .. }, Power::Paused) => VmPlan::report(vm, status, Phase::Paused, ""),
        (VmPhase::Paused { .. }, Power::Running) if status.disk_full => {
            VmPlan::report(vm, status, Phase::Paused, DISK_FULL)
        }
        (VmPhase::Paused { .. }, Power::Running) => VmPlan::act(Action::Resume(vm.id)),
        (VmPhase::Running { .. }, Power::Paused) => VmPlan::act(Action::Pause(vm.id)),
        // The first boot needs no report, unless it is repeated. If the VM must be paused, that happens once it is up.
        (VmPhase::Booting { .. }, _) if vm.phase == Phase::Pending => match &status.boots_again {
            Some(why) => VmPlan::report(vm, status, Phase::Pending, why),
            None => VmPlan::default(),
        },
        (VmPhase::Booting { .. }, _) => {
            let why = status.exits.last.as_ref().map_or("", |end| &end.detail);
            VmPlan::report(vm, status, Phase::Restarting, why)
        }
        (VmPhase::Unknown | VmPhase::Absent | VmPhase::Ended { .. }, _) => VmPlan::default(),
    }
}

/// Plans the start of a VM without a process. A fork that has never run starts from its snapshot; all other VMs boot.
fn plan_start(vm: &Vm, status: &VmStatus) -> VmPlan {
    if vm.phase == Phase::Failed && vm.reported_boot == vm.boot {
        // The start failed, and no user has asked for another attempt.
        return VmPlan::default();
    }
    match vm.source {
        // A VM that came to this node without a process already has its disk.
        VmSource::Snapshot(snapshot) if !status.has_run && vm.disk.is_none() => {
            VmPlan::act(Action::Restore {
                vm: vm.id,
                boot: vm.boot,
                snapshot,
                paused: vm.power == Power::Paused,
            })
        }
        VmSource::Image | VmSource::Snapshot(_) => VmPlan::act(Action::Boot {
            vm: vm.id,
            boot: vm.boot,
        }),
    }
}

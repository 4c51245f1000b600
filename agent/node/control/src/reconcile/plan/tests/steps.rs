//! Property tests of the next step of one VM, for any desired state and any observation.

use domain::{EndCause, Ending, FailureCause, VmReport};
use proptest::{bool::weighted, option, prelude::*, sample::select};
use qemu::exits::Obstacle;
use vms::status::{Paging, Throttle};

use super::*;
use crate::reconcile::plan::vm::{VmPlan, plan_vm};

const BOOT: u64 = 2;
const SOURCE: SnapshotId = SnapshotId(9);
/// The time of each end. The first restart is due a second later.
const ENDED_AT: Millis = 1_000;

#[derive(Debug, Clone)]
struct Case {
    vm: Vm,
    /// `None` if the node has no files of the VM.
    status: Option<VmStatus>,
    /// The nodes that have the VM's source.
    holders: Vec<NodeId>,
    now: Millis,
}

prop_compose! {
    fn any_vm()(
        power in select(&[Power::Running, Power::Running, Power::Paused, Power::Suspended,
            Power::Stopped { force: false }, Power::Stopped { force: true }][..]),
        phase in select(&[Phase::Pending, Phase::Running, Phase::Paused, Phase::Stopped, Phase::Failed,
            Phase::Suspended, Phase::Restarting][..]),
        reported in BOOT - 1..=BOOT,
        source in select(&[VmSource::Image, VmSource::Snapshot(SOURCE)][..]),
        restart in select(&[RestartPolicy::Never, RestartPolicy::OnFailure][..]),
        disk in option::weighted(0.3, Just(vec![SOURCE.0])),
        is_ending in weighted(0.2),
    ) -> Vm {
        let mut vm = vm(1, power, phase, BOOT, reported, source);
        vm.spec.restart = restart;
        vm.disk = disk;
        vm.ending_boot = if is_ending { BOOT } else { 0 };
        vm
    }
}

fn any_phase() -> impl Strategy<Value = VmPhase> {
    let crash = End {
        obstacle: Some(Obstacle::HostDisk),
        ..end(Cause::Crash, ENDED_AT)
    };
    let ends = select(vec![crash, end(Cause::Poweroff, ENDED_AT)]);
    // The node's state may be older than its process.
    (select(&[BOOT - 1, BOOT, BOOT, BOOT + 1][..]), ends).prop_flat_map(|(boot, end)| {
        prop_oneof![
            1 => Just(VmPhase::Unknown),
            2 => Just(VmPhase::Absent),
            2 => Just(VmPhase::Booting { boot }),
            2 => Just(VmPhase::Running { boot }),
            2 => Just(VmPhase::Paused { boot }),
            4 => Just(VmPhase::Ended { boot, end }),
        ]
    })
}

prop_compose! {
    fn any_status()(
        phase in any_phase(),
        busy in weighted(0.1),
        has_run: bool,
        disk_full in weighted(0.3),
        throttle in select(&[Throttle::Off, Throttle::Off, Throttle::WaitsForMemory, Throttle::WaitsForDisk][..]),
        bytes_on_disk in 0..2u64,
        restarts in 0..3u32,
    ) -> VmStatus {
        VmStatus {
            busy,
            has_run,
            stays_paused: false,
            disk_full,
            paging: Paging { bytes_on_disk, throttle },
            boots_again: None,
            exits: ExitHistory { restarts, ..exits(&phase) },
            runs_on: None,
            has_group_card: false,
            phase,
        }
    }
}

prop_compose! {
    fn any_case()(
        vm in any_vm(),
        status in option::weighted(0.85, any_status()),
        holders in select(vec![vec![], vec![NODE], vec![NODE + 1]]),
        now in select(&[ENDED_AT, LATER][..]),
    ) -> Case {
        Case { vm, status, holders, now }
    }
}

impl Case {
    fn plan(&self) -> VmPlan {
        let mut state = State::new();
        let mut source = snapshots::snapshot(SOURCE.0, Safety::Memory);
        source.nodes = self.holders.iter().copied().collect();
        source.vm.vm = self.vm.id;
        source.content.as_mut().unwrap().layers = vec![SOURCE.0];
        state.snapshots.insert(SOURCE, Arc::new(source));
        plan_vm(&state, &self.vm, self.status.as_ref(), self.now)
    }

    fn is(&self, fact: impl Fn(&VmStatus) -> bool) -> bool {
        self.status.as_ref().is_some_and(fact)
    }

    fn phase(&self) -> &VmPhase {
        let status = self.status.as_ref();
        status.map_or(&VmPhase::Absent, |status| &status.phase)
    }

    /// The boot of the VM's process.
    fn process(&self) -> Option<u64> {
        match self.phase() {
            VmPhase::Booting { boot } | VmPhase::Running { boot } | VmPhase::Paused { boot } => {
                Some(*boot)
            }
            VmPhase::Unknown | VmPhase::Absent | VmPhase::Ended { .. } => None,
        }
    }

    /// How the requested boot has ended.
    fn end(&self) -> Option<&End> {
        match self.phase() {
            VmPhase::Ended { boot, end } if *boot >= BOOT => Some(end),
            _ => None,
        }
    }

    fn is_wanted(&self) -> bool {
        matches!(self.vm.power, Power::Running | Power::Paused)
    }

    fn was_reported_as(&self, phases: &[Phase]) -> bool {
        self.vm.reported_boot == BOOT && phases.contains(&self.vm.phase)
    }

    fn has_lost_its_files(&self) -> bool {
        self.status.is_none()
            && self.is_wanted()
            && self.was_reported_as(&[Phase::Running, Phase::Paused])
    }

    /// True for a VM that was stopped while it was suspended, if only another node has that disk.
    fn has_its_disk_elsewhere(&self) -> bool {
        let vm = &self.vm;
        vm.disk.is_some()
            && vm.source != VmSource::Image
            && vm.power != Power::Suspended
            && (vm.phase == Phase::Suspended || !self.is(|status| status.has_run))
            && self.holders == [NODE + 1]
    }

    /// True for a fork that has never run: all that it has is its snapshot.
    fn is_new_fork(&self) -> bool {
        self.vm.source != VmSource::Image
            && self.vm.disk.is_none()
            && !self.is(|status| status.has_run)
    }

    /// True unless something else comes before what the VM's user has asked for.
    fn is_free(&self) -> bool {
        !self.is(|status| status.busy || status.phase == VmPhase::Unknown)
            && !self.has_lost_its_files()
            && !self.has_its_disk_elsewhere()
    }

    fn is_to_restart(&self) -> bool {
        self.end().is_some_and(|end| end.cause == Cause::Crash)
            && self.vm.spec.restart == RestartPolicy::OnFailure
            && !self.is_new_fork()
    }

    fn expected_start(&self) -> Option<Action> {
        let is_due = match self.end() {
            Some(_) => self.is_to_restart() && self.now == LATER,
            None => self.process().is_none() && !self.was_reported_as(&[Phase::Failed]),
        };
        let vm = self.vm.id;
        let boot = BOOT;
        let start = if self.is_new_fork() {
            Action::Restore {
                vm,
                boot,
                snapshot: SOURCE,
                paused: self.vm.power == Power::Paused,
            }
        } else {
            Action::Boot { vm, boot }
        };
        (self.is_free() && self.is_wanted() && !self.vm.awaits_shutdown() && is_due)
            .then_some(start)
    }

    fn expected_end(&self) -> Option<Action> {
        let vm = &self.vm;
        let is_forced = vm.power == Power::Stopped { force: true };
        if self.is(|status| !status.busy && status.is_unresponsive()) {
            return is_forced.then_some(Action::Kill(vm.id));
        }

        let boot = self.process().filter(|_| self.is_free())?;
        if vm.awaits_shutdown() || vm.power == (Power::Stopped { force: false }) {
            // On a full disk, a shutdown would lose what the guest has not written.
            return self
                .is(|status| !status.disk_full)
                .then_some(Action::Stop(vm.id));
        }
        (!self.is_wanted() || boot < BOOT).then_some(Action::Kill(vm.id))
    }

    /// The phase that users should see while the node has nothing to do. `None` if the last report stays.
    fn expected_phase(&self) -> Option<Phase> {
        let vm = &self.vm;
        if self.has_lost_its_files() {
            return Some(Phase::Failed);
        }
        let phase = match (self.phase(), vm.power) {
            _ if !self.is_free() => return None,
            (VmPhase::Absent | VmPhase::Ended { .. }, Power::Suspended) => Phase::Suspended,
            (VmPhase::Absent | VmPhase::Ended { .. }, _)
                if !self.is_wanted() || vm.awaits_shutdown() =>
            {
                Phase::Stopped
            }
            (VmPhase::Ended { .. }, _) if self.is_to_restart() => Phase::Restarting,
            (VmPhase::Ended { .. } | VmPhase::Absent | VmPhase::Unknown, _) => {
                match self.end()?.cause {
                    Cause::Poweroff => Phase::Stopped,
                    _ => Phase::Failed,
                }
            }
            // The process waits for space on the disk.
            _ if vm.awaits_shutdown() => return None,
            (VmPhase::Paused { .. }, _) | (_, Power::Stopped { .. }) => Phase::Paused,
            (VmPhase::Running { .. }, _) => Phase::Running,
            (VmPhase::Booting { .. }, _) if vm.phase == Phase::Pending => return None,
            (VmPhase::Booting { .. }, _) => Phase::Restarting,
        };
        Some(phase)
    }

    fn record(&mut self, report: &VmReport) {
        let vm = &mut self.vm;
        vm.phase = report.phase;
        vm.reported_boot = report.boot;
        vm.reason.clone_from(&report.reason);
        vm.ending = report.ending.clone().or(vm.ending.take());
        vm.restarts = report.restarts;
        vm.next_start = report.next_start;
    }
}

const OLD_ENDING: Ending = Ending {
    cause: EndCause::Panic,
    detail: String::new(),
    at: 0,
    exit_code: None,
};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn a_vm_starts_exactly_when_it_should_and_from_its_own_state(case in any_case()) {
        let action = case.plan().action;
        let fetches = action == Some(Action::FetchSnapshot(SOURCE));
        let is_idle = !case.is(|status| status.busy || status.phase == VmPhase::Unknown);
        prop_assert_eq!(fetches, is_idle && case.has_its_disk_elsewhere() && !case.has_lost_its_files());

        let start = action.filter(|action| matches!(action, Action::Boot { .. } | Action::Restore { .. }));
        prop_assert_eq!(start, case.expected_start());
    }

    #[test]
    fn a_guest_is_ended_only_on_request_and_as_gently_as_requested(case in any_case()) {
        let end = case.plan().action.filter(|action| matches!(action, Action::Stop(_) | Action::Kill(_)));
        prop_assert_eq!(end, case.expected_end());
    }

    #[test]
    fn a_guest_is_paused_and_resumed_on_request_unless_the_disk_is_full(case in any_case()) {
        let is_current = case.is_free() && case.process() >= Some(BOOT) && !case.vm.awaits_shutdown();
        let expected = match (case.phase(), case.vm.power) {
            (VmPhase::Running { .. }, Power::Paused) => Some(Action::Pause(case.vm.id)),
            (VmPhase::Paused { .. }, Power::Running) if case.is(|status| !status.disk_full) => Some(Action::Resume(case.vm.id)),
            _ => None,
        };
        let action = case.plan().action.filter(|action| matches!(action, Action::Pause(_) | Action::Resume(_)));
        prop_assert_eq!(action, expected.filter(|_| is_current));
    }

    #[test]
    fn users_see_what_the_node_sees(mut case in any_case()) {
        // No report has this value, so each is news.
        case.vm.restarts = 9;
        let VmPlan { action: None, report } = case.plan() else { return Ok(()) };
        prop_assert_eq!(report.as_ref().map(|report| report.phase), case.expected_phase());
        let (Some(report), Some(status)) = (report, &case.status) else { return Ok(()) };

        prop_assert_eq!(report.restarts, if status.exits.boot == BOOT { status.exits.restarts } else { 0 });
        prop_assert_eq!(report.ending.map(|ending| ending.at), status.exits.last.as_ref().map(|end| end.at));
        prop_assert_eq!(report.failure, (report.phase == Phase::Failed).then_some(FailureCause::NoDisk));
        if report.phase == Phase::Running {
            prop_assert_eq!(report.reason.contains("memory"), status.paging != Paging::default());
            prop_assert_eq!(report.reason.contains("held"), status.paging.throttle == Throttle::WaitsForDisk);
        }
    }

    #[test]
    fn a_report_is_sent_until_the_state_has_all_of_it(mut case in any_case(), missed in 0..6) {
        case.vm.ending = Some(OLD_ENDING);
        let Some(report) = case.plan().report else { return Ok(()) };
        case.record(&report);
        // A phase can decide the next step, as the end of a suspension does.
        let is_same = |case: &Case| case.is_free() && case.expected_phase() == Some(report.phase);
        if is_same(&case) {
            prop_assert_eq!(case.plan().report, None);
        }

        let vm = &mut case.vm;
        match missed {
            0 => vm.reported_boot -= 1,
            1 if report.phase != Phase::Suspended => vm.reason.push('!'),
            2 if report.ending.is_some() => vm.ending = Some(OLD_ENDING),
            3 => vm.next_start = Some(1),
            4 if report.phase != Phase::Pending => vm.phase = Phase::Pending,
            _ => vm.restarts += 1,
        }
        if is_same(&case) {
            prop_assert_eq!(case.plan().report, Some(report));
        }
    }
}

//! Samples of commands that start, report and end operations: captures, forks, resets and moves.

use raft::state::*;

use super::{candidates, constraints};
use crate::samples::{content, labels, settings};

pub fn commands(operation: OperationId) -> Vec<(&'static str, Command)> {
    let capture = |name: Option<&str>, mode| Command::CreateSnapshot {
        operation,
        vm: "a".into(),
        name: name.map(Into::into),
        mode,
        life: Life::Unbounded,
        replicas: 2,
        candidates: candidates(),
        expires_at: 9_000,
    };
    let fork = |source, name: Option<&str>, by_guest, placing| Command::Fork {
        operation,
        source,
        count: 1_000,
        name: name.map(Into::into),
        mode: CaptureMode::Live,
        paused: by_guest,
        labels: labels(),
        settings: settings(),
        by_guest,
        has_secrets: by_guest,
        placing,
        life: match by_guest {
            true => Life::Unbounded,
            false => Life::Leased(LeaseId(0x61)),
        },
        constraints: constraints(),
        candidates: candidates(),
        expires_at: 9_000,
        attach: Default::default(),
    };
    let snapshot = |vm: Option<&str>| ForkSource::Snapshot {
        snapshot: "gold".into(),
        vm: vm.map(Into::into),
    };
    let group = |name: Option<&str>| Command::ForkGroup {
        operation,
        group: "app".into(),
        count: 3,
        name: name.map(Into::into),
        mode: CaptureMode::Auto,
        life: Life::Until(9_000),
        candidates: candidates(),
        expires_at: 9_000,
    };
    vec![
        ("fork-group", group(None)),
        ("fork-group-named", group(Some("try"))),
        ("capture-named", capture(Some("gold"), CaptureMode::Auto)),
        ("capture-paused", capture(None, CaptureMode::Paused)),
        (
            "fork-vm",
            fork(
                ForkSource::Vm("a".into()),
                Some("c"),
                true,
                Placing::WithSource,
            ),
        ),
        (
            "fork-snapshot",
            fork(snapshot(None), None, false, Placing::Spread),
        ),
        (
            "fork-near",
            fork(snapshot(None), None, false, Placing::Near),
        ),
        (
            "fork-vm-and-snapshot",
            fork(
                snapshot(Some("a")),
                None,
                false,
                Placing::On("node2".into()),
            ),
        ),
        (
            "reset",
            Command::ResetVm {
                operation,
                vm: "a".into(),
                to: Some(("gold".into(), Some("a".into()))),
                paused: true,
                expires_at: 70,
            },
        ),
        (
            "resume-suspended",
            Command::ResetVm {
                operation,
                vm: "a".into(),
                to: None,
                paused: false,
                expires_at: 70,
            },
        ),
        (
            "suspend",
            Command::SuspendVm {
                operation,
                vm: "a".into(),
                mode: CaptureMode::Auto,
                expires_at: 70,
            },
        ),
        (
            "move",
            Command::MoveVm {
                operation,
                vm: "a".into(),
                node: Some("n2".into()),
                candidates: candidates(),
                expires_at: 70,
            },
        ),
        (
            "arrive",
            Command::Arrive {
                operation,
                node: 2,
                content: Some(content()),
                disk: Some(vec![0x77]),
            },
        ),
        (
            "fail",
            Command::FailOperation {
                operation,
                reason: "disk full".into(),
                cancelled: true,
            },
        ),
        (
            "cancel",
            Command::CancelOperation {
                operation: "01ABC".into(),
            },
        ),
        (
            "close-parts",
            Command::CloseParts {
                node: 2,
                reason: "silent".into(),
            },
        ),
        (
            "group-captured",
            Command::GroupCaptured {
                captured: vec![(operation, content()), (operation.part(1), content())],
            },
        ),
        (
            "report-group",
            Command::ReportGroup {
                results: vec![(operation, vec![(0, ChildResult::default())])],
            },
        ),
        (
            "delete-group",
            Command::DeleteGroup {
                group: "app".into(),
                force: true,
            },
        ),
        (
            "report-children",
            Command::ReportChildren {
                operation,
                results: vec![
                    (
                        0,
                        ChildResult {
                            running_us: 21_000,
                            ready_us: 24_000,
                            error: String::new(),
                            gave_way: false,
                            failed_steps: vec!["clock: refused".into()],
                        },
                    ),
                    (
                        999,
                        ChildResult {
                            running_us: 0,
                            ready_us: 0,
                            error: "no memory".into(),
                            gave_way: false,
                            failed_steps: Vec::new(),
                        },
                    ),
                ],
            },
        ),
    ]
}

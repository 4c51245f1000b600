//! Samples of commands that start, report and end operations: captures, forks, resets and moves.

use domain::*;

use super::{candidates, constraints};
use crate::samples::{content, labels, settings};

pub fn commands(operation: OperationId) -> Vec<(&'static str, Command)> {
    let capture = |name: Option<&str>, mode| {
        CreateSnapshot {
            note: Default::default(),
            operation,
            vm: "a".into(),
            name: name.map(Into::into),
            mode,
            life: Life::Unbounded,
            replicas: 2,
            candidates: candidates(),
            expires_at: 9_000,
        }
        .into()
    };
    let fork = |source, name: Option<&str>, by_guest, placing| {
        Fork {
            operation,
            source,
            count: 1_000,
            name: name.map(Into::into),
            mode: CaptureMode::Live,
            paused: by_guest,
            labels: labels(),
            settings: settings(),
            by_guest,
            boots_disk: false,
            has_secrets: by_guest,
            secrets: Default::default(),
            placing,
            life: match by_guest {
                true => Life::Unbounded,
                false => Life::Leased(LeaseId(0x61)),
            },
            constraints: constraints(),
            candidates: candidates(),
            expires_at: 9_000,
            attach: Default::default(),
            serving: Default::default(),
            egress: None,
            size: Default::default(),
            disk_bytes: 0,
            rates: Default::default(),
            resizes_template: false,
            checkpoints: None,
        }
        .into()
    };
    let snapshot = |vm: Option<&str>| ForkSource::Snapshot {
        snapshot: "gold".into(),
        vm: vm.map(Into::into),
    };
    let group = |name: Option<&str>| {
        ForkGroup {
            operation,
            group: "app".into(),
            count: 3,
            name: name.map(Into::into),
            mode: CaptureMode::Auto,
            life: Life::Until(9_000),
            candidates: candidates(),
            expires_at: 9_000,
        }
        .into()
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
            ResetVm {
                operation,
                vm: "a".into(),
                to: Some(("gold".into(), Some("a".into()))),
                paused: true,
                expires_at: 70,
                boots_disk: false,
                candidates: Vec::new(),
                undo: None,
            }
            .into(),
        ),
        (
            "resume-suspended",
            ResetVm {
                operation,
                vm: "a".into(),
                to: None,
                paused: false,
                expires_at: 70,
                boots_disk: false,
                candidates: Vec::new(),
                undo: None,
            }
            .into(),
        ),
        (
            "suspend",
            SuspendVm {
                operation,
                vm: "a".into(),
                mode: CaptureMode::Auto,
                expires_at: 70,
                boots_on_resume: false,
                is_rescue: false,
            }
            .into(),
        ),
        (
            "move",
            MoveVm {
                operation,
                vm: "a".into(),
                node: Some("n2".into()),
                candidates: candidates(),
                expires_at: 70,
            }
            .into(),
        ),
        (
            "arrive",
            Arrive {
                operation,
                node: 2,
                content: Some(content()),
                disk: Some(vec![0x77]),
            }
            .into(),
        ),
        (
            "fail",
            FailOperation {
                operation,
                reason: "disk full".into(),
                cancelled: true,
                cause: None,
            }
            .into(),
        ),
        (
            "cancel",
            CancelOperation {
                operation: "01ABC".into(),
            }
            .into(),
        ),
        (
            "close-parts",
            CloseParts {
                node: 2,
                reason: "silent".into(),
            }
            .into(),
        ),
        (
            "group-captured",
            GroupCaptured {
                captured: vec![(operation, content()), (operation.part(1), content())],
            }
            .into(),
        ),
        (
            "report-group",
            ReportGroup {
                results: vec![(operation, vec![(0, ChildResult::default())])],
            }
            .into(),
        ),
        (
            "delete-group",
            DeleteGroup {
                group: "app".into(),
                force: true,
            }
            .into(),
        ),
        (
            "report-children",
            ReportChildren {
                operation,
                results: vec![
                    (
                        0,
                        ChildResult {
                            running_us: 21_000,
                            ready_us: 24_000,
                            error: String::new(),
                            lost_process: false,
                            failed_steps: vec!["clock: refused".into()],
                            cause: None,
                        },
                    ),
                    (
                        999,
                        ChildResult {
                            running_us: 0,
                            ready_us: 0,
                            error: "no memory".into(),
                            lost_process: false,
                            failed_steps: Vec::new(),
                            cause: None,
                        },
                    ),
                ],
            }
            .into(),
        ),
    ]
}

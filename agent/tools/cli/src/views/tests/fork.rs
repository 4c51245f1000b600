//! Tests of what `fpagent fork` prints.

use proto::v1;
use serde_json::json;

use super::check_json;
use crate::{output::Row as _, views::fork::ForkView};

fn fork() -> v1::ForkResponse {
    let child = |name: &str, error: &str| v1::ForkedVm {
        id: format!("id-{name}"),
        name: name.into(),
        node: "host-b".into(),
        state: if error.is_empty() {
            v1::VmState::Running
        } else {
            v1::VmState::Failed
        }
        .into(),
        running_ms: if error.is_empty() { 81.234_56 } else { 0.0 },
        ready_ms: if error.is_empty() { 81.234_56 } else { 0.0 },
        error: error.into(),
        ..Default::default()
    };
    v1::ForkResponse {
        operation: "01O".into(),
        snapshot: "01C".into(),
        pause_ms: 5.25,
        children: vec![child("demo-1", ""), child("demo-2", "no memory")],
        capture: None,
        warnings: Vec::new(),
    }
}

#[test]
fn a_fork_is_printed() {
    let view = ForkView::from(fork());
    check_json(
        &view,
        &json!({
            "operation": "01O", "snapshot": "01C", "pauseMs": 5.25,
            "children": [
                {"id": "id-demo-1", "name": "demo-1", "node": "host-b", "state": "running", "runningMs": 81.235,
                 "readyMs": 81.235, "error": "", "failedSteps": []},
                {"id": "id-demo-2", "name": "demo-2", "node": "host-b", "state": "failed", "runningMs": 0.0,
                 "readyMs": 0.0, "error": "no memory", "failedSteps": []},
            ],
        }),
    );
    assert_eq!(view.failed(), 1);
    assert_eq!(
        view.summary(),
        "1 of 2 running after 81.2 ms; the parent was paused for 5.2 ms"
    );
}

#[test]
fn failed_steps_of_a_fork_are_printed() {
    let mut fork = fork();
    fork.children[0].failed_steps = vec!["clock: refused".into(), "hook x: 1".into()];
    let view = ForkView::from(fork);
    assert_eq!(view.failed(), 1, "a child with failed steps runs");
    assert!(
        view.summary().contains("; steps failed in 1;"),
        "{}",
        view.summary()
    );
    let cells = view.children[0].cells(false);
    assert!(
        cells.contains(&"clock: refused; hook x: 1".to_owned()),
        "{cells:?}"
    );
}

#[test]
fn a_forks_pause_is_printed_once_and_first() {
    let capture = Some(v1::CaptureReport {
        pause_ms: 5.25,
        note: "wrote too fast".into(),
        ..Default::default()
    });
    let view = ForkView::from(v1::ForkResponse {
        capture,
        children: vec![],
        ..fork()
    });
    let text = serde_json::to_string(&view).unwrap();
    assert_eq!(text.matches("\"pauseMs\"").count(), 1, "{text}");
    assert!(
        text.starts_with(r#"{"operation":"01O","snapshot":"01C","pauseMs":5.25,"children":"#),
        "{text}"
    );
    assert!(view.summary().ends_with("(wrote too fast)"));
}

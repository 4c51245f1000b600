//! Tests of what is printed about groups and their forks.

use proto::v1;

use crate::{output::Row as _, views::group::GroupForkView};

#[test]
fn a_group_and_its_fork_are_printed() {
    let member = |number: u32, state: v1::VmState| v1::GroupMember {
        number,
        address: format!("10.87.0.{number}"),
        id: format!("01{number}"),
        name: format!("m{number}"),
        state: state.into(),
        reason: String::new(),
    };
    let group = v1::Group {
        id: "011".into(),
        name: "app".into(),
        owner: "ann".into(),
        node: "host-a".into(),
        members: vec![
            member(1, v1::VmState::Running),
            member(2, v1::VmState::Paused),
        ],
    };
    assert_eq!(
        group.cells(false),
        ["app", "1 of 2 running", "host-a", "m1,m2"]
    );
    let child = |name: &str, error: &str| v1::ForkedVm {
        name: name.into(),
        error: error.into(),
        running_ms: 81.2,
        ..Default::default()
    };
    let copy = |name: &str, error: &str| v1::GroupCopy {
        id: "013".into(),
        name: name.into(),
        members: vec![child("m1-1", error), child("m2-1", error)],
        error: error.into(),
    };
    let captured = v1::CapturedMember {
        name: "m1".into(),
        operation: "014".into(),
        snapshot: "015".into(),
        pause_ms: 4.25,
        capture: None,
    };
    let fork = GroupForkView::from(v1::ForkGroupResponse {
        operation: "014".into(),
        pause_ms: 5.5,
        members: vec![captured],
        copies: vec![copy("app-1", ""), copy("app-2", "no memory")],
    });
    assert_eq!(
        fork.copies[0].cells(false),
        ["app-1", "m1-1,m2-1", "81.2ms", ""]
    );
    assert_eq!(fork.copies[1].cells(false)[3], "no memory");
    assert_eq!((fork.failed(), fork.why_failed()), (1, Some("no memory")));
    assert_eq!(
        fork.summary(),
        "1 of 2 copies running; the group was paused for 5.5 ms (m1 4.2 ms)"
    );
}

//! Tests for request ids: a request takes effect once, however often it is sent.

use super::*;

#[test]
fn a_repeated_request_has_no_further_effect() {
    let mut world = World::new();
    let request = |id: &str, body| {
        Some(RequestKey {
            id: id.into(),
            body: [body; 32],
        })
    };
    let first = Proposal {
        request: request("r-1", 1),
        by: Actor::cluster(),
        now: 1,
        command: world.vm("a").into(),
    };
    let outcome = apply(&mut world.state, &first);
    assert!(matches!(outcome, Ok(Response::Vm(_))));
    let after = world.state.clone();

    // The same request with other ids and another time returns the first outcome and does nothing.
    let again = Proposal {
        request: request("r-1", 1),
        by: Actor::cluster(),
        now: 2,
        command: world.vm("a").into(),
    };
    assert_eq!(apply(&mut world.state, &again), outcome);
    assert_eq!(world.state, after);

    let other_body = Proposal {
        request: request("r-1", 2),
        by: Actor::cluster(),
        now: 2,
        command: world.vm("b").into(),
    };
    assert_eq!(
        apply(&mut world.state, &other_body),
        Err(Rejection::RequestIdReused { id: "r-1".into() })
    );
    assert_eq!(world.state, after);
}

#[test]
fn a_refused_request_stays_refused() {
    let mut world = World::new();
    let stop = SetPower {
        vm: "a".into(),
        action: PowerAction::Stop,
    };
    let proposal = Proposal {
        request: Some(RequestKey {
            id: "r".into(),
            body: [1; 32],
        }),
        by: Actor::cluster(),
        now: 1,
        command: stop.into(),
    };
    let outcome = apply(&mut world.state, &proposal);
    assert!(matches!(
        outcome,
        Err(Rejection::NotFound {
            kind: ObjectKind::Vm,
            ..
        })
    ));
    world.running("a");
    assert_eq!(apply(&mut world.state, &proposal), outcome);
    assert_eq!(world.find("a").power, Power::Running);
}

#[test]
fn malformed_request_ids_are_refused() {
    let mut world = World::new();
    for id in ["", "a b", "ä", &"x".repeat(65), "a\n"] {
        let request = Some(RequestKey {
            id: id.into(),
            body: [0; 32],
        });
        let proposal = Proposal {
            request,
            by: Actor::cluster(),
            now: 1,
            command: world.vm("a").into(),
        };
        let before = world.state.clone();
        let outcome = apply(&mut world.state, &proposal);
        assert!(
            matches!(outcome, Err(Rejection::InvalidField { field, .. }) if field == "requestId")
        );
        assert_eq!(world.state, before);
    }
}

//! Property tests that fill each bounded table of the state beyond its bound. A table keeps the records that were
//! finished last, in whatever order they were begun.

use proptest::prelude::*;

use super::*;

fn shuffled(count: usize) -> impl Strategy<Value = Vec<usize>> {
    Just(Vec::from_iter(0..count)).prop_shuffle()
}

/// Applies a command a moment later, without the checks that would take quadratic time here.
fn step(world: &mut World, request: Option<usize>, command: impl Into<Command>) -> Outcome {
    world.now += 1;
    let proposal = Proposal {
        request: request.map(|number| RequestKey {
            id: format!("r{number}"),
            body: Default::default(),
        }),
        by: Actor::cluster(),
        now: world.now,
        command: command.into(),
    };
    apply(&mut world.state, &proposal)
}

/// The last `count` of `ids` in `order`, sorted.
fn last<T: Copy + Ord>(ids: &[T], order: &[usize], count: usize) -> Vec<T> {
    let mut last = Vec::from_iter(order.iter().rev().take(count).map(|index| ids[*index]));
    last.sort_unstable();
    last
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2, max_shrink_iters: 0, failure_persistence: None, ..Default::default() })]

    #[test]
    fn removed_nodes(order in shuffled(3 * KEPT_REMOVED)) {
        let mut world = World::upgraded();
        let ids = Vec::from_iter((0..order.len()).map(|index| {
            apply::add_node(&mut world.state, 1, &format!("spot{index}"), "h:1", None)
        }));

        for (done, index) in order.iter().enumerate() {
            step(&mut world, None, DeleteNode { node: format!("spot{index}"), force: false })?;
            let kept = Vec::from_iter(world.state.removed.keys().copied());
            prop_assert_eq!(kept, last(&ids, &order[..=done], KEPT_REMOVED));
        }
    }

    #[test]
    fn ended_operations(order in shuffled(KEPT_OPERATIONS + 50)) {
        let mut world = World::upgraded();
        let vm = world.running("slow");
        let suspension = world.begin_suspension("slow");
        let busy = world.running("busy").to_string();
        let mut ids = Vec::new();
        for _ in &order {
            let capture = world.capture_command(&busy, None);
            ids.push(capture.operation);
            step(&mut world, None, capture)?;
        }

        for operation in order.iter().map(|index| ids[*index]) {
            step(&mut world, None, SnapshotReady { operation, content: content(operation) })?;
        }
        let kept = Vec::from_iter(world.state.operations.keys().skip(1).copied());
        prop_assert_eq!(kept, last(&ids, &order, KEPT_OPERATIONS));

        // The oldest operation ends last, and the clock has been set back.
        world.now = 0;
        world.ready(suspension);
        world.children(suspension, &[(0, "")]);
        prop_assert_eq!(world.state.vms[&vm].power, Power::Suspended);
    }

    #[test]
    fn ended_builds(first in shuffled(300), second in shuffled(300)) {
        let mut world = World::upgraded();
        let create = |world: &mut World| {
            let id = BuildId(world.id());
            step(world, None, CreateBuild { id, spec: templates::build_spec(&["v1"]), node: 1 }).map(|_| id)
        };

        let mut ended = Vec::new();
        for order in [first, second] {
            let ids: Vec<_> = order.iter().map(|_| create(&mut world)).collect::<Result<_, _>>()?;
            for id in order.iter().map(|index| ids[*index]) {
                step(&mut world, None, EndLease { lease: id.to_string() })?;
                ended.push(id);
            }
        }

        let mut expected = ended.split_off(100);
        expected.push(create(&mut world)?);
        expected.sort_unstable();
        prop_assert_eq!(Vec::from_iter(world.state.builds.keys().copied()), expected);
    }

    #[test]
    fn requests_and_events(order in shuffled(KEPT_REQUESTS + 2_000)) {
        let mut world = World::upgraded();
        let first = world.state.events.newest();
        for (done, number) in order.iter().enumerate() {
            step(&mut world, Some(*number), CordonNode { node: "n1".into(), schedulable: done % 2 == 1 })?;
        }
        check(&world.state)?;

        let State { requests, events, .. } = &world.state;
        let is_known = |number: &usize| requests.get(LOCAL_OWNER, &format!("r{number}")).is_some();
        prop_assert!(order.iter().rev().take(KEPT_REQUESTS).all(is_known) && !is_known(&order[0]));

        prop_assert_eq!(events.newest(), first + order.len() as u64);
        prop_assert_eq!(events.after(events.newest() - KEPT_EVENTS as u64)?.count(), KEPT_EVENTS);
        prop_assert!(events.after(first).is_err(), "a reader must not skip events silently");
    }

    #[test]
    fn gaps_of_a_trail(lengths in proptest::collection::vec(0..20_u64, 10)) {
        let mut whole = Trail::default();
        let mut steps = 0;
        for length in lengths {
            let mut newer = Trail::default();
            for _ in 0..length {
                steps += 1;
                newer.add_gap(Step::new("work", None, steps), "no room");
            }
            newer.join(&whole);
            whole = newer;

            prop_assert_eq!(u64::from(whole.steps()), steps);
            prop_assert!(whole.gaps.iter().map(|gap| gap.step.ended_at).eq((1..=steps).rev().take(8)));
        }
    }
}

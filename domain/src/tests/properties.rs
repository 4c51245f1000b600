//! Property tests: sends random commands in random order, and checks the invariants and rules after each.

mod cluster;
mod forks;
mod maps;
mod resources;
mod rules;
mod values;
mod vms;

use proptest::{collection::vec, option, prelude::*, sample::select};

use self::{
    cluster::{lifetimes, membership, purged, quotas, sharing},
    forks::{child_results, fork, groups, reset_vm},
    maps::maps,
    rules::{
        exceeded_quota, is_user_command, misplaced_vm, objects_of_others, without_requests,
        without_silent_parts, wrong_map_change,
    },
    values::*,
    vms::{create_vm, import_image, lost_hosts, moves, power_action, reports, schedules},
};
use super::*;
use version::{SECOND, THIRD};

/// Commands that often succeed or change much have a higher weight.
fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
            1 => membership(),
            1 => import_image(),
            1 => (1..4u128, 1..4u64).prop_map(|(id, node)| ReportImage { image: ImageId(id), node }.into()),
            1 => image_name().prop_map(|image| DeleteImage { image }.into()),
            3 => create_vm(),
            2 => (vm(), power_action()).prop_map(|(vm, action)| SetPower { vm, action }.into()),
            2 => (vm(), any::<bool>()).prop_map(|(vm, force)| DeleteVm { vm, force }.into()),
            4 => reports(),
            1 => (vm_id(), 1..4u64, any::<bool>()).prop_map(|(vm, boot, failed)| ReportSteps {
                vm,
                boot,
                failed: failed.then(|| "hook".to_owned()).into_iter().collect(),
            }.into()),
            2 => (operation(), vm(), option::of(name()), life(), 0..3u32).prop_map(|(operation, vm, name, life, replicas)| CreateSnapshot {
                note: Note::default(),
                operation,
                vm,
                name,
                mode: CaptureMode::Auto,
                life,
                replicas,
                candidates: online([1, 2]),
                expires_at: 9,
            }.into()),
            4 => fork(),
            6 => groups(),
            2 => reset_vm(),
            2 => (operation(), vm()).prop_map(|(operation, vm)| SuspendVm {
                operation,
                vm,
                mode: CaptureMode::Auto,
                expires_at: 9,
                boots_on_resume: false,
    is_rescue: false,
            }.into()),
            3 => moves(),
            4 => operation().prop_map(|id| SnapshotReady { operation: id, content: content(id) }.into()),
            4 => child_results(),
            1 => (operation(), any::<bool>()).prop_map(|(operation, cancelled)| FailOperation {
                operation,
                reason: "x".into(),
                cancelled,
                cause: None,
            }.into()),
            1 => (1..3u64).prop_map(|node| CloseParts { node, reason: "silent".into() }.into()),
            1 => operation().prop_map(|id| CancelOperation { operation: id.to_string() }.into()),
            1 => (snapshot(), name()).prop_map(|(snapshot, name)| TagSnapshot { snapshot, name }.into()),
            1 => (snapshot(), 0..5_u32).prop_map(|(snapshot, count)| WarmSnapshot { snapshot, vm: None, count }.into()),
            2 => (snapshot(), 0..4u32, 1..4u64).prop_map(|(snapshot, replicas, last)| ReplicateSnapshot {
                snapshot,
                vm: None,
                replicas,
                is_everywhere: false,
                candidates: online(1..=last),
            }.into()),
            3 => schedules(),
            6 => maps(),
            3 => lost_hosts(),
            2 => (1..4u64, 1..4u64).prop_map(|(lost, last)| PlaceCopies { candidates: online(1..=last), lost: vec![lost] }.into()),
            1 => snapshot().prop_map(|snapshot| DeleteSnapshot { snapshot }.into()),
            1 => (snapshot_id(), 1..3u64).prop_map(|(snapshot, node)| LostSnapshot { snapshot, node, reason: String::new() }.into()),
            1 => (snapshot_id(), 1..3u64).prop_map(|(snapshot, node)| HoldSnapshot { snapshot, node }.into()),
            2 => (snapshot_id(), 1..3u64, any::<u32>(), vec(any::<u32>(), 0..3)).prop_map(|(snapshot, node, base, layers)| SecureSnapshot { snapshot, node, checksums: Checksums { base, memory: vec![], layers } }.into()),
            1 => purged(),
            2 => sharing(),
            1 => quotas(),
            3 => lifetimes(),
        ]
}

/// A user of one of three owners, or an administrator.
fn actor() -> impl Strategy<Value = Actor> {
    (owner(), option::weighted(0.3, Just(()))).prop_map(|(owner, is_admin)| Actor {
        is_admin: is_admin.is_some() || owner == LOCAL_OWNER,
        owner,
    })
}

fn proposal(command: impl Strategy<Value = Command>) -> impl Strategy<Value = Proposal> {
    let request = (0..40u8, 0..10u8).prop_map(|(id, body)| RequestKey {
        id: format!("r{id}"),
        // Sometimes the same request id with another body.
        body: [u8::from(body == 0); 32],
    });
    let request = option::weighted(0.3, request);
    // Sometimes after the leases' expiry.
    let now = prop_oneof![9 => 0..100u64, 1 => 20_000..40_000u64];
    (request, actor(), now, command).prop_map(|(request, by, now, command)| Proposal {
        request,
        by,
        now,
        command,
    })
}

/// A state in which commands find objects: nodes, an image and running VMs.
fn start() -> State {
    let mut world = World::new();
    for (id, name) in [(1, "a"), (2, "b"), (6, "c")] {
        let mut command = world.vm(name);
        command.group = (id > 1).then(|| "a".to_owned());
        // The guest of the first VM may fork it.
        (command.id, command.spec.self_fork) = (VmId(id), if id == 1 { 3 } else { 0 });
        world.ok(command);
        world.report(VmId(id), Phase::Running);
    }
    world.state
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn any_commands_keep_the_invariants(from_nothing: bool, version in select(vec![FIRST, SECOND, THIRD]), proposals in vec(proposal(command()), 1..80)) {
        run(State { version, ..if from_nothing { State::new() } else { start() } }, &proposals)?;
    }

    #[test]
    fn volumes_sizes_and_rates_keep_the_invariants(proposals in vec(proposal(resources::commands()), 1..60)) {
        run(resources::start(), &proposals)?;
    }
}

/// Applies the proposals, and checks the rules after each.
fn run(first: State, proposals: &[Proposal]) -> Result<(), TestCaseError> {
    let mut state = first.clone();
    for proposal in proposals {
        let before = state.clone();
        let outcome = apply(&mut state, proposal);
        check_change(&before, &state, proposal, &outcome)?;
        check_repetition(&mut state, proposal, &outcome)?;
    }

    // A second member applies the encoded proposals.
    let mut other = first;
    for proposal in proposals {
        let record = codec::encode_proposal(proposal);
        // The first member applied each proposal twice. The repetition must have had no effect.
        let _ = apply(&mut other, &codec::decode_proposal(&record).unwrap());
    }
    prop_assert_eq!(digest(&other), digest(&state));

    let record = codec::encode_state(&state);
    prop_assert_eq!(codec::decode_state(&record).unwrap(), state);
    Ok(())
}

fn check_change(
    before: &State,
    state: &State,
    proposal: &Proposal,
    outcome: &Outcome,
) -> Result<(), TestCaseError> {
    if let Err(mut rejection) = outcome.clone() {
        let has_text = rejection
            .problems_mut()
            .iter()
            .any(|one| matches!(one, Problem::Text { .. }));
        prop_assert!(
            !has_text || state.version < THIRD,
            "no code: {:?}",
            rejection
        );
        prop_assert_eq!(
            without_requests(state),
            without_requests(before),
            "{:?}",
            proposal
        );
    }
    if !proposal.by.is_admin && is_user_command(&proposal.command) {
        let owner = &proposal.by.owner;
        prop_assert_eq!(
            objects_of_others(state, owner),
            objects_of_others(before, owner),
            "{:?}",
            proposal
        );
    }
    // A restored VM gets back the disk of its snapshot, whatever its quota says.
    if !(matches!(proposal.command, Command::RestoreVms(_)) && state.has_feature("sizes")) {
        prop_assert_eq!(exceeded_quota(before, state), None, "{:?}", proposal);
    }

    if state.events == before.events {
        prop_assert_eq!(
            without_silent_parts(state),
            without_silent_parts(before),
            "no event: {:?}",
            proposal
        );
    } else {
        prop_assert_ne!(
            without_requests(state),
            State {
                events: state.events.clone(),
                ..without_requests(before)
            },
            "no change: {:?}",
            proposal
        );
    }
    prop_assert_eq!(
        misplaced_vm(before, state, proposal),
        None,
        "{:?}",
        proposal
    );
    prop_assert_eq!(
        wrong_map_change(before, state, proposal),
        None,
        "{:?}",
        proposal
    );
    prop_assert_eq!(
        resources::wrong_mount(before, state),
        None,
        "{:?}",
        proposal
    );

    let held = check(state);
    prop_assert!(held.is_ok(), "{:?} after {:?}", held, proposal);
    Ok(())
}

fn check_repetition(
    state: &mut State,
    proposal: &Proposal,
    outcome: &Outcome,
) -> Result<(), TestCaseError> {
    if proposal.request.is_some() {
        let after = state.clone();
        prop_assert_eq!(&apply(state, proposal), outcome);
        prop_assert_eq!(
            &*state,
            &after,
            "the repetition had an effect: {:?}",
            proposal
        );
    } else if proposal.command.is_repeatable() {
        // Repeating a report changes nothing, and a success stays a success.
        let after = without_requests(state);
        let again = apply(state, proposal);
        prop_assert_eq!(
            without_requests(state),
            after,
            "the repetition had an effect: {:?}",
            proposal
        );
        // A snapshot without dependents is deleted as soon as it is ready: see `is_repeatable`.
        let gone = match &proposal.command {
            Command::SnapshotReady(SnapshotReady { operation, .. }) => {
                !state.snapshots.contains_key(&operation.snapshot())
            }
            Command::GroupCaptured(GroupCaptured { captured }) => {
                let mut ids = captured.iter().map(|(id, _)| id.snapshot());
                ids.any(|id| !state.snapshots.contains_key(&id))
            }
            _ => false,
        };
        prop_assert!(gone || again.is_ok() == outcome.is_ok(), "{:?}", proposal);
    }
    Ok(())
}

//! Tests for suspended VMs that continue on other nodes.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*, sample::subsequence};

use super::*;

/// Three nodes, and the VM `a`, which was suspended on the first one.
struct Sleeper {
    world: World,
    vm: VmId,
    snapshot: SnapshotId,
}

impl Sleeper {
    /// `copies` are the other nodes that have the snapshot and the image.
    fn with_copies(copies: &[NodeId]) -> Self {
        Self::created(copies, |_| {})
    }

    fn created(copies: &[NodeId], adjust: impl Fn(&mut CreateVm)) -> Self {
        let mut world = World::new();
        world.join("n3");
        world.report_capacity(3, capacity());
        world.state.version = version::THIRD;
        world
            .state
            .features
            .insert(features::RESUME_ANYWHERE.to_owned());
        for node in [1, 2] {
            Arc::make_mut(world.state.nodes.get_mut(&node).unwrap()).labels = trusted();
        }

        let mut create = world.vm("a");
        create.node = Some("n1".into());
        adjust(&mut create);
        let vm = create.id;
        world.ok(create);
        world.report(vm, Phase::Running);

        let snapshot = world.suspended("a");
        let image = world.find("a").spec.image;
        for &node in copies {
            world.ok(HoldSnapshot { snapshot, node });
            world.ok(ReportImage { image, node });
        }
        Self {
            world,
            vm,
            snapshot,
        }
    }

    fn command(&mut self, nodes: &[NodeId]) -> ResetVm {
        ResetVm {
            candidates: online(nodes.to_vec()),
            ..self.world.reset_command("a", None)
        }
    }

    fn resume(&mut self, nodes: &[NodeId]) -> OperationId {
        let command = self.command(nodes);
        self.world.begun(command)
    }

    fn finish(&mut self, operation: OperationId) {
        self.world.ok(ClaimResume {
            operation,
            node: self.node(),
        });
        self.world.children(operation, &[(0, "")]);
    }

    fn node(&self) -> NodeId {
        self.world.find("a").node
    }
}

fn trusted() -> Labels {
    Labels::from([("trusted".to_owned(), "yes".to_owned())])
}

fn reassign(operation: OperationId, from: NodeId, nodes: &[NodeId]) -> ReassignResume {
    ReassignResume {
        operation,
        from,
        reason: "offline".into(),
        is_offline: true,
        candidates: online(nodes.to_vec()),
    }
}

fn remove(node: NodeId, force: bool) -> DeleteNode {
    DeleteNode {
        node: format!("n{node}"),
        force,
    }
}

fn cordon(node: NodeId) -> CordonNode {
    CordonNode {
        node: format!("n{node}"),
        schedulable: false,
    }
}

#[test]
fn a_vm_resumes_on_its_own_node_or_else_where_its_files_are() {
    for (nodes, chosen) in [(&[1, 2, 3][..], 1), (&[2, 3], 3)] {
        let mut sleeper = Sleeper::with_copies(&[3]);
        let operation = sleeper.resume(nodes);
        sleeper.finish(operation);

        assert_eq!(sleeper.node(), chosen);
        assert_eq!(sleeper.world.find("a").phase, Phase::Running);
        assert_eq!(sleeper.world.state.has_remains(1, sleeper.vm), chosen != 1);
    }
}

#[test]
fn a_cordoned_node_resumes_a_vm_only_if_no_other_can() {
    for (nodes, chosen) in [(&[1, 2][..], 2), (&[1], 1)] {
        let mut sleeper = Sleeper::with_copies(&[]);
        sleeper.world.ok(cordon(1));
        sleeper.resume(nodes);
        assert_eq!(sleeper.node(), chosen);
    }
}

#[test]
fn a_vm_leaves_a_node_that_is_full_or_has_another_qemu() {
    let full = Capacity {
        memory_bytes: MIB,
        ..capacity()
    };
    let upgraded = Capacity {
        qemu_version: "99.0.0".into(),
        ..capacity()
    };
    for unfit in [full, upgraded] {
        let mut sleeper = Sleeper::with_copies(&[]);
        Arc::make_mut(sleeper.world.state.nodes.get_mut(&1).unwrap()).capacity = Some(unfit);
        sleeper.resume(&[1, 2]);
        assert_eq!(sleeper.node(), 2);
    }
}

#[test]
fn required_labels_count_more_than_files() {
    let mut sleeper = Sleeper::created(&[3], |create| create.constraints.node_labels = trusted());
    sleeper.resume(&[2, 3]);
    assert_eq!(sleeper.node(), 2);
}

#[test]
fn a_group_leaves_its_node_only_as_a_whole() {
    let mut sleeper = Sleeper::created(&[3], |create| create.group = Some("app".into()));
    let mut other = sleeper.world.vm("b");
    other.group = Some("app".into());
    sleeper.world.ok(other.clone());
    sleeper.world.report(other.id, Phase::Running);

    let command = sleeper.command(&[2, 3]);
    assert!(sleeper.world.wrong_state(command).contains("group"));

    sleeper.world.suspended("b");
    sleeper.resume(&[2, 3]);
    assert_eq!([sleeper.node(), sleeper.world.find("b").node], [3, 3]);
}

#[test]
fn without_a_reachable_copy_the_vm_stays_and_the_holder_is_named() {
    let mut sleeper = Sleeper::with_copies(&[]);
    let command = sleeper.command(&[2, 3]);
    assert!(sleeper.world.wrong_state(command).contains("(n1)"));

    let operation = sleeper.resume(&[1, 2, 3]);
    sleeper.world.ok(reassign(operation, 1, &[2, 3]));
    let ended = &sleeper.world.state.operations[&operation].state;
    assert!(matches!(ended, OperationState::Failed { reason, .. } if reason.contains("(n1)")));
    assert_eq!(sleeper.node(), 1);
    sleeper.world.refused(ClaimResume { operation, node: 1 });
}

#[test]
fn the_only_holder_can_pass_a_resume_on() {
    let mut sleeper = Sleeper::with_copies(&[]);
    let operation = sleeper.resume(&[1, 2]);
    sleeper.world.ok(reassign(operation, 1, &[1, 2]));
    assert_eq!(sleeper.node(), 2);
}

#[test]
fn the_first_of_claim_and_reassignment_wins() {
    let mut sleeper = Sleeper::with_copies(&[2, 3]);
    let operation = sleeper.resume(&[1, 2, 3]);

    sleeper.world.ok(reassign(operation, 1, &[2]));
    sleeper.world.refused(ClaimResume { operation, node: 1 });

    sleeper.world.ok(ClaimResume { operation, node: 2 });
    sleeper.world.ok(reassign(operation, 2, &[3]));
    assert_eq!(sleeper.node(), 2);
    assert!(sleeper.world.state.awaits_own_node(sleeper.vm));
}

#[test]
fn a_stopped_vm_keeps_its_suspension_until_its_node_has_the_disk() {
    let Sleeper {
        mut world,
        vm,
        snapshot,
    } = Sleeper::with_copies(&[]);
    let layers = world.state.snapshots[&snapshot]
        .content
        .clone()
        .unwrap()
        .layers;

    world.power("a", PowerAction::Stop).unwrap();
    assert!(world.state.snapshots.contains_key(&snapshot));

    world.report(vm, Phase::Stopped);
    assert!(!world.state.snapshots.contains_key(&snapshot));
    assert_eq!(world.find("a").disk, Some(layers));
}

#[test]
fn a_suspended_vm_outlives_its_node_if_it_has_a_copy() {
    let mut sleeper = Sleeper::with_copies(&[3]);
    sleeper.world.ok(remove(1, false));
    assert_eq!(sleeper.node(), 3);
    assert_eq!(sleeper.world.find("a").restored, None);

    sleeper.world.refused(remove(3, false));
    sleeper.world.ok(remove(3, true));
    assert!(
        sleeper.world.state.removed[&3]
            .vms
            .contains_key(&sleeper.vm)
    );
}

#[test]
fn a_running_vm_of_a_removed_node_goes_back_to_its_suspension() {
    let mut sleeper = Sleeper::with_copies(&[3]);
    let operation = sleeper.resume(&[1, 2, 3]);
    sleeper.finish(operation);

    sleeper.world.refused(remove(1, false));
    sleeper.world.ok(remove(1, true));
    let vm = sleeper.world.find("a");
    assert_eq!((vm.node, vm.power), (3, Power::Suspended));
    assert_eq!(vm.restored.as_ref().unwrap().snapshot, sleeper.snapshot);
}

/// Resumes and suspends a VM twice after its first suspension got a copy. Returns the latest suspension.
fn with_fallback() -> (Sleeper, SnapshotId) {
    let mut sleeper = Sleeper::with_copies(&[3]);
    sleeper
        .world
        .state
        .features
        .insert(features::SECOND_COPIES.to_owned());
    sleeper.world.state.second_copies = SecondCopies::All;

    let mut latest = sleeper.snapshot;
    for _ in 0..2 {
        let operation = sleeper.resume(&[1]);
        sleeper.finish(operation);
        latest = sleeper.world.suspended("a");
    }

    assert!(
        sleeper
            .world
            .state
            .snapshots
            .keys()
            .eq([&sleeper.snapshot, &latest])
    );
    (sleeper, latest)
}

#[test]
fn a_vm_whose_suspension_has_no_copy_yet_falls_back_to_an_earlier_one() {
    let (mut sleeper, _) = with_fallback();
    sleeper.world.refused(remove(1, false));
    sleeper.world.ok(remove(1, true));

    assert_eq!(
        sleeper.world.find("a").restored.as_ref().unwrap().snapshot,
        sleeper.snapshot
    );
    assert!(sleeper.world.state.snapshots.keys().eq([&sleeper.snapshot]));

    let operation = sleeper.resume(&[2, 3]);
    sleeper.finish(operation);
    assert_eq!(sleeper.node(), 3);
}

#[test]
fn a_fallback_goes_with_the_next_copy() {
    let (mut sleeper, snapshot) = with_fallback();
    sleeper.world.ok(HoldSnapshot { snapshot, node: 3 });

    assert!(sleeper.world.state.snapshots.keys().eq([&snapshot]));
}

#[test]
fn a_start_right_after_a_stop_discards_all_suspensions() {
    let (Sleeper { mut world, vm, .. }, _) = with_fallback();
    world.power("a", PowerAction::Stop).unwrap();
    world.power("a", PowerAction::Start).unwrap();
    world.report(vm, Phase::Running);

    assert!(world.state.snapshots.is_empty());
}

#[test]
fn a_vm_avoids_a_node_on_which_its_chosen_port_is_taken() {
    let mut sleeper = Sleeper::created(&[3], |create| create.spec.publish = vec![80]);
    let mut other = sleeper.world.vm("b");
    other.candidates = online(vec![3]);
    other.spec.publish = vec![80];

    let both = [sleeper.vm, other.id];
    sleeper.world.ok(other);
    for id in both {
        sleeper.world.state.vms.change(&id, |vm| {
            vm.ports = [(
                80,
                NodePort {
                    port: 8080,
                    chosen: true,
                },
            )]
            .into()
        });
    }

    sleeper.resume(&[2, 3]);
    assert_eq!(sleeper.node(), 2);
}

/// A step of a user, a node or the leader. Nodes may act on any earlier resume, as with an outdated state.
#[derive(Debug, Clone)]
enum Step {
    Resume(Vec<NodeId>),
    Claim(NodeId),
    Reassign(NodeId, Vec<NodeId>),
    Cancel,
    FinishAndSuspend,
    Purge(NodeId),
    Cordon(NodeId),
    Remove(NodeId),
}

fn step() -> impl Strategy<Value = Step> {
    let nodes = || subsequence(vec![1, 2, 3], 1..=3);
    prop_oneof![
        8 => nodes().prop_map(Step::Resume),
        8 => (1..4u64).prop_map(Step::Claim),
        8 => (1..4u64, nodes()).prop_map(|(from, nodes)| Step::Reassign(from, nodes)),
        1 => Just(Step::Cancel),
        3 => Just(Step::FinishAndSuspend),
        4 => (1..4u64).prop_map(Step::Purge),
        1 => (1..4u64).prop_map(Step::Cordon),
        1 => (1..4u64).prop_map(Step::Remove),
    ]
}

/// A cluster in which each node starts the guest as soon as its claim is accepted.
struct Race {
    sleeper: Sleeper,
    resumes: Vec<OperationId>,
    guests: BTreeSet<(NodeId, OperationId)>,
}

impl Race {
    /// `age` selects the resume: 0 is the latest.
    fn take(&mut self, step: Step, age: usize) {
        let operation = self
            .resumes
            .iter()
            .rev()
            .nth(age)
            .copied()
            .unwrap_or(OperationId(0));
        let command: Command = match step {
            Step::Resume(nodes) => self.sleeper.command(&nodes).into(),
            Step::Claim(node) => ClaimResume { operation, node }.into(),
            Step::Reassign(from, nodes) => reassign(operation, from, &nodes).into(),
            Step::Cancel => CancelOperation {
                operation: operation.to_string(),
            }
            .into(),
            Step::Purge(node) => Purged {
                node,
                objects: vec![ObjectId::Left(self.sleeper.vm)],
            }
            .into(),
            Step::Cordon(node) => cordon(node).into(),
            Step::Remove(node) => remove(node, true).into(),
            Step::FinishAndSuspend => return self.finish_and_suspend(),
        };

        let world = &mut self.sleeper.world;
        let outcome = world.apply(command.clone());
        if command.is_repeatable() {
            let once = world.state.clone();
            assert_eq!(world.apply(command.clone()), outcome);
            assert_eq!(world.state, once);
        }

        match (command, outcome) {
            (Command::ResetVm(resume), Ok(_)) => self.resumes.push(resume.operation),
            (Command::ClaimResume(claim), Ok(_)) => self.guests.extend([(claim.node, operation)]),
            (_, Ok(Response::DeletedNode(removed))) => {
                self.guests.retain(|(node, _)| *node != removed)
            }
            _ => {}
        }
    }

    fn finish_and_suspend(&mut self) {
        let Some((_, operation)) = self.guests.pop_first() else {
            return;
        };
        let world = &mut self.sleeper.world;
        world.children(operation, &[(0, "")]);

        let snapshot = world.suspended("a");
        for node in world.state.nodes.clone().into_keys() {
            world.ok(HoldSnapshot { snapshot, node });
        }
    }
}

proptest! {
    #[test]
    fn a_vm_with_copies_is_never_lost_and_runs_only_on_its_node(
        steps in vec((step(), prop_oneof![4 => Just(0), 1 => 1..3usize]), 1..60),
    ) {
        let mut race = Race { sleeper: Sleeper::with_copies(&[2, 3]), resumes: Vec::new(), guests: BTreeSet::new() };
        for (step, age) in steps {
            race.take(step, age);
            let own = race.sleeper.node();
            prop_assert!(race.guests.len() <= 1 && race.guests.iter().all(|(node, _)| *node == own));
        }
    }
}

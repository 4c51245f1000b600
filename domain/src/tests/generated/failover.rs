//! Which VMs continue after the loss of their node, from which snapshot, and where.

use super::*;

const VM: VmId = VmId(21);
/// Oldest first.
const SNAPSHOTS: [SnapshotId; 3] = [SnapshotId(11), SnapshotId(12), SnapshotId(13)];
const OPERATION: OperationId = OperationId(41 << 32);
const SILENT_FOR: Millis = 7_000;

/// A cluster with one VM, and the nodes that the leader has found online when [`HERE`] is lost.
#[derive(Debug)]
struct Loss {
    state: State,
    online: BTreeSet<NodeId>,
}

fn vm(dice: &mut Dice) -> Vm {
    let mut vm = PROTOTYPES.vm.clone();
    vm.id = VM;
    vm.boot = 2;
    vm.node = dice.mostly(HERE, &NODES);
    vm.ha = dice.mostly(Ha::Restore, &[Ha::Off, Ha::Arming]);
    vm.phase = dice.mostly(
        Phase::Restarting,
        &[Phase::Running, Phase::Stopped, Phase::Failed],
    );
    vm.source = dice.mostly(VmSource::Snapshot(SNAPSHOTS[0]), &[VmSource::Image]);
    vm.power = dice.mostly(
        Power::Running,
        &[Power::Paused, Power::Stopped { force: false }],
    );
    if dice.chance(40) {
        vm.power = Power::Suspended;
        vm.source = VmSource::Snapshot(dice.pick(&SNAPSHOTS));
        vm.rests_from = dice.mostly(Some(Power::Running), &[None, Some(Power::Paused)]);
    }
    vm.group = dice.chance(10).then(|| InGroup {
        id: VM,
        name: "app".into(),
        number: 1,
    });
    vm.last_reset = dice.chance(30).then_some(LastReset {
        boot: 1,
        to: SNAPSHOTS[0],
    });
    vm.serving = Arc::new(Serving {
        sandbox: Some(Sandbox {
            paused_at: (vm.power != Power::Running).then_some(1),
            ..Sandbox::default()
        }),
        ..Serving::default()
    });

    // All this describes the run that the loss ends.
    vm.disk = Some(vec![7]);
    vm.reason = "it has crashed".into();
    vm.ending = Some(Ending {
        cause: EndCause::Crash,
        detail: vm.reason.clone(),
        at: 1,
        exit_code: None,
    });
    vm.restarts = 2;
    vm.next_start = Some(NOW);
    vm.failed_steps = vec!["hook".into()];
    vm.is_going_back = dice.chance(50);
    vm.spec.publish = vec![80];
    vm.spec.egress = Some(Arc::default());
    let mount = Mount {
        layers: Vec::new(),
        is_read_only: true,
    };
    vm.spec.attachments.layers.mounts = [("/app".into(), mount)].into();
    vm
}

fn snapshot(dice: &mut Dice, id: SnapshotId, vm: &Vm) -> Snapshot {
    let mut snapshot = PROTOTYPES.snapshot.clone();
    snapshot.id = id;
    snapshot.name = dice.chance(50).then(|| id.to_string());
    snapshot.created_at = id.0 as Millis;
    snapshot.member = vm.group.as_ref().map(|group| group.number);
    snapshot.lineage = VmId(id.0);
    snapshot.nodes = dice.nodes(45);
    snapshot.is_in_bucket = dice.chance(15);
    snapshot.spec.cpus = dice.mostly(vm.spec.cpus, &[vm.spec.cpus + 1]);
    snapshot.content = snapshot.content.filter(|_| dice.chance(90));

    // The oldest one may be the target of a reset, and another VM's. The later ones follow that reset.
    if id == SNAPSHOTS[0] {
        snapshot.vm.vm = dice.pick(&[VM, VmId(99)]);
    } else {
        snapshot.vm.vm = VM;
        snapshot.boot = Some(vm.boot);
        snapshot.last_reset = vm.last_reset;
    }
    snapshot
}

fn operation(dice: &mut Dice) -> Operation {
    Operation {
        id: OPERATION,
        kind: dice.pick(&[OperationKind::Fork, OperationKind::Reset]),
        state: dice.mostly(OperationState::Open, &[OperationState::Complete]),
        vm: Some(dice.mostly(VM, &[VmId(99)])),
        snapshot: dice.pick(&[OPERATION.snapshot(), SNAPSHOTS[2]]),
        node: HERE,
        ..PROTOTYPES.operation.clone()
    }
}

fn loss(dice: &mut Dice) -> Loss {
    let mut state = cluster(dice);
    let image = Image {
        is_in_bucket: dice.chance(80),
        ..PROTOTYPES.image.clone()
    };
    state.images.insert(image.id, Arc::new(image));

    let vm = vm(dice);
    for id in SNAPSHOTS {
        state
            .snapshots
            .insert(id, Arc::new(snapshot(dice, id, &vm)));
    }
    state.vms.insert(VM, Arc::new(vm));
    if dice.chance(40) {
        state
            .operations
            .insert(OPERATION, Arc::new(operation(dice)));
    }

    Arc::make_mut(state.nodes.get_mut(&HERE).unwrap()).drain = dice.chance(40).then(|| Drain {
        how: dice.pick(&[DrainHow::Move, DrainHow::Rest { schedulable: true }]),
        since: 0,
        stays: Default::default(),
        copies: DrainCopies::Complete,
        volumes_stay: None,
        deadline: None,
        schedulable_on_return: None,
    });
    if dice.chance(20) {
        let tombstone = Tombstone {
            name: "a".into(),
            nodes: [dice.pick(&NODES)].into(),
            created_at: 0,
        };
        state.tombstones.insert(ObjectId::Left(VM), tombstone);
    }
    if dice.chance(10) {
        let unconfirmed = Unconfirmed {
            boot: 2,
            was_suspended: false,
            logged: Logged::Unknown,
            newest: None,
        };
        let review = Arc::make_mut(&mut state.review);
        review.unconfirmed.insert(VM, unconfirmed);
        review.unreported.insert(HERE);
    }

    let online = dice.nodes(85);
    Loss { state, online }
}

impl Loss {
    fn vm(&self) -> &Vm {
        &self.state.vms[&VM]
    }

    /// The state in which the VM's user expects it. A VM that its node has suspended to leave should run, unless the node is
    /// only rebooting, or went down with the cluster and has the only copy.
    fn expected_power(&self) -> Power {
        let vm = self.vm();
        let Some(suspension) = self.state.suspension_of(vm) else {
            return vm.power;
        };
        let waits = match &self.state.nodes[&HERE].drain {
            Some(drain) => drain.how != DrainHow::Move,
            None => suspension.nodes == [HERE].into() && !self.state.is_whole_in_bucket(suspension),
        };
        vm.rests_from.filter(|_| !waits).unwrap_or(vm.power)
    }

    fn is_promised(&self) -> bool {
        let vm = self.vm();
        vm.node == HERE
            && vm.ha == Ha::Restore
            && vm.group.is_none()
            && self.state.review.unconfirmed.is_empty()
            && ![Phase::Stopped, Phase::Failed].contains(&vm.phase)
            && [Power::Running, Power::Paused].contains(&self.expected_power())
    }

    /// The finished snapshots that the VM has passed through and that fit its hardware, newest first.
    fn past(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        let vm = self.vm();
        let all = SNAPSHOTS.iter().rev().map(|id| &self.state.snapshots[id]);
        all.filter(|one| one.vm.vm == VM || vm.last_reset.is_some())
            .filter(|one| one.content.is_some() && one.spec.cpus == vm.spec.cpus)
    }

    /// The nodes that can get a snapshot, and have no older files of the VM.
    fn hosts_for(&self, snapshot: &Snapshot) -> BTreeSet<NodeId> {
        let mut hosts = &self.online - &[HERE].into();
        if !self.state.is_whole_in_bucket(snapshot) {
            hosts = &hosts & &snapshot.nodes;
        }
        if let Some(left) = self.state.tombstones.get(&ObjectId::Left(VM)) {
            hosts = &hosts - &left.nodes;
        }
        hosts
    }

    fn restore_from(&self) -> Option<&Arc<Snapshot>> {
        let newest = self.past().find(|one| !self.hosts_for(one).is_empty());
        newest.filter(|_| self.is_promised())
    }

    fn restored(&self) -> Result<State, Rejection> {
        let restore = RestoreVms {
            node: HERE,
            silent_for: SILENT_FOR,
            candidates: online(self.online.clone()),
        };
        after(&self.state, restore)
    }
}

fn restorable(dice: &mut Dice) -> Loss {
    let mut losses = (0..1_000).map(|_| loss(dice));
    losses.find(|loss| loss.restore_from().is_some()).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    #[test]
    fn exactly_the_promised_vms_continue_from_their_newest_reachable_snapshot(loss in generated(loss)) {
        let state = loss.restored()?;
        let vm = &*state.vms[&VM];
        prop_assert_eq!(loss.state.would_restore(HERE, &online(loss.online.clone())), loss.restore_from().is_some());

        if let Some(snapshot) = loss.restore_from() {
            let hosts = loss.hosts_for(snapshot);
            let is_cordoned = |node: &NodeId| !state.nodes[node].schedulable;
            prop_assert_eq!((vm.source, vm.power), (VmSource::Snapshot(snapshot.id), loss.expected_power()));
            prop_assert!(hosts.contains(&vm.node));
            prop_assert!(!is_cordoned(&vm.node) || hosts.iter().all(is_cordoned));
        } else {
            prop_assert_eq!(vm, loss.vm());
        }
    }

    #[test]
    fn the_status_tells_what_a_loss_would_bring(loss in generated(loss)) {
        let Loss { state, .. } = &loss;
        let vm = loss.vm();
        let is_protected = vm.ha != Ha::Off;
        let survives = |one: &&Arc<Snapshot>| !one.nodes.is_subset(&[vm.node].into()) || state.is_whole_in_bucket(one);
        let target = vm.last_reset.filter(|reset| is_protected && vm.source == VmSource::Snapshot(reset.to));

        prop_assert_eq!(state.restore_point(vm), loss.past().find(survives));
        prop_assert_eq!(state.nodes_with_ha(), is_protected.then_some(vm.node).into_iter().collect());
        prop_assert_eq!(
            state.uncopied_reset_target(VM),
            target.map(|reset| Holding::Snapshot(reset.to)).filter(|object| state.has_single_copy(*object))
        );
    }

    #[test]
    fn a_vm_is_protected_only_alone_and_once_its_own_node_guards_it(loss in generated(loss), wanted: bool, node in 1..=3u64) {
        let vm = loss.vm();
        let guarded = after(&loss.state, GuardVms { node, vms: vec![VM] })?;
        let is_confirmed = vm.ha == Ha::Arming && vm.node == node;
        prop_assert_eq!(guarded.vms[&VM].ha, if is_confirmed { Ha::Restore } else { vm.ha });

        let protect = ProtectVm { vm: vm.name.clone(), snapshots: None, ha: Some(wanted), candidates: online(NODES) };
        let expected = match vm.ha {
            _ if !wanted => Some(Ha::Off),
            _ if vm.group.is_some() => None,
            Ha::Restore => Some(Ha::Restore),
            Ha::Off | Ha::Arming => Some(Ha::Arming),
        };
        prop_assert_eq!(after(&loss.state, protect).ok().map(|state| state.vms[&VM].ha), expected);
    }
}

proptest! {
    #[test]
    fn a_restored_vm_keeps_its_settings_and_nothing_of_the_lost_run(loss in generated(restorable)) {
        let before = loss.vm();
        let snapshot = loss.restore_from().unwrap();
        let state = loss.restored()?;
        let vm = &state.vms[&VM];

        prop_assert_eq!((vm.boot, vm.generation, vm.phase), (before.boot + 1, before.generation + 1, Phase::Pending));
        prop_assert_eq!((&vm.disk, &vm.ending, vm.next_start, vm.rests_from), (&None, &None, None, None));
        prop_assert!(vm.reason.is_empty() && vm.failed_steps.is_empty() && vm.restarts == 0 && !vm.is_going_back);
        prop_assert_eq!(state.sandbox(VM).unwrap().paused_at.is_none(), vm.power == Power::Running);

        prop_assert_eq!(vm.last_reset, Some(LastReset { boot: before.boot, to: snapshot.id }));
        prop_assert_eq!(vm.restored.as_ref().unwrap().lost(), NOW - SILENT_FOR - snapshot.created_at);
        prop_assert_eq!((vm.lineage, &vm.spec.publish), (snapshot.lineage, &snapshot.spec.publish));
        prop_assert_eq!(&vm.spec.egress_policy(), &before.spec.egress_policy());
        // A reset to another VM's snapshot has kept the VM's own layers.
        let layers_from = if snapshot.vm.vm == VM { &snapshot.spec } else { &before.spec };
        prop_assert_eq!(&vm.spec.attachments.layers.mounts, &layers_from.attachments.layers.mounts);
    }

    #[test]
    fn a_restore_ends_only_the_work_that_needs_the_lost_process(loss in generated(restorable)) {
        let state = loss.restored()?;
        for before in loss.state.operations.values() {
            let is_captured = loss.state.snapshots.get(&before.snapshot).is_some_and(|one| one.content.is_some());
            let continues = before.kind == OperationKind::Fork && is_captured;
            prop_assert_eq!(
                matches!(state.operations[&before.id].state, OperationState::Failed { .. }),
                before.state == OperationState::Open && before.vm == Some(VM) && !continues
            );
        }
    }
}

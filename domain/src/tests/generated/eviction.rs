//! What an eviction may take, and what it must leave.

use std::iter::successors;

use super::*;

const IMAGES: [ImageId; 2] = [ImageId(1), ImageId(2)];
/// A snapshot's parent has a smaller id.
const SNAPSHOTS: [SnapshotId; 3] = [SnapshotId(11), SnapshotId(12), SnapshotId(13)];
const VMS: [VmId; 2] = [VmId(21), VmId(22)];
const LEASE: LeaseId = LeaseId(31);
const STEP_LIFE: Life = Life::Until(2 * NOW);

fn holders(dice: &mut Dice) -> BTreeSet<NodeId> {
    if dice.chance(40) {
        [HERE].into()
    } else {
        dice.nodes(75)
    }
}

fn image(dice: &mut Dice, id: ImageId) -> Image {
    Image {
        id,
        name: format!("{}{}", dice.pick(&[BUILD_PREFIX, "gold-"]), id.0),
        cmdline: dice.mostly("quiet fp.built", &["quiet"]).into(),
        ownership: Ownership::of("ann"),
        nodes: holders(dice),
        copies: dice.nodes(8),
        is_in_bucket: dice.chance(50),
        ..PROTOTYPES.image.clone()
    }
}

fn image_of(dice: &mut Dice, state: &State, origin: Option<SnapshotId>) -> ImageId {
    origin.map_or_else(|| dice.pick(&IMAGES), |id| state.snapshots[&id].spec.image)
}

fn snapshot(dice: &mut Dice, state: &State, id: SnapshotId, earlier: &[SnapshotId]) -> Snapshot {
    let mut snapshot = PROTOTYPES.snapshot.clone();
    snapshot.id = id;
    snapshot.vm.vm = dice.mostly(VmId(99), &VMS);
    snapshot.parent = (!earlier.is_empty() && dice.chance(40)).then(|| dice.pick(earlier));
    snapshot.spec.image = image_of(dice, state, snapshot.parent);

    let name = format!(
        "{}{}",
        dice.pick(&[BUILD_PREFIX, BUILD_PREFIX, "gold-"]),
        id.0
    );
    snapshot.name = dice.chance(90).then_some(name);
    snapshot.template.tags = dice.mostly([].into(), &[["gold:v1".into()].into()]);
    snapshot.life = dice.mostly(STEP_LIFE, &[Life::Unbounded, Life::Leased(LEASE)]);
    snapshot.warm = dice.chance(5).into();

    snapshot.nodes = holders(dice);
    snapshot.unsynced = dice.chance(10).then(|| dice.pick(&NODES));
    snapshot.is_in_bucket = dice.chance(50);
    if dice.chance(25) {
        snapshot.copies = dice.nodes(60);
        snapshot.replicas = snapshot.copies.len() as u32;
        snapshot.template.max_copies = dice.pick(&[0, 2]);
    }
    if dice.chance(90) {
        snapshot.content.as_mut().unwrap().safety = Safety::Disk(Checksums::default());
    }
    snapshot
}

fn vm(dice: &mut Dice, state: &State, id: VmId, snapshots: &[SnapshotId]) -> Vm {
    let mut vm = PROTOTYPES.vm.clone();
    vm.id = id;
    vm.name = id.to_string();
    vm.node = dice.pick(&NODES);
    vm.ha = dice.mostly(Ha::Off, &[Ha::Arming, Ha::Restore]);
    if dice.chance(70) {
        vm.source = VmSource::Snapshot(dice.pick(snapshots));
        vm.power = dice.pick(&[Power::Running, Power::Suspended]);
    }
    vm.spec.image = image_of(dice, state, vm.source.snapshot());
    vm
}

fn operation(dice: &mut Dice, snapshots: &[SnapshotId]) -> Operation {
    Operation {
        kind: dice.pick(&[
            OperationKind::Reset,
            OperationKind::Move,
            OperationKind::Fork,
        ]),
        state: dice.mostly(OperationState::Open, &[OperationState::Complete]),
        id: OperationId(41),
        vm: Some(dice.pick(&VMS)),
        snapshot: dice.pick(snapshots),
        node: dice.pick(&NODES),
        to: Some(dice.pick(&NODES)),
        ..PROTOTYPES.operation.clone()
    }
}

fn lease(dice: &mut Dice, state: &State) -> Lease {
    let names = Vec::from_iter(objects(state).map(|object| name_of(state, object).cloned()));
    Lease {
        owner: dice.mostly("ann", &["bob"]).into(),
        ttl: NOW,
        expires_at: 2 * NOW,
        created_at: NOW,
        lock: dice.pick(&names),
    }
}

/// Makes most objects the last copy of a build's cache. Whether one can be deleted depends on all of them at once.
fn turn_into_cache(dice: &mut Dice, state: &mut State) {
    for object in Vec::from_iter(objects(state).filter(|_| dice.chance(90))) {
        let name = format!("{BUILD_PREFIX}{object}");
        match object {
            Holding::Image(id) => state.images.change(&id, |image| {
                image.name = name;
                image.nodes = [HERE].into();
            }),
            Holding::Snapshot(id) => {
                let snapshot = Arc::make_mut(state.snapshots.get_mut(&id).unwrap());
                snapshot.name = Some(name);
                snapshot.nodes = [HERE].into();
                snapshot.life = STEP_LIFE;
                snapshot.template.tags.clear();
            }
        }
    }
}

fn state(dice: &mut Dice) -> State {
    let mut state = cluster(dice);
    state.second_copies = dice.pick(&[SecondCopies::Off, SecondCopies::All]);
    for id in IMAGES {
        state.images.insert(id, Arc::new(image(dice, id)));
    }

    let snapshots = &SNAPSHOTS[..dice.pick(&[1, 2, 3])];
    for (index, id) in snapshots.iter().enumerate() {
        let snapshot = snapshot(dice, &state, *id, &snapshots[..index]);
        state.snapshots.insert(*id, Arc::new(snapshot));
    }
    if dice.chance(30) {
        turn_into_cache(dice, &mut state);
    }
    for id in &VMS[..dice.pick(&[0, 1, 2])] {
        state
            .vms
            .insert(*id, Arc::new(vm(dice, &state, *id, snapshots)));
    }

    if dice.chance(25) {
        let operation = operation(dice, snapshots);
        state.operations.insert(operation.id, Arc::new(operation));
    }
    if dice.chance(15) {
        let map = Map {
            snapshot: dice.pick(snapshots),
            state: dice.pick(&[MapState::Running, MapState::Finished]),
            ..PROTOTYPES.map.clone()
        };
        state.maps.insert(map.id, Arc::new(map));
    }
    if dice.chance(30) {
        state.leases.insert(LEASE, lease(dice, &state));
    }
    state
}

/// All objects, each before those that it depends on.
fn objects(state: &State) -> impl Iterator<Item = Holding> {
    let snapshots = SNAPSHOTS.into_iter().rev().map(Holding::Snapshot);
    let all = snapshots.chain(IMAGES.map(Holding::Image));
    all.filter(|object| state.holders_of(*object).is_some())
}

fn name_of(state: &State, object: Holding) -> Option<&String> {
    match object {
        Holding::Image(id) => Some(&state.images[&id].name),
        Holding::Snapshot(id) => state.snapshots[&id].name.as_ref(),
    }
}

/// The promises of the manual, as questions about the copy of one object on [`HERE`].
struct Promises<'a> {
    state: &'a State,
    object: Holding,
}

impl Promises<'_> {
    fn snapshot(&self) -> Option<&Snapshot> {
        match self.object {
            Holding::Image(_) => None,
            Holding::Snapshot(id) => Some(&self.state.snapshots[&id]),
        }
    }

    fn holders(&self) -> &BTreeSet<NodeId> {
        self.state.holders_of(self.object).unwrap()
    }

    fn is_image_of(&self, spec: &VmSpec) -> bool {
        self.object == Holding::Image(spec.image)
    }

    fn is_snapshot(&self, id: SnapshotId) -> bool {
        self.object == Holding::Snapshot(id)
    }

    fn is_origin_of(&self, vm: &Vm) -> bool {
        self.is_image_of(&vm.spec) || vm.source.snapshot().is_some_and(|id| self.is_snapshot(id))
    }

    fn is_history_of(&self, vm: &Vm) -> bool {
        successors(vm.source.snapshot(), |id| self.state.snapshots[id].parent)
            .any(|id| self.is_snapshot(id))
            || self.snapshot().is_some_and(|own| own.vm.vm == vm.id)
    }

    /// A VM keeps its image and its history on its node. With high availability, it keeps its history everywhere.
    fn is_used_by_vm(&self) -> bool {
        let vms = self.state.vms.values();
        vms.filter(|vm| !self.state.rests_in_bucket(vm)).any(|vm| {
            vm.node == HERE && self.is_image_of(&vm.spec)
                || (vm.node == HERE || vm.ha != Ha::Off) && self.is_history_of(vm)
        })
    }

    fn open_operation(&self) -> Option<&Arc<Operation>> {
        let mut all = self.state.operations.values();
        all.find(|one| one.state == OperationState::Open)
    }

    fn is_used_by_operation(&self) -> bool {
        let state = self.state;
        let here = self.open_operation();
        let here = here.filter(|one| one.node == HERE || state.has_part(one, HERE));
        here.is_some_and(|one| {
            let vm = one.vm.and_then(|vm| state.vms.get(&vm));
            self.is_snapshot(one.snapshot)
                || self.is_image_of(&state.snapshots[&one.snapshot].spec)
                || vm.is_some_and(|vm| self.is_origin_of(vm))
        })
    }

    fn dependents(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.state.snapshots.values().filter(|one| {
            self.is_image_of(&one.spec) || one.parent.is_some_and(|id| self.is_snapshot(id))
        })
    }

    /// The snapshots here that cannot run without this image.
    fn runs_here(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.dependents()
            .filter(|one| self.is_image_of(&one.spec) && one.nodes.contains(&HERE))
    }

    /// True for the image of a snapshot that this node is to fetch or to keep.
    fn is_used_by_requested_snapshot(&self) -> bool {
        self.dependents().any(|one| {
            let may_go = one.has_optional_copies() && one.nodes.contains(&HERE);
            self.is_image_of(&one.spec) && one.copies.contains(&HERE) && !may_go
        })
    }

    fn is_requested(&self) -> bool {
        match self.object {
            Holding::Image(id) => self.state.images[&id].copies.contains(&HERE),
            Holding::Snapshot(id) => self.state.snapshots[&id].copies.contains(&HERE),
        }
    }

    /// True if a build has made the object for itself, and no user has named it or asked to keep it.
    fn is_cache(&self) -> bool {
        name_of(self.state, self.object).is_some_and(|name| name.starts_with(BUILD_PREFIX))
            && match self.object {
                Holding::Image(id) => self.state.images[&id].cmdline.contains(BUILD_MARK),
                Holding::Snapshot(id) => {
                    let snapshot = &self.state.snapshots[&id];
                    snapshot.template.tags.is_empty() && snapshot.life == STEP_LIFE
                }
            }
    }

    fn is_last_copy_of_cache(&self) -> bool {
        self.is_cache() && self.holders().iter().eq([&HERE])
    }

    fn is_locked(&self) -> bool {
        let name = name_of(self.state, self.object);
        let mut leases = self.state.leases.values();
        leases.any(|lease| lease.owner == "ann" && lease.lock.as_ref() == name)
    }

    fn is_in_own_bucket(&self) -> bool {
        let state = self.state;
        let is_uploaded = |part| match part {
            Holding::Image(id) => state.images[&id].is_in_bucket,
            Holding::Snapshot(id) => state.snapshots[&id].is_in_bucket,
        };
        let bucket = state.bucket.as_ref();
        bucket.is_some_and(|bucket| !bucket.settings.is_read_only && bucket.backups.is_adopted)
            && state.with_images(self.object).all(is_uploaded)
    }

    /// The other holders that are online, and not about to leave.
    fn reliable_holders(&self, online: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let others = self.holders().intersection(online).copied();
        others
            .filter(|node| *node != HERE && self.state.nodes[node].schedulable)
            .collect()
    }

    fn wants_second_copy(&self) -> bool {
        let state = self.state;
        match self.object {
            Holding::Image(id) => state.wants_second_copy_of_image(&state.images[&id]),
            Holding::Snapshot(id) => state.wants_second_copy(&state.snapshots[&id]),
        }
    }

    /// The reasons for which the copy stays, however many others there are.
    fn uses(&self) -> Vec<Retained> {
        let is_optional = self.snapshot().is_some_and(Snapshot::has_optional_copies);
        that_hold([
            (Retained::Vm, self.is_used_by_vm()),
            (Retained::Operation, self.is_used_by_operation()),
            (Retained::Snapshot, self.is_used_by_requested_snapshot()),
            (Retained::Requested, self.is_requested() && !is_optional),
            (
                Retained::ReadyForks,
                self.snapshot().is_some_and(|one| one.warm > 0),
            ),
            (
                Retained::Build,
                self.is_last_copy_of_cache() && self.is_locked(),
            ),
        ])
    }

    /// The reasons for which the object must exist, on whichever node.
    fn references(&self) -> Vec<Retained> {
        let state = self.state;
        let maps = state
            .maps
            .values()
            .filter(|map| map.state == MapState::Running);
        let mut inputs = maps
            .map(|map| map.snapshot)
            .chain(self.open_operation().map(|one| one.snapshot));
        let stays = |one: &Arc<Snapshot>| {
            let object = Holding::Snapshot(one.id);
            let dependent = Promises { state, object };
            !dependent.is_last_copy_of_cache() || !dependent.references().is_empty()
        };
        that_hold([
            (
                Retained::Vm,
                state.vms.values().any(|vm| self.is_origin_of(vm)),
            ),
            (Retained::Operation, inputs.any(|id| self.is_snapshot(id))),
            (Retained::Snapshot, self.dependents().any(stays)),
        ])
    }

    /// The reasons for which the copies on other nodes are not enough.
    fn shortages(&self, online: &BTreeSet<NodeId>) -> Vec<Retained> {
        let others = self.reliable_holders(online).len();
        let is_last = self.holders().len() == 1;
        let is_pending = |one: &Snapshot| !one.is_held_as_asked() || one.has_unsynced_holder();
        that_hold([
            (Retained::Requested, self.is_requested()),
            (Retained::LastCopy, is_last),
            (Retained::NoOtherHolder, !is_last && others == 0),
            (
                Retained::CopiesPending,
                self.snapshot().is_some_and(is_pending),
            ),
            (
                Retained::SecondCopy,
                self.wants_second_copy() && others == 1,
            ),
        ])
    }

    /// The ground on which the copy may go, or all reasons for which it stays.
    fn ground(&self, online: &BTreeSet<NodeId>) -> Result<EvictionGround, Vec<Retained>> {
        let uses = self.uses();
        let references = self.references();
        let shortages = self.shortages(online);

        if !uses.is_empty() {
            Err(uses)
        } else if self.is_last_copy_of_cache() && references.is_empty() {
            let life = self.snapshot().map_or(Life::Unbounded, |one| one.life);
            Ok(EvictionGround::BuildCache(life))
        } else if shortages.is_empty() {
            Ok(EvictionGround::HeldBy(self.reliable_holders(online)[0]))
        } else if self.is_in_own_bucket() {
            Ok(EvictionGround::InBucket)
        } else {
            Err([references, shortages].concat())
        }
    }
}

fn that_hold<const N: usize>(reasons: [(Retained, bool); N]) -> Vec<Retained> {
    let holding = reasons.into_iter().filter(|(_, holds)| *holds);
    holding.map(|(reason, _)| reason).collect()
}

fn copies_here(state: &State) -> impl Iterator<Item = Promises<'_>> {
    let held = objects(state).filter(|object| state.is_held_by(*object, HERE));
    held.map(|object| Promises { state, object })
}

fn verdict(copy: &Promises<'_>, online: &BTreeSet<NodeId>) -> Result<Evictable, Retained> {
    let state = copy.state;
    let retention = Retention::of(state, HERE);
    let has_files = |node| online.contains(&node);
    match copy.object {
        Holding::Image(id) => retention.of_image(&state.images[&id], has_files),
        Holding::Snapshot(id) => retention.of_snapshot(&state.snapshots[&id], has_files),
    }
}

/// A state, and evictions of a node that has seen any other state.
fn outdated_plan(dice: &mut Dice) -> (State, Vec<Eviction>) {
    use EvictionGround::*;
    let state = state(dice);
    let lives = [STEP_LIFE, Life::Until(NOW), Life::Unbounded];
    let grounds = [NODES.map(HeldBy), lives.map(BuildCache), [InBucket; 3]].concat();

    let all = SNAPSHOTS.map(Holding::Snapshot).into_iter().rev();
    let evictions = all
        .chain(IMAGES.map(Holding::Image))
        .flat_map(|object| [object; 8])
        .map(|object| Eviction {
            object,
            ground: dice.pick(&grounds),
        });
    let evictions = evictions.collect();
    (state, evictions)
}

/// A state, and the same one after a change that may be a use of something.
fn change(dice: &mut Dice) -> (State, State) {
    let before = state(dice);
    let mut now = before.clone();
    let snapshot = Arc::make_mut(now.snapshots.get_mut(&SNAPSHOTS[0]).unwrap());
    match dice.pick(&["fetch", "reuse", "rename", "image", "vm", "delete", "lock"]) {
        "fetch" => snapshot.nodes = holders(dice),
        "reuse" => snapshot.life = Life::Until(3 * NOW),
        "rename" => snapshot.name = None,
        "image" => now
            .images
            .insert(IMAGES[0], Arc::new(image(dice, IMAGES[0]))),
        "vm" => now
            .vms
            .insert(VMS[0], Arc::new(vm(dice, &before, VMS[0], &SNAPSHOTS[..1]))),
        "delete" => drop(now.vms.remove(&VMS[0])),
        _ => drop(now.leases.insert(LEASE, lease(dice, &before))),
    }
    (before, now)
}

#[test]
fn a_step_that_leaves_for_the_bucket_keeps_its_image() {
    let mut state = PROTOTYPES.cluster.clone();
    state.bucket = Some(own_bucket());
    let image = Image {
        name: BUILD_PREFIX.into(),
        cmdline: BUILD_MARK.into(),
        is_in_bucket: true,
        ..PROTOTYPES.image.clone()
    };
    let step = Snapshot {
        name: Some(BUILD_PREFIX.into()),
        life: STEP_LIFE,
        nodes: [HERE].into(),
        is_in_bucket: true,
        ..PROTOTYPES.snapshot.clone()
    };
    let map = Map {
        snapshot: step.id,
        ..PROTOTYPES.map.clone()
    };
    let evictions = [
        (Holding::Snapshot(step.id), EvictionGround::InBucket),
        (
            Holding::Image(image.id),
            EvictionGround::BuildCache(Life::Unbounded),
        ),
    ];
    let evict = Evict {
        node: HERE,
        evictions: evictions
            .map(|(object, ground)| Eviction { object, ground })
            .into(),
    };
    state.images.insert(image.id, Arc::new(image));
    state.snapshots.insert(step.id, Arc::new(step));
    state.maps.insert(map.id, Arc::new(map));
    let keeps_image = |state: &State| {
        after(state, evict.clone())
            .unwrap()
            .images
            .contains_key(&PROTOTYPES.image.id)
    };

    assert!(keeps_image(&state));
    // Beside nodes of 0.8.0, all must apply the entry in the same way.
    state.features.remove(features::RELEASE_0_9);
    assert!(!keeps_image(&state));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn a_copy_stays_only_for_a_true_reason_and_goes_only_without_one(
        (state, online) in generated(|dice| (state(dice), dice.nodes(85))),
    ) {
        for copy in copies_here(&state) {
            match (verdict(&copy, &online).map(|evictable| evictable.ground), copy.ground(&online)) {
                (Err(reason), Err(reasons)) => prop_assert!(reasons.contains(&reason), "{}: {reason}", copy.object),
                (found, expected) => prop_assert_eq!(found.ok(), expected.ok(), "{}", copy.object),
            }
        }
    }

    #[test]
    fn no_eviction_takes_the_last_copy_or_one_in_use((state, evictions) in generated(outdated_plan)) {
        let evicted = after(&state, Evict { node: HERE, evictions: evictions.clone() })?;

        for copy in copies_here(&state).filter(|copy| !evicted.is_held_by(copy.object, HERE)) {
            // A snapshot without a name or a lifetime ends with its last child.
            if copy.snapshot().is_some_and(|one| !one.is_named() && one.life == Life::Unbounded)
                && copy.dependents().next().is_some_and(|child| !evicted.snapshots.contains_key(&child.id))
            {
                continue;
            }
            prop_assert_eq!(copy.uses(), [], "{}", copy.object);
            prop_assert!(copy.runs_here().all(|one| !evicted.is_held_by(Holding::Snapshot(one.id), HERE)));

            let mut grounds = evictions.iter().filter(|one| one.object == copy.object).map(|one| one.ground);
            let is_safe = if let Some(holders) = evicted.holders_of(copy.object) {
                prop_assert_eq!(holders, &(copy.holders() - &[HERE].into()));
                grounds.any(|ground| match ground {
                    EvictionGround::HeldBy(node) => copy.reliable_holders(&[node].into()) == [node],
                    EvictionGround::InBucket => copy.is_in_own_bucket(),
                    EvictionGround::BuildCache(_) => false,
                })
            } else {
                copy.dependents().all(|one| !evicted.snapshots.contains_key(&one.id))
                    && grounds.any(|ground| copy.ground(&[].into()) == Ok(ground))
                    && copy.is_last_copy_of_cache()
            };
            prop_assert!(is_safe, "{} is lost", copy.object);
        }
    }

    #[test]
    fn what_a_node_may_evict_goes(state in generated(state)) {
        let mut evictions: Vec<Eviction> = Vec::new();
        for copy in copies_here(&state) {
            let is_planned = |id: &SnapshotId| evictions.iter().any(|one| one.object == Holding::Snapshot(*id));
            if let Ok(Evictable { ground, after }) = verdict(&copy, &NODES.into()) && after.iter().all(is_planned) {
                evictions.push(Eviction { object: copy.object, ground });
            }
        }

        let evicted = after(&state, Evict { node: HERE, evictions: evictions.clone() })?;
        for Eviction { object, .. } in evictions {
            prop_assert!(!evicted.is_held_by(object, HERE), "{object}");
            if let Holding::Snapshot(id) = object && let Some(snapshot) = evicted.snapshots.get(&id) {
                prop_assert!(!snapshot.copies.contains(&HERE), "the node would fetch it again");
                prop_assert_eq!(snapshot.replicas as usize, snapshot.copies.len());
            }
        }
    }

    #[test]
    fn a_sweep_spares_an_image_exactly_while_it_is_held_needed_or_lost(state in generated(state)) {
        for image in state.images.values() {
            let copy = Promises { state: &state, object: Holding::Image(image.id) };
            let is_needed = !copy.uses().is_empty() || copy.runs_here().next().is_some();
            prop_assert_eq!(
                Retention::of(&state, HERE).keeps_files_of(image),
                image.nodes.contains(&HERE) || is_needed || image.is_lost()
            );
        }
    }

    #[test]
    fn only_vms_builds_and_arrivals_count_as_uses((before, now) in generated(change)) {
        let is_renewed = |one: &Snapshot| {
            let then = &before.snapshots[&one.id];
            one.nodes.contains(&HERE) && (!then.nodes.contains(&HERE) || then.life != one.life)
        };
        let vms = [&before, &now].map(|state| state.vms.get(&VMS[0]));
        let locks = [&before, &now].map(|state| state.leases.get(&LEASE).and_then(|lease| lease.lock.as_ref()));

        let used = objects(&now).filter(|&object| {
            let copy = Promises { state: &now, object };
            let is_image = copy.snapshot().is_none();
            vms[0] != vms[1] && vms.iter().flatten().any(|vm| vm.node == HERE && copy.is_origin_of(vm))
                || now.is_held_by(object, HERE) && !before.is_held_by(object, HERE)
                || copy.snapshot().is_some_and(is_renewed)
                || copy.runs_here().any(|one| is_renewed(one))
                || is_image && locks[0] != locks[1] && copy.is_locked()
        });
        prop_assert_eq!(now.used_since(&before, HERE), used.collect());
    }
}

//! Property tests over generated states. Random commands seldom reach the states in which several rules meet, so these
//! tests write the records directly. Such a state may break invariants that the tested rules do not rely on.

mod eviction;
mod failover;

use std::{collections::BTreeSet, fmt::Debug, sync::LazyLock};

use proptest::{prelude::*, test_runner::TestRng};

use super::*;

const NODES: [NodeId; 3] = [1, 2, 3];
/// The node that evicts, or is lost.
const HERE: NodeId = 1;
const NOW: Millis = 100_000;

/// The random choices for one case.
struct Dice(TestRng);

impl Dice {
    fn chance(&mut self, percent: u32) -> bool {
        self.0.next_u32() % 100 < percent
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.next_u32() as usize % choices.len()].clone()
    }

    /// Returns `usual`, and one of `others` in a fifth of the cases.
    fn mostly<T: Clone>(&mut self, usual: T, others: &[T]) -> T {
        if self.chance(20) {
            self.pick(others)
        } else {
            usual
        }
    }

    /// Chooses each node with this chance.
    fn nodes(&mut self, percent: u32) -> BTreeSet<NodeId> {
        NODES.into_iter().filter(|_| self.chance(percent)).collect()
    }
}

fn generated<T: Debug>(generate: fn(&mut Dice) -> T) -> impl Strategy<Value = T> {
    Just(()).prop_perturb(move |(), rng| generate(&mut Dice(rng)))
}

/// A record of each kind, as commands have made it, and a cluster without any.
struct Prototypes {
    cluster: State,
    image: Image,
    vm: Vm,
    snapshot: Snapshot,
    operation: Operation,
    map: Map,
}

static PROTOTYPES: LazyLock<Prototypes> = LazyLock::new(|| {
    let mut world = World::upgraded();
    world.join("n3");
    world.report_capacity(3, capacity());
    let mut cluster = world.state.clone();
    cluster.images = Default::default();

    let vm = world.running("a");
    let operation = world.capture("a", Some("saved"));
    world.ready(operation);
    let map = world.map_of(ForkSource::Vm("a".into()));
    let map_id = map.id;
    world.ok(map);

    let state = &world.state;
    Prototypes {
        cluster,
        image: Image::clone(state.images.values().next().unwrap()),
        vm: Vm::clone(&state.vms[&vm]),
        snapshot: Snapshot::clone(&state.snapshots[&operation.snapshot()]),
        operation: Operation::clone(&state.operations[&operation]),
        map: Map::clone(&state.maps[&map_id]),
    }
});

/// Three nodes, of which some are cordoned, and perhaps a bucket.
fn cluster(dice: &mut Dice) -> State {
    let mut state = PROTOTYPES.cluster.clone();
    for node in state.nodes.values_mut() {
        Arc::make_mut(node).schedulable = dice.chance(80);
    }

    state.bucket = dice.chance(80).then(own_bucket);
    if let Some(bucket) = &mut state.bucket {
        Arc::make_mut(&mut bucket.settings).is_read_only = dice.chance(15);
        bucket.backups.is_adopted = dice.chance(85);
    }
    state
}

fn own_bucket() -> Bucket {
    Bucket {
        settings: Default::default(),
        files: Default::default(),
        uploads: Default::default(),
        backups: Backups {
            is_adopted: true,
            ..Backups::default()
        },
    }
}

fn after(state: &State, command: impl Into<Command>) -> Result<State, Rejection> {
    let mut state = state.clone();
    let proposal = Proposal {
        request: None,
        by: Actor::user("ann"),
        now: NOW,
        command: command.into(),
    };
    apply(&mut state, &proposal).map(|_| state)
}

//! Records the operations on each object, and chooses the objects that clients work on.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration, time::Instant};

use crate::linear::{Model, Span};

/// Model of an object, which has a value or does not exist.
#[derive(Debug)]
pub struct Cell;

/// Kind of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Sets the value. The object may exist already.
    Write(u64),
    /// Creates the object with this value, if it does not exist.
    Create(u64),
    /// Deletes the object, if it exists.
    Remove,
    /// Deletes the object. The object may be missing already.
    Clear,
    /// Deletes the object if it has this value. Models a creation that fails after the object has appeared.
    Vanish(u64),
    /// Reads the value.
    Read,
}

/// Outcome of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The operation succeeded.
    Done,
    /// The operation was refused, because the object exists already or does not exist.
    Refused,
    /// The value that was read; `None` if the object does not exist.
    Value(Option<u64>),
    /// The operation was not answered.
    Unknown,
}

/// An operation with its outcome.
#[derive(Debug, Clone, Copy)]
pub struct Operation {
    /// The kind of operation.
    pub action: Action,
    pub outcome: Outcome,
}

impl Model for Cell {
    type State = Option<u64>;
    type Operation = Operation;

    fn step(state: &Option<u64>, operation: &Operation) -> Option<Option<u64>> {
        use Action::{Clear, Create, Read, Remove, Vanish, Write};
        use Outcome::{Done, Refused, Unknown, Value};
        match (operation.action, operation.outcome) {
            (Write(value), Done | Unknown) => Some(Some(value)),
            (Create(value), Done) => state.is_none().then_some(Some(value)),
            (Create(value), Unknown) => Some(state.or(Some(value))),
            (Create(_), Refused) => state.is_some().then_some(*state),
            (Remove, Done) => state.is_some().then_some(None),
            (Remove, Unknown) | (Clear, Done | Unknown) => Some(None),
            (Remove, Refused) => state.is_none().then_some(None),
            (Vanish(value), Unknown) => Some(state.filter(|now| *now != value)),
            (Read, Value(value)) => (*state == value).then_some(value),
            (Read, Unknown) => Some(*state),
            (Write(_) | Clear | Vanish(_) | Read, Refused)
            | (Vanish(_) | Read, Done)
            | (Write(_) | Create(_) | Remove | Clear | Vanish(_), Value(_)) => None,
        }
    }
}

/// All operations, by object.
#[derive(Debug)]
pub struct History {
    begun: Instant,
    objects: BTreeMap<String, Vec<Span<Operation>>>,
}

impl Default for History {
    fn default() -> Self {
        Self::new()
    }
}

impl History {
    /// Creates an empty history that starts now.
    pub fn new() -> Self {
        Self {
            begun: Instant::now(),
            objects: BTreeMap::new(),
        }
    }

    /// Time since the start of the history.
    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Adds an operation that was started at `begun` and was answered just now, or was not answered.
    pub(super) fn add(&mut self, object: &str, begun: Duration, action: Action, outcome: Outcome) {
        // An unanswered read has no effect and no result to check.
        if (action, outcome) == (Action::Read, Outcome::Unknown) {
            return;
        }
        let ended = (outcome != Outcome::Unknown).then(|| self.now());
        let spans = self.objects.entry(object.to_owned()).or_default();
        spans.push(Span {
            operation: Operation { action, outcome },
            begun,
            ended,
        });
    }

    /// Returns each object with its operations.
    pub fn objects(&self) -> impl Iterator<Item = (&str, &[Span<Operation>])> {
        let all = self.objects.iter();
        all.map(|(object, spans)| (object.as_str(), spans.as_slice()))
    }

    /// Number of answered operations.
    pub fn answered(&self) -> usize {
        self.count(true)
    }

    /// Number of unanswered operations.
    pub fn unanswered(&self) -> usize {
        self.count(false)
    }

    fn count(&self, answered: bool) -> usize {
        let all = self.objects.values().flatten();
        all.filter(|span| span.ended.is_some() == answered).count()
    }

    /// Number of answered operations of the kinds for which `is` returns true.
    pub fn done(&self, is: impl Fn(&Action) -> bool) -> usize {
        let all = self.objects.values().flatten();
        all.filter(|span| is(&span.operation.action) && span.ended.is_some())
            .count()
    }
}

/// Describes a violation: the last operations of the longest possible order that was found, and the first operations
/// that cannot follow.
pub(super) fn describe_violation(spans: &[Span<Operation>], order: &[usize]) -> String {
    const SHOWN: usize = 12;
    let mut text = String::new();
    let mut line = |what: &str, at: usize| {
        let Span {
            operation: Operation { action, outcome },
            begun,
            ended,
        } = &spans[at];
        let ended = ended.map_or("never".to_owned(), |at| format!("{:.6}", at.as_secs_f64()));
        let begun = begun.as_secs_f64();
        let _ = writeln!(
            text,
            "  {what} {begun:.6} to {ended}: {action:?} {outcome:?}"
        );
    };
    for at in order.iter().skip(order.len().saturating_sub(SHOWN)) {
        line("then", *at);
    }
    let left = |at: &usize| !order.contains(at) && spans[*at].ended.is_some();
    let mut left: Vec<usize> = (0..spans.len()).filter(left).collect();
    left.sort_by_key(|at| spans[*at].begun);
    for at in left.into_iter().take(SHOWN) {
        line("but not", at);
    }
    text
}

/// Chooses the objects that clients work on. There are a few places for each kind of object. After a number of
/// operations, a place gets a new object. This keeps the histories short, and limits the number of unanswered
/// operations in each.
#[derive(Debug)]
pub(super) struct Keys {
    places: Vec<Place>,
    nodes: usize,
    seed: u64,
}

/// Kinds of objects: names of created VMs, names of forked VMs, and labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Vm,
    Fork,
    Label,
}

#[derive(Debug)]
struct Place {
    kind: Kind,
    number: usize,
    epoch: u64,
    used: usize,
    unknown: usize,
}

/// Number of operations on an object before its place gets a new one.
const USES: usize = 300;
/// Number of unanswered operations on an object after which its place gets a new one.
const UNKNOWN: usize = 6;

/// Number of newer objects after which an object is no longer in use, even by slow operations.
const OLD: u64 = 4;

/// An object that clients work on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) kind: Kind,
    /// Name of the VM, or key of the label.
    pub(super) name: String,
    /// Name of the node that has the label.
    pub(super) node: String,
    /// Key of an older label that is no longer in use. Clients remove it, because the number of labels per node is
    /// limited.
    pub(super) old: Option<String>,
}

impl Key {
    /// Name of the object in the history.
    pub(super) fn object(&self) -> String {
        match self.kind {
            Kind::Vm | Kind::Fork => format!("VM {}", self.name),
            Kind::Label => format!("label {} of {}", self.name, self.node),
        }
    }
}

impl Keys {
    pub(super) fn new(nodes: usize, seed: u64) -> Self {
        let kinds = [(Kind::Vm, 3), (Kind::Fork, 2), (Kind::Label, 4)];
        let places = kinds.into_iter().flat_map(|(kind, count)| {
            (0..count).map(move |number| Place {
                kind,
                number,
                epoch: 0,
                used: 0,
                unknown: 0,
            })
        });
        Self {
            places: places.collect(),
            nodes,
            seed,
        }
    }

    fn key(&self, place: &Place) -> Key {
        let kind = match place.kind {
            Kind::Vm => "vm",
            Kind::Fork => "fork",
            Kind::Label => "key",
        };
        let name = |epoch| format!("{kind}-{}-{}-{epoch}", self.seed, place.number);
        Key {
            kind: place.kind,
            name: name(place.epoch),
            node: format!("node{}", place.number % self.nodes + 1),
            old: place.epoch.checked_sub(OLD).map(name),
        }
    }

    /// Returns an object of this kind, selected by `number`, and counts an operation on it.
    pub(super) fn take(&mut self, kind: Kind, number: u64) -> Key {
        let mut all = self.of(kind);
        let key = all.swap_remove(number as usize % all.len());
        if let Some(place) = self.find(&key.name) {
            place.used += 1;
            if place.used > USES {
                next(place);
            }
        }
        key
    }

    /// Returns all current objects of this kind.
    pub(super) fn of(&self, kind: Kind) -> Vec<Key> {
        let places = self.places.iter().filter(|place| place.kind == kind);
        places.map(|place| self.key(place)).collect()
    }

    /// Counts an unanswered operation on an object.
    pub(super) fn unknown(&mut self, key: &Key) {
        if let Some(place) = self.find(&key.name) {
            place.unknown += 1;
            if place.unknown >= UNKNOWN {
                next(place);
            }
        }
    }

    fn find(&mut self, name: &str) -> Option<&mut Place> {
        let at = self
            .places
            .iter()
            .position(|place| self.key(place).name == name)?;
        self.places.get_mut(at)
    }
}

fn next(place: &mut Place) {
    place.epoch += 1;
    (place.used, place.unknown) = (0, 0);
}

//! The copies that a node has yet to pass on, and when it tries each. Follows the changes of the state, so that objects
//! with enough copies cost nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use domain::{CopyHints, DrainCopies, Holding, NodeId, State, VmSource};
use os::backoff::Backoff;
use tokio::time::Instant;

use super::duty::{Duty, Situation};

/// How long the bucket has for an upload that makes a second copy unnecessary.
const UPLOAD_TIME: Duration = Duration::from_secs(10);
/// The pauses after failures.
const BACKOFF: Backoff = Backoff::from_millis(500, 120_000);
/// After this many failures, a drain no longer waits for a copy.
const DRAIN_ATTEMPTS: u32 = 4;

#[derive(Debug, Default)]
pub struct Backlog {
    entries: BTreeMap<Holding, Entry>,
    /// The entries that wait for an attempt, by their `due`.
    queue: BTreeSet<(Instant, Holding)>,
}

#[derive(Debug)]
pub struct Entry {
    pub duty: Duty,
    pub hints: CopyHints,
    due: Instant,
    failures: u32,
    /// The cause of the last failure.
    problem: String,
}

impl Backlog {
    /// Looks at all objects again, and forgets the failures, because the situation has changed.
    pub fn rebuild(&mut self, state: &State, situation: &Situation) {
        let mut old = std::mem::take(self);
        for object in state.holdings_of(situation.here) {
            self.review(state, situation, object);
            if let Some(entry) = old.entries.remove(&object) {
                self.prefer(object, entry.hints.preferred);
                if entry.failures == 0 && situation.evacuation.is_none() {
                    self.schedule(object, entry.due);
                }
            }
        }
    }

    /// Looks at the objects that have changed since `before`.
    pub fn follow(&mut self, before: &State, state: &State, situation: &Situation) {
        let mut inherited = Vec::new();
        for id in state.snapshots_touched_since(before) {
            let object = Holding::Snapshot(id);

            // The nodes with a VM's previous suspension keep its files for the next one.
            if !state.snapshots.contains_key(&id)
                && let Some(deleted) = before.snapshots.get(&id)
                && let Some(VmSource::Snapshot(next)) =
                    state.vms.get(&deleted.vm.vm).map(|vm| vm.source)
            {
                let mut nodes = deleted.nodes.clone();
                nodes.extend(
                    self.entries
                        .get(&object)
                        .iter()
                        .flat_map(|entry| &entry.hints.preferred),
                );
                inherited.push((Holding::Snapshot(next), nodes));
            }
            if let Some(fallback) = state
                .snapshots
                .get(&id)
                .and_then(|latest| state.earlier_suspension(latest))
            {
                inherited.push((object, fallback.nodes.clone()));
            }

            self.review(state, situation, object);
        }

        for (object, nodes) in inherited {
            self.prefer(object, nodes);
        }
        for (id, ..) in state.images.differences(&before.images) {
            self.review(state, situation, Holding::Image(*id));
        }
    }

    /// Adds or removes the entry of an object.
    fn review(&mut self, state: &State, situation: &Situation, object: Holding) {
        let Some(duty) = situation.duty(state, object) else {
            if let Some(entry) = self.entries.remove(&object) {
                self.queue.remove(&(entry.due, object));
            }
            return;
        };
        if self.entries.contains_key(&object) {
            return;
        }

        let mut due = Instant::now();
        if duty == Duty::SecondCopy
            && state
                .bucket
                .as_ref()
                .is_some_and(|bucket| !bucket.settings.is_read_only)
        {
            due += UPLOAD_TIME;
        }
        let entry = Entry {
            duty,
            hints: CopyHints::default(),
            due,
            failures: 0,
            problem: String::new(),
        };
        self.entries.insert(object, entry);
        self.queue.insert((due, object));
    }

    /// Takes the object that has been due for the longest time. It is not due again before [`Self::schedule`] or
    /// [`Self::note_failure`].
    pub fn take_due(&mut self, state: &State, situation: &Situation) -> Option<(Holding, &Entry)> {
        while self.queue.first()?.0 <= Instant::now() {
            let (_, object) = self.queue.pop_first()?;
            if situation.duty(state, object).is_some() {
                return Some((object, self.entries.get(&object)?));
            }
            self.entries.remove(&object);
        }
        None
    }

    pub fn prefer(&mut self, object: Holding, nodes: impl IntoIterator<Item = NodeId>) {
        if let Some(entry) = self.entries.get_mut(&object) {
            entry.hints.preferred.extend(nodes);
        }
    }

    pub fn schedule(&mut self, object: Holding, due: Instant) {
        if let Some(entry) = self.entries.get_mut(&object) {
            self.queue.remove(&(entry.due, object));
            self.queue.insert((due, object));
            entry.due = due;
        }
    }

    /// Schedules another attempt. `target` is `None` if no node was found.
    pub fn note_failure(&mut self, object: Holding, target: Option<NodeId>, problem: String) {
        let Some(entry) = self.entries.get_mut(&object) else {
            return;
        };
        let pause = BACKOFF.pause(entry.failures);

        entry.failures += 1;
        if entry.failures == DRAIN_ATTEMPTS {
            tracing::warn!(%object, problem, "cannot copy an image or a snapshot to another node; trying again");
        }
        entry.problem = problem;
        if let Some(target) = target {
            *entry.hints.failures.entry(target).or_default() += 1;
        }
        self.schedule(object, Instant::now() + pause);
    }

    /// The progress of an evacuation.
    pub fn progress(&self) -> DrainCopies {
        if self
            .entries
            .values()
            .any(|entry| entry.failures < DRAIN_ATTEMPTS)
        {
            return DrainCopies::Pending;
        }
        let failing = self.entries.values().next();
        failing.map_or(DrainCopies::Complete, |entry| {
            DrainCopies::Failing(entry.problem.clone())
        })
    }
}

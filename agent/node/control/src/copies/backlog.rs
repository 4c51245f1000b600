//! The objects that one kind of holder lacks, and when this node tries to copy each.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use domain::{CopyHints, Holding, NodeId};
use os::backoff::Backoff;
use tokio::time::Instant;

/// The time after which an object that has not failed is looked at again.
pub const RECHECK: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Backlog {
    /// The pauses after the failures of one object.
    backoff: Backoff,
    entries: BTreeMap<Holding, Entry>,
    /// The entries that wait for an attempt, by their `priority` and `due`.
    queues: BTreeMap<Priority, BTreeSet<(Instant, Holding)>>,
    /// When each running attempt began. An attempt can outlast its entry.
    running: BTreeMap<Holding, Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    Normal,
    /// Taken only while nothing else is due.
    Low,
}

#[derive(Debug)]
pub struct Entry {
    priority: Priority,
    pub added: Instant,
    pub due: Instant,
    pub failures: u32,
    /// The cause of the last failure.
    pub problem: String,
    pub hints: CopyHints,
}

impl Backlog {
    pub fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            entries: BTreeMap::new(),
            queues: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }

    pub fn entries(&self) -> &BTreeMap<Holding, Entry> {
        &self.entries
    }

    pub fn running(&self) -> &BTreeMap<Holding, Instant> {
        &self.running
    }

    /// Does nothing if the object has an entry.
    pub fn add(&mut self, object: Holding, due: Instant) {
        self.add_with_priority(object, due, Priority::Normal);
    }

    pub fn add_with_priority(&mut self, object: Holding, due: Instant, priority: Priority) {
        if self.entries.contains_key(&object) {
            return;
        }

        let entry = Entry {
            priority,
            added: Instant::now(),
            due,
            failures: 0,
            problem: String::new(),
            hints: CopyHints::default(),
        };
        self.entries.insert(object, entry);
        self.queues
            .entry(priority)
            .or_default()
            .insert((due, object));
    }

    pub fn remove(&mut self, object: Holding) {
        if let Some(entry) = self.entries.remove(&object) {
            self.queues
                .entry(entry.priority)
                .or_default()
                .remove(&(entry.due, object));
        }
    }

    pub fn take_entries(&mut self) -> BTreeMap<Holding, Entry> {
        self.queues.clear();
        std::mem::take(&mut self.entries)
    }

    /// Takes the object without a running attempt that has been due for the longest time. It is not due again before
    /// it is scheduled.
    pub fn take_due(&mut self) -> Option<Holding> {
        self.queues.values_mut().find_map(|queue| {
            while queue.first()?.0 <= Instant::now() {
                let (_, object) = queue.pop_first()?;
                if !self.running.contains_key(&object) {
                    return Some(object);
                }
            }
            None
        })
    }

    pub fn schedule(&mut self, object: Holding, due: Instant) {
        if let Some(entry) = self.entries.get_mut(&object) {
            let queue = self.queues.entry(entry.priority).or_default();
            queue.remove(&(entry.due, object));
            queue.insert((due, object));
            entry.due = due;
        }
    }

    pub fn prefer(&mut self, object: Holding, nodes: impl IntoIterator<Item = NodeId>) {
        if let Some(entry) = self.entries.get_mut(&object) {
            entry.hints.preferred.extend(nodes);
        }
    }

    pub fn note_start(&mut self, object: Holding) {
        self.running.insert(object, Instant::now());
    }

    /// Schedules another attempt, unless the state shows until then that this one was enough.
    pub fn note_success(&mut self, object: Holding) {
        self.running.remove(&object);
        self.schedule(object, Instant::now() + RECHECK);
    }

    /// Schedules another attempt after a pause. `target` is the node that has failed, if any.
    pub fn note_failure(&mut self, object: Holding, target: Option<NodeId>, problem: String) {
        self.running.remove(&object);
        let Some(entry) = self.entries.get_mut(&object) else {
            return;
        };
        let pause = self.backoff.pause(entry.failures);

        entry.failures += 1;
        entry.problem = problem;
        if let Some(target) = target {
            *entry.hints.failures.entry(target).or_default() += 1;
        }
        self.schedule(object, Instant::now() + pause);
    }
}

#[cfg(test)]
mod tests {
    use domain::ImageId;
    use tokio::time::advance;

    use super::*;

    const OBJECT: Holding = Holding::Image(ImageId(1));

    fn with_running_attempt() -> Backlog {
        let mut backlog = Backlog::new(Backoff::from_secs(10, 100));
        backlog.add(OBJECT, Instant::now());
        assert_eq!(backlog.take_due(), Some(OBJECT));
        backlog.note_start(OBJECT);
        backlog
    }

    #[tokio::test(start_paused = true)]
    async fn a_low_priority_yields_to_later_objects() {
        let mut backlog = Backlog::new(Backoff::from_secs(10, 100));
        let later = Holding::Image(ImageId(2));
        backlog.add_with_priority(OBJECT, Instant::now(), Priority::Low);
        advance(RECHECK).await;
        backlog.add(later, Instant::now());

        assert_eq!(backlog.take_due(), Some(later));
        assert_eq!(backlog.take_due(), Some(OBJECT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_object_waits_while_others_are_due() {
        let mut backlog = with_running_attempt();
        let other = Holding::Image(ImageId(2));

        backlog.note_failure(OBJECT, Some(3), "refused".to_owned());
        backlog.add(other, Instant::now());
        assert_eq!(backlog.take_due(), Some(other));
        assert_eq!(backlog.take_due(), None);

        advance(Duration::from_secs(10)).await;
        assert_eq!(backlog.take_due(), Some(OBJECT));
        assert_eq!(backlog.entries()[&OBJECT].hints.failures[&3], 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_object_that_returns_during_its_attempt_gets_the_next_one_afterwards() {
        let mut backlog = with_running_attempt();

        backlog.remove(OBJECT);
        backlog.add(OBJECT, Instant::now());
        assert_eq!(backlog.take_due(), None);

        backlog.note_success(OBJECT);
        advance(RECHECK).await;
        assert_eq!(backlog.take_due(), Some(OBJECT));
    }
}

//! A request creates its VMs or its snapshot once if it is acknowledged, and never if it is refused. They exist until a client
//! deletes them.

use std::collections::{BTreeMap, BTreeSet};

use domain::State;

use super::{Outcome, Verdict, losses::Transition};
use crate::{
    coverage::Mark,
    requests::{Answer, Request},
};

/// The label that ties a VM to its request. Snapshots have unique names instead.
pub const REQUEST_LABEL: &str = "request";

/// VMs are named by their ids, and snapshots by `@` and their ids.
#[derive(Default)]
pub struct Objects {
    /// By label or name.
    creations: BTreeMap<String, Creation>,
    existing: BTreeSet<String>,
    acknowledged: BTreeSet<String>,
    /// The deletions of each object that were sent and not refused.
    deletions: BTreeMap<String, u32>,
}

struct Creation {
    /// How many more objects may appear.
    allowed: u32,
    created: BTreeSet<String>,
}

/// The key of a request that creates objects, and their number.
fn creation(request: &Request) -> Option<(&String, u32)> {
    match request {
        Request::Create(create) => Some((create.labels.get(REQUEST_LABEL)?, 1)),
        Request::Fork(fork) => Some((fork.labels.get(REQUEST_LABEL)?, fork.count)),
        Request::Snapshot(snapshot) => Some((&snapshot.name, 1)),
        _ => None,
    }
}

fn deletion(request: &Request) -> Option<&String> {
    match request {
        Request::Delete(delete) => Some(&delete.vm),
        Request::DeleteSnapshot(delete) => Some(&delete.snapshot),
        _ => None,
    }
}

impl Objects {
    pub fn begin(&mut self, request: &Request) {
        if let Some((key, allowed)) = creation(request) {
            self.creations.insert(
                key.clone(),
                Creation {
                    allowed,
                    created: BTreeSet::new(),
                },
            );
        }
        if let Some(object) = deletion(request) {
            *self.deletions.entry(object.clone()).or_default() += 1;
        }
    }

    pub fn observe(&mut self, transition: &Transition<'_>) -> Verdict {
        let Transition { before, state, .. } = transition;
        for (id, then, now) in state.vms.all().differences(before.vms.all()) {
            match (then, now) {
                (None, Some(vm)) => self.appear(id.to_string(), vm.labels.get(REQUEST_LABEL))?,
                (Some(vm), None) => self.vanish(&id.to_string(), transition.may_vanish(vm))?,
                _ => {}
            }
        }

        for (id, then, now) in state.snapshots.differences(&before.snapshots) {
            match [then, now].map(|snapshot| snapshot?.name.as_ref()) {
                [None, name @ Some(_)] => self.appear(format!("@{id}"), name)?,
                [Some(_), None] => self.vanish(&format!("@{id}"), false)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Expects the names that an old backup has brought back. They exist again, so the next restore must keep them.
    pub fn note_restored(&mut self, present: &State, restored: &State) {
        for (_, then, now) in restored.snapshots.differences(&present.snapshots) {
            if let (Some(then), Some(now)) = (then, now)
                && let (None, Some(name)) = (&then.name, &now.name)
                && let Some(creation) = self.creations.get_mut(name)
            {
                creation.allowed += 1;
            }
        }
    }

    fn appear(&mut self, object: String, key: Option<&String>) -> Verdict {
        if let Some(creation) = key.and_then(|key| self.creations.get_mut(key)) {
            let left = creation.allowed.checked_sub(1);
            creation.allowed = left.ok_or_else(|| {
                format!(
                    "{object} appears, but its request {key:?} was refused or carried out before"
                )
            })?;
            creation.created.insert(object.clone());
        }

        self.existing.insert(object);
        Ok(())
    }

    fn vanish(&mut self, object: &str, is_allowed: bool) -> Verdict {
        Mark::Deletion.count();
        self.existing.remove(object);
        let is_deleted = self.deletions.get(object).is_some_and(|count| *count > 0);
        if self.acknowledged.contains(object) && !is_deleted && !is_allowed {
            return Err(format!("{object} has vanished, but nobody has deleted it"));
        }
        Ok(())
    }

    pub fn end(&mut self, request: &Request, outcome: Outcome<'_>) -> Verdict {
        match (deletion(request), outcome) {
            (None, _) => return self.end_creation(request, outcome),
            (Some(object), Outcome::Acknowledged(_)) if self.existing.contains(object) => {
                return Err("a deleted object still exists".to_owned());
            }
            (Some(object), Outcome::Refused) => {
                *self.deletions.entry(object.clone()).or_default() -= 1
            }
            _ => {}
        }
        Ok(())
    }

    fn end_creation(&mut self, request: &Request, outcome: Outcome<'_>) -> Verdict {
        let Some(creation) = creation(request).and_then(|(key, _)| self.creations.get_mut(key))
        else {
            return Ok(());
        };

        let answered = match (request, outcome) {
            (_, Outcome::Refused) if creation.created.is_disjoint(&self.existing) => {
                creation.allowed = 0;
                return Ok(());
            }
            (_, Outcome::Refused) => {
                return Err(format!(
                    "a refused request has created {:?}",
                    creation.created
                ));
            }
            (Request::Snapshot(_), Outcome::Acknowledged(Answer::Created(id))) => {
                [format!("@{id}")].into()
            }
            (_, Outcome::Acknowledged(Answer::Created(id))) => [id.clone()].into(),
            (_, Outcome::Acknowledged(Answer::Forked(fork))) => {
                BTreeSet::from_iter(fork.children.iter().map(|child| child.id.clone()))
            }
            _ => return Ok(()),
        };

        if answered != creation.created || creation.allowed > 0 {
            return Err(format!(
                "the answer names {answered:?}, but {:?} were created",
                creation.created
            ));
        }
        Mark::Creation.count();
        self.acknowledged.extend(answered);
        Ok(())
    }
}

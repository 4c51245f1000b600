//! Checks each answer that a client gets against the states that the cluster had during the call, and against the guests.

mod changes;
mod consent;
mod contents;
mod dry_runs;
mod guests;
mod limits;
mod losses;
mod objects;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use domain::{State, VmId};
use parking_lot::Mutex;

use self::{
    consent::Consent, contents::Contents, guests::Guests, losses::Transition, objects::Objects,
};
pub use self::{
    consent::{LEASE_TTL, Wish},
    objects::REQUEST_LABEL,
};
use crate::{
    coverage::Mark,
    host::Hosts,
    model::processes::{GuestEvent, GuestEventKind, Processes},
    requests::{Answer, Request, summary},
    runtime::{time, trace},
};

/// Says what is wrong.
type Verdict = Result<(), String>;

#[derive(Clone, Copy)]
pub enum Outcome<'a> {
    Acknowledged(&'a Answer),
    Refused,
    /// The request may have taken effect, or may do so later.
    Unknown,
}

#[derive(Clone)]
pub struct Oracle(Arc<Mutex<Knowledge>>);

struct Knowledge {
    state: Arc<State>,
    begun: u64,
    open: BTreeMap<u64, Call>,
    /// The VMs for which a request has had an unknown outcome.
    uncertain: BTreeSet<VmId>,
    objects: Objects,
    contents: Contents,
    consent: Consent,
    guests: Guests,
}

/// A request that has no outcome yet.
struct Call {
    number: u64,
    sent: Duration,
    /// The newest state when it was sent, and all later ones. Nodes apply entries in batches, so there are gaps.
    states: Vec<Arc<State>>,
    /// The VM that it changes.
    vm: Option<VmId>,
    /// True if another request may have changed that VM meanwhile.
    is_contended: bool,
}

impl Oracle {
    pub fn new(processes: Processes) -> Self {
        Self(Arc::new(Mutex::new(Knowledge {
            state: Arc::default(),
            begun: 0,
            open: BTreeMap::new(),
            uncertain: BTreeSet::new(),
            objects: Objects::default(),
            contents: Contents::new(processes),
            consent: Consent::default(),
            guests: Guests::default(),
        })))
    }

    /// The newest state that any node has applied. Clients choose from it what to ask for.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.lock().state)
    }

    /// Takes the next state.
    pub fn observe(&self, state: &Arc<State>, hosts: &Hosts) {
        let known = &mut *self.0.lock();
        let before = std::mem::replace(&mut known.state, Arc::clone(state));
        for call in known.open.values_mut() {
            call.states.push(Arc::clone(state));
        }

        known.guests.observe(&before, state, &known.consent);
        let transition = Transition {
            before: &before,
            state,
            consent: &known.consent,
            hosts,
        };
        let verdict = known
            .objects
            .observe(&transition)
            .and_then(|()| transition.check())
            .and_then(|()| limits::check(&before, state));
        verdict.unwrap_or_else(trace::violate);
    }

    /// Takes the state that the restore of an old backup has led to. The oracle has not seen the steps to it.
    pub fn note_restored(&self, restored: &State) {
        let known = &mut *self.0.lock();
        known.objects.note_restored(&known.state, restored);
    }

    /// Takes a wish that no request expresses.
    pub fn allow(&self, wish: Wish) {
        self.0.lock().consent.add(wish);
    }

    pub fn withdraw(&self, wish: Wish) {
        self.0.lock().consent.withdraw(wish);
    }

    /// Judges what the newest state would accept.
    pub fn try_requests(&self) {
        dry_runs::check(&self.state()).unwrap_or_else(trace::violate);
    }

    /// Call this when no request can be under way any more. Changes of all VMs are then judged again.
    pub fn note_rest(&self) {
        self.0.lock().uncertain.clear();
    }

    /// Takes what has happened to a guest. While `is_restoring`, the cluster acts on a backup, and may end no guest.
    pub fn observe_guest(&self, event: GuestEvent, is_restoring: bool) {
        let known = &mut *self.0.lock();
        if is_restoring && event.kind == GuestEventKind::Killed {
            trace::violate(format!("a restore has killed {}", event.vm));
        }
        known
            .guests
            .check(&known.state, event, &known.consent)
            .unwrap_or_else(trace::violate);
    }

    /// Returns the number of the call.
    pub fn begin(&self, request: &Request) -> u64 {
        let known = &mut *self.0.lock();
        let vm = changes::subject(request);
        known.begun += 1;
        let mut call = Call {
            number: known.begun,
            sent: time::now(),
            states: vec![Arc::clone(&known.state)],
            vm,
            is_contended: vm.is_some_and(|vm| known.uncertain.contains(&vm)),
        };
        for other in known.open.values_mut().filter(|other| other.vm == vm) {
            other.is_contended = true;
            call.is_contended = true;
        }

        known.objects.begin(request);
        known.consent.begin(&call, request);
        known.open.insert(known.begun, call);
        known.begun
    }

    pub fn end(&self, number: u64, request: &Request, outcome: Outcome<'_>) {
        let mut known = self.0.lock();
        if let Some(call) = known.open.remove(&number)
            && let Err(problem) = known.judge(&call, request, outcome)
        {
            trace::violate(format!("{problem}: {}", summary(request)));
        }
    }
}

impl Knowledge {
    fn judge(&mut self, call: &Call, request: &Request, outcome: Outcome<'_>) -> Verdict {
        self.consent.end(call, request, outcome);
        self.objects.end(request, outcome)?;
        changes::check(call, request, outcome)?;

        match outcome {
            Outcome::Acknowledged(Answer::Listed(ids)) => check_list(call, ids),
            Outcome::Acknowledged(Answer::Removed(node)) if self.state.nodes.contains_key(node) => {
                Err("a node that has left is still a member".to_owned())
            }
            Outcome::Acknowledged(answer) => self.contents.check(call, request, answer),
            Outcome::Refused => Ok(()),
            Outcome::Unknown => {
                self.uncertain.extend(call.vm);
                Ok(())
            }
        }
    }
}

/// A read is linearizable: it shows a state that was the newest at some time during the call.
fn check_list(call: &Call, listed: &BTreeSet<String>) -> Verdict {
    Mark::List.count();
    let ids = |state: &Arc<State>| BTreeSet::from_iter(state.vms.all().keys().map(VmId::to_string));
    let known = Vec::from_iter(call.states.iter().map(ids));

    let is_in_gap = |pair: &[BTreeSet<String>]| {
        (&pair[0] & &pair[1]).is_subset(listed) && listed.is_subset(&(&pair[0] | &pair[1]))
    };
    if known.contains(listed) || known.windows(2).any(is_in_gap) {
        return Ok(());
    }
    Err(format!("no state during the call had the VMs {listed:?}"))
}

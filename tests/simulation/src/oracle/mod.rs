//! Checks each answer that a client gets against the states that the cluster had during the call, and against the guests.

mod changes;
mod contents;
mod objects;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use domain::{NodeId, State, VmId};
use parking_lot::Mutex;

pub use self::objects::REQUEST_LABEL;
use self::{contents::Contents, objects::Objects};
use crate::{
    model::processes::Processes,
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
}

/// A request that has no outcome yet.
struct Call {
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
        })))
    }

    /// The newest state that any node has applied. Clients choose from it what to ask for.
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.0.lock().state)
    }

    /// Takes the next state. `is_doomed` is true for the nodes with which something may be lost.
    pub fn observe(&self, state: &Arc<State>, is_doomed: impl Fn(NodeId) -> bool) {
        let mut known = self.0.lock();
        let before = std::mem::replace(&mut known.state, Arc::clone(state));
        for call in known.open.values_mut() {
            call.states.push(Arc::clone(state));
        }

        if let Err(problem) = known.objects.observe(&before, state, is_doomed) {
            trace::violate(problem);
        }
    }

    /// Returns the number of the call.
    pub fn begin(&self, request: &Request) -> u64 {
        let known = &mut *self.0.lock();
        let vm = changes::subject(request);
        let mut call = Call {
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
        known.begun += 1;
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
        self.objects.end(request, outcome)?;
        changes::check(call, request, outcome)?;

        match outcome {
            Outcome::Acknowledged(Answer::Listed(ids)) => check_list(call, ids),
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

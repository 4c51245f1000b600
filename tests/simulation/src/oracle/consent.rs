//! What clients have allowed the cluster to destroy. It follows from their requests and the true time, never from the
//! state. A request counts from when it is sent, unless it is refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use domain::{ImageId, NodeId, State, Vm, VmId};
use proto::v1::{self, PowerAction, keep::HowLong, set_keep_request::Object};

use super::{Call, Outcome, REQUEST_LABEL};
use crate::{
    requests::{Answer, Request},
    runtime::time,
};

/// How far the cluster's time may be from the true one.
const CLOCK_ERROR: Duration = Duration::from_secs(1);
/// The duration of all leases.
pub const LEASE_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wish {
    Stop(VmId),
    Restart(VmId),
    Reset(VmId),
    Protect(VmId),
    Leave(NodeId),
    Abandon(NodeId),
    ShutDown(NodeId),
    DeleteImage(ImageId),
}

/// A lifetime that a client has asked for.
struct Lifetime {
    call: u64,
    how_long: Option<HowLong>,
    sent: Duration,
    /// When it was acknowledged.
    confirmed: Option<Duration>,
}

#[derive(Default)]
pub struct Consent {
    /// The number of requests for each wish.
    wishes: BTreeMap<Wish, u32>,
    /// By the id of a VM, or the label of its creation.
    lifetimes: BTreeMap<String, Vec<Lifetime>>,
    /// Until when each lease is certain to last.
    leases: BTreeMap<String, Duration>,
    ended_leases: BTreeSet<String>,
}

fn wish(state: &State, request: &Request) -> Option<Wish> {
    let vm = |name: &str| {
        name.parse()
            .ok()
            .or_else(|| Some(state.vms.all_named(name).next()?.id))
    };
    let node = |name: &str| domain::names::node(state, name).ok().map(|node| node.id);
    match request {
        Request::Power(power)
            if matches!(power.action(), PowerAction::Stop | PowerAction::ForceStop) =>
        {
            vm(&power.vm).map(Wish::Stop)
        }
        Request::Power(power)
            if matches!(power.action(), PowerAction::Start | PowerAction::Restart) =>
        {
            vm(&power.vm).map(Wish::Restart)
        }
        Request::Power(power) if power.boot_disk => vm(&power.vm).map(Wish::Reset),
        Request::DeleteImage(deletion) => deletion.image.parse().ok().map(Wish::DeleteImage),
        Request::Reset(reset) => vm(&reset.vm).map(Wish::Reset),
        Request::Undo(undo) => vm(&undo.vm).map(Wish::Reset),
        Request::Protect(protect) => vm(&protect.vm).map(Wish::Protect),
        Request::Leave(leave) => node(&leave.node).map(Wish::Leave),
        Request::Remove(removal) if removal.force => node(&removal.node).map(Wish::Abandon),
        Request::Remove(removal) => node(&removal.node).map(Wish::Leave),
        _ => None,
    }
}

fn lifetime(request: &Request) -> Option<(&String, Option<&v1::Keep>)> {
    match request {
        Request::Create(create) => Some((create.labels.get(REQUEST_LABEL)?, create.keep.as_ref())),
        Request::Fork(fork) => Some((fork.labels.get(REQUEST_LABEL)?, fork.keep.as_ref())),
        Request::Keep(set) => match set.object.as_ref()? {
            Object::Vm(vm) => Some((vm, set.keep.as_ref())),
            Object::Snapshot(_) => None,
        },
        _ => None,
    }
}

impl Consent {
    pub fn begin(&mut self, call: &Call, request: &Request) {
        if let Some(wish) = wish(&call.states[0], request) {
            self.add(wish);
        }
        if let Request::EndLease(end) = request {
            self.ended_leases.insert(end.lease.clone());
        }
        if let Some((key, keep)) = lifetime(request) {
            self.lifetimes
                .entry(key.clone())
                .or_default()
                .push(Lifetime {
                    call: call.number,
                    how_long: keep.and_then(|keep| keep.how_long.clone()),
                    sent: call.sent,
                    confirmed: None,
                });
        }
    }

    pub fn end(&mut self, call: &Call, request: &Request, outcome: Outcome<'_>) {
        if let (Some(wish), Outcome::Refused) = (wish(&call.states[0], request), outcome) {
            *self.wishes.entry(wish).or_default() -= 1;
        }
        let Outcome::Acknowledged(answer) = outcome else {
            return;
        };

        let lifetimes = lifetime(request).and_then(|(key, _)| self.lifetimes.get_mut(key));
        for own in lifetimes
            .into_iter()
            .flatten()
            .filter(|one| one.call == call.number)
        {
            own.confirmed = Some(time::now());
        }
        if let (Request::Lease(_) | Request::Renew(_), Answer::Created(lease)) = (request, answer) {
            let end = self.leases.entry(lease.clone()).or_default();
            *end = (call.sent + LEASE_TTL).max(*end);
        }
    }

    pub fn add(&mut self, wish: Wish) {
        *self.wishes.entry(wish).or_default() += 1;
    }

    pub fn withdraw(&mut self, wish: Wish) {
        self.wishes.remove(&wish);
    }

    pub fn has(&self, wish: Wish) -> bool {
        self.wishes.get(&wish).is_some_and(|count| *count > 0)
    }

    /// True if a lifetime has ended that may be the VM's current one.
    pub fn has_expired(&self, vm: &Vm) -> bool {
        let id = vm.id.to_string();
        let changes = self.lifetimes.get(&id).map_or(&[][..], Vec::as_slice);
        let confirmed = changes.iter().filter(|one| one.confirmed.is_some());
        let replaced_until = confirmed.map(|one| one.sent).max();

        let first = vm
            .labels
            .get(REQUEST_LABEL)
            .and_then(|label| self.lifetimes.get(label));
        let first = first
            .filter(|_| replaced_until.is_none())
            .into_iter()
            .flatten();
        let later = changes
            .iter()
            .filter(|one| one.confirmed.is_none() || one.confirmed >= replaced_until);
        first
            .chain(later)
            .any(|one| self.end_of(one) <= time::now() + CLOCK_ERROR)
    }

    fn end_of(&self, lifetime: &Lifetime) -> Duration {
        match &lifetime.how_long {
            Some(HowLong::TtlMs(ttl)) => lifetime.sent + Duration::from_millis(*ttl),
            Some(HowLong::Lease(lease)) if self.ended_leases.contains(lease) => Duration::ZERO,
            Some(HowLong::Lease(lease)) => self.leases.get(lease).copied().unwrap_or_default(),
            None => time::NEVER,
        }
    }
}

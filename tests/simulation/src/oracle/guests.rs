//! A guest never loses work without a reason. Each process of a VM continues where the last one ended, and an agent kills
//! none whose memory is still wanted. Only a reset or the loss of a node sets a VM back, to the snapshot that it names.

use std::collections::BTreeMap;

use domain::{OperationKind, OperationState, Power, SnapshotId, State, Vm, VmId};
use qemu::names::StreamName;
use storage::names::stream_name;

use super::{
    Verdict,
    consent::{Consent, Wish},
};
use crate::{
    coverage::Mark,
    model::{
        guest::Moment,
        processes::{GuestEvent, GuestEventKind},
    },
};

#[derive(Default)]
pub struct Guests {
    captures: BTreeMap<StreamName, Moment>,
    histories: BTreeMap<VmId, History>,
}

#[derive(Default)]
struct History {
    /// `None` until the VM's first start.
    latest: Option<Moment>,
    /// The moment with which its last process began.
    started: u64,
    /// True if a fault has taken that process.
    has_lost_memory: bool,
    /// The moment of its last capture.
    saved: u64,
    /// The targets of resets that have not reached the guest.
    targets: Vec<Target>,
}

struct Target {
    moment: Moment,
    boots_disk: bool,
}

impl Guests {
    fn moment_of(&self, state: &State, snapshot: SnapshotId) -> Option<Moment> {
        let content = state.snapshots.get(&snapshot)?.content.as_ref()?;
        self.captures.get(&stream_name(content.stream)).cloned()
    }

    /// Notes which VMs may go back. [`super::losses`] checks the failovers and rollbacks themselves.
    pub fn observe(&mut self, before: &State, state: &State, consent: &Consent) {
        for (_, then, now) in state.operations.differences(&before.operations) {
            if let (None, Some(reset)) = (then, now)
                && let (OperationKind::Reset, Some(vm)) = (reset.kind, reset.vm)
                && consent.has(Wish::Reset(vm))
            {
                let boots_disk = reset.boots_disk;
                let target = self
                    .moment_of(state, reset.snapshot)
                    .map(|moment| Target { moment, boots_disk });
                self.histories.entry(vm).or_default().targets.extend(target);
            }
        }

        for (id, then, now) in state.vms.all().differences(before.vms.all()) {
            if let Some((then, now)) = then.zip(now)
                && let Some(restored) = now
                    .restored
                    .as_ref()
                    .filter(|_| then.restored != now.restored)
            {
                self.histories.entry(*id).or_default().latest =
                    self.moment_of(state, restored.snapshot);
            }
        }
    }

    pub fn check(&mut self, state: &State, event: GuestEvent, consent: &Consent) -> Verdict {
        let vm = state.vms.get(&event.vm);
        let source = vm.and_then(|vm| self.moment_of(state, vm.source.snapshot()?));
        let history = self.histories.entry(event.vm).or_default();

        match event.kind {
            GuestEventKind::Captured(stream) => {
                history.saved = event.moment.id;
                self.captures.insert(stream, event.moment);
            }
            // The operator has given up what the node's guests still do.
            _ if state.was_removed(event.host) && consent.has(Wish::Abandon(event.host)) => {
                Mark::HaltedGuest.count_if(event.kind == GuestEventKind::Killed);
            }
            GuestEventKind::Booted | GuestEventKind::Loaded => {
                history.latest = history.latest.take().or(source);
                return history.start(event);
            }
            GuestEventKind::Ran => history.latest = Some(event.moment),
            GuestEventKind::Lost => history.has_lost_memory = true,
            GuestEventKind::Killed if consent.has(Wish::ShutDown(event.host)) => {
                let is_saved = vm.is_none_or(|vm| history.may_kill(state, vm, &event, consent));
                Mark::HostShutdown.count_if(!is_saved);
                history.has_lost_memory |= !is_saved;
            }
            GuestEventKind::Killed => {
                Mark::Kill.count();
                if vm.is_some_and(|vm| !history.may_kill(state, vm, &event, consent)) {
                    return Err(format!(
                        "node{} has killed {}, whose memory is still wanted",
                        event.host, event.vm
                    ));
                }
            }
        }
        Ok(())
    }
}

impl History {
    fn start(&mut self, event: GuestEvent) -> Verdict {
        let GuestEvent { vm, moment, .. } = event;
        let has_booted = event.kind == GuestEventKind::Booted;
        let continues = |earlier: &Moment| {
            earlier.disk == moment.disk && (has_booted || earlier.id == moment.id)
        };
        // After a power failure, the memory is gone either way. The disk is not.
        let is_repeated = self.has_lost_memory && moment.id == self.started;

        // A guest that has written nothing since a snapshot boots with that snapshot's disk after a power failure. A reset
        // that is to load the snapshot has not happened then.
        let is_reboot = has_booted && self.latest.as_ref().is_some_and(continues);
        let is_reached =
            |target: &Target| continues(&target.moment) && (target.boots_disk || !is_reboot);

        if let Some(index) = self.targets.iter().position(is_reached) {
            Mark::Reset.count();
            self.targets.drain(..=index);
        } else if let Some(latest) = &self.latest {
            Mark::Start.count();
            Mark::DiskBoot.count_if(has_booted && !latest.disk.is_empty());
            if !(continues(latest) || is_repeated && latest.disk == moment.disk) {
                return Err(format!(
                    "{vm} has lost work: it was at {latest:?}, and is {:?} with {moment:?}",
                    event.kind
                ));
            }
        }

        self.started = moment.id;
        self.has_lost_memory = false;
        self.latest = Some(moment);
        Ok(())
    }

    fn may_kill(&self, state: &State, vm: &Vm, event: &GuestEvent, consent: &Consent) -> bool {
        let fork = vm.operation.and_then(|id| state.operations.get(&id));
        let is_unannounced = fork.is_some_and(|fork| fork.state == OperationState::Open);

        let is_replaced = vm.boot > event.boot || vm.is_going_back || vm.awaits_shutdown();
        let may_replace = vm.restored.is_some()
            || consent.has(Wish::Restart(vm.id))
            || consent.has(Wish::Reset(vm.id));
        let has_left = is_replaced
            || vm.node != event.host
            || vm.power == Power::Suspended
            || state.is_switching(vm.id);

        is_unannounced
            || matches!(vm.power, Power::Stopped { .. })
            || is_replaced && may_replace
            || has_left && (self.saved == event.moment.id || vm.node != event.host)
    }
}

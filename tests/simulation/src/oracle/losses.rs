//! Only a user's deletion, or a lifetime that has ended, destroys data. A forced removal counts as the deletion of what
//! only its node has. A notice, a quota and a cordon excuse nothing.

use domain::{Ha, NodeId, Phase, Power, Restored, Snapshot, State, Vm};

use super::{
    Verdict,
    consent::{Consent, Wish},
};
use crate::{coverage::Mark, host::Hosts};

/// Two states that follow each other, with what is known beside them.
pub struct Transition<'a> {
    pub before: &'a State,
    pub state: &'a State,
    pub consent: &'a Consent,
    pub hosts: &'a Hosts,
}

impl Transition<'_> {
    pub fn check(&self) -> Verdict {
        self.check_nodes()?;
        for (_, then, now) in self.state.vms.all().differences(self.before.vms.all()) {
            if let Some((then, now)) = then.zip(now) {
                self.check_vm(then, now)
                    .map_err(|problem| format!("{} {problem}", now.id))?;
            }
        }
        for (_, then, now) in self.state.snapshots.differences(&self.before.snapshots) {
            if let Some((then, now)) = then.zip(now) {
                self.check_snapshot(then, now)?;
            }
        }
        for (id, then, now) in self.state.images.differences(&self.before.images) {
            let is_kept = then.is_some_and(|then| {
                !then.is_build_cache() && !then.nodes.iter().all(|node| self.is_abandoned(*node))
            });
            if is_kept
                && !self.consent.has(Wish::DeleteImage(*id))
                && now.is_none_or(|now| now.is_lost())
            {
                return Err(format!("image {id} is lost"));
            }
        }
        Ok(())
    }

    fn is_abandoned(&self, node: NodeId) -> bool {
        self.consent.has(Wish::Abandon(node)) && !self.state.nodes.contains_key(&node)
    }

    /// True if no fault can have made `node` seem offline, apart from the loss of `lost`.
    fn is_surely_online(&self, node: NodeId, lost: NodeId) -> bool {
        node != lost
            && self
                .hosts
                .values()
                .all(|host| host.id == lost || !host.has_had_fault)
    }

    fn has_had_faults(&self) -> bool {
        self.hosts.values().any(|host| host.has_had_fault)
    }

    fn check_nodes(&self) -> Verdict {
        let members = self.before.nodes.values().filter(|node| node.has_started());
        for node in members.filter(|node| !self.state.nodes.contains_key(&node.id)) {
            if self.consent.has(Wish::Leave(node.id)) || self.is_abandoned(node.id) {
                Mark::Departure.count_if(!self.is_abandoned(node.id));
            } else if node.is_ephemeral && self.has_had_faults() {
                Mark::DeadNode.count();
            } else {
                return Err(format!(
                    "{} was removed, but nobody has asked for that",
                    node.name
                ));
            }
        }
        Ok(())
    }

    /// True if a VM may vanish although no client has deleted it.
    pub fn may_vanish(&self, vm: &Vm) -> bool {
        if self.consent.has_expired(vm) {
            Mark::Expiry.count();
            return true;
        }

        let mut saved = self
            .snapshots_of(vm)
            .filter(|one| vm.ha != Ha::Off || vm.source.snapshot() == Some(one.id));
        let is_lost = self.is_abandoned(vm.node) && !saved.any(|one| self.survives(one));
        Mark::AbandonedVm.count_if(is_lost);
        is_lost
    }

    /// The snapshots from which a VM could have continued.
    fn snapshots_of(&self, vm: &Vm) -> impl Iterator<Item = &Snapshot> {
        let own = self
            .before
            .snapshots
            .values()
            .filter(|one| one.vm.vm == vm.id);
        own.map(AsRef::as_ref).filter(|one| {
            one.spec.size() == vm.spec.size() && one.spec.disk_bytes <= vm.spec.disk_bytes
        })
    }

    fn survives(&self, snapshot: &Snapshot) -> bool {
        let image = self.state.images.get(&snapshot.spec.image);
        let has_copy = snapshot.is_in_bucket
            || snapshot
                .durable_nodes()
                .any(|node| !self.is_abandoned(node));
        has_copy && image.is_some_and(|image| !image.is_lost())
    }

    fn check_vm(&self, then: &Vm, now: &Vm) -> Verdict {
        let is_stopped = |vm: &Vm| matches!(vm.power, Power::Stopped { .. });
        // A departure saves the disk of a guest that it cannot capture.
        let is_rescue = self.consent.has(Wish::Leave(then.node))
            && matches!(then.phase, Phase::Pending | Phase::Restarting);
        if is_stopped(now)
            && !is_stopped(then)
            && !self.consent.has(Wish::Stop(now.id))
            && !is_rescue
        {
            return Err("was stopped, but nobody has asked for that".to_owned());
        }
        if now.phase == Phase::Failed
            && then.phase != Phase::Failed
            && !Mark::Fault.is_reached()
            && !self.has_had_faults()
        {
            return Err(format!("has failed without a fault: {}", now.reason));
        }

        match &now.restored {
            Some(restored) if then.restored != now.restored => {
                self.check_setback(then, now, restored)
            }
            _ => Ok(()),
        }
    }

    /// A VM that loses its node continues from the newest snapshot that the cluster can reach.
    fn check_setback(&self, then: &Vm, now: &Vm, restored: &Restored) -> Verdict {
        let is_rollback = self.is_abandoned(restored.from) && now.power == Power::Suspended;
        if is_rollback {
            Mark::Rollback.count();
        } else if self.consent.has(Wish::Protect(now.id)) && self.has_had_faults() {
            Mark::Failover.count();
        } else {
            return Err("was set back without a cause".to_owned());
        }

        let can_restore = |node: NodeId| {
            let stays = self
                .state
                .nodes
                .get(&node)
                .is_some_and(|node| node.drain.is_none());
            node == now.node
                || stays
                    && self.is_surely_online(node, restored.from)
                    && !self.before.has_remains(node, now.id)
        };
        let usable = self.snapshots_of(then).filter(|one| {
            if is_rollback {
                self.survives(one)
                    && (then.ha != Ha::Off && then.node == restored.from
                        || then.source.snapshot() == Some(one.id))
            } else {
                self.state.snapshots.contains_key(&one.id) && one.durable_nodes().any(can_restore)
            }
        });

        let usable = Vec::from_iter(usable);
        Mark::FailoverChoice.count_if(usable.len() > 1 && !is_rollback);
        match usable
            .iter()
            .find(|one| one.created_at > restored.captured_at)
        {
            Some(newer) => Err(format!(
                "continues from {}, although {} is newer",
                restored.snapshot, newer.id
            )),
            None => Ok(()),
        }
    }

    /// A power failure may take a copy that was not promised to be durable. [`crate::invariants`] checks these promises.
    fn check_snapshot(&self, then: &Snapshot, now: &Snapshot) -> Verdict {
        if then.content.is_none() || then.is_lost() || !now.is_lost() {
            return Ok(());
        }

        Mark::LostSnapshot.count();
        let may_lose = |node: &NodeId| {
            let is_volatile = !then.durable_nodes().any(|durable| durable == *node);
            self.is_abandoned(*node) || is_volatile && self.hosts[node].power_failure.is_some()
        };
        if then.is_in_bucket || !then.nodes.iter().all(may_lose) {
            return Err(format!("snapshot {} is lost: {}", now.id, now.lost));
        }
        Ok(())
    }
}

//! Says where a backup disagrees with the hosts, and how to settle it: for `fpagent restore`, and later for `status`.

use std::collections::BTreeMap;

use crate::{
    Actor, FoundCondition, FoundVm, Life, Logged, MapState, Millis, NodeId, ObjectId,
    OperationState, Owned as _, Problem, State, Unconfirmed, Vm, VmGap, VmId,
};

/// Maximum number of VMs that one line names.
const LISTED: usize = 10;

const SUSPENDED_SINCE: &str = "was suspended after the backup, and counts as stopped: restore a newer backup to resume it, \
    or boot its current disk with `fpagent vm start`";
const UNVERIFIED: &str = "may have newer suspensions, which only a newer backup has: restore that within a day if there is one";

impl State {
    /// The conflicts of this newly restored state with what `node` has.
    pub fn conflicts_with_host(
        &self,
        node: NodeId,
        found: &BTreeMap<VmId, FoundVm>,
    ) -> Vec<String> {
        let mut conflicts = Vec::new();
        for vm in self.vms.values() {
            if let Some(conflict) = conflict_of(
                vm,
                self.review.unconfirmed[&vm.id],
                node,
                found.get(&vm.id).copied(),
            ) {
                conflicts.push(format!("VM {} {conflict}", vm.name_for(&Actor::cluster())));
            }
            if found
                .get(&vm.id)
                .is_some_and(|found| found.hardware.has_other_layers)
            {
                conflicts.push(format!(
                    "VM {} {}",
                    vm.name_for(&Actor::cluster()),
                    Problem::LayersNotInBackup
                ));
            }
        }
        let is_known = |id: &VmId| {
            self.vms.contains_key(id) || self.tombstones.contains_key(&ObjectId::Vm(*id))
        };
        for id in found.keys().filter(|id| !is_known(id)) {
            conflicts.push(format!(
                "VM {id} is on this host, but not in the backup: restore a newer backup to manage it"
            ));
        }
        conflicts
    }

    /// The conflicts of this backup with the `restored` state that was made of it.
    pub fn conflicts_with_restored(&self, restored: &State) -> Vec<String> {
        let mut conflicts = Vec::new();
        for node in restored.nodes.values() {
            let name = &node.name;
            match self.nodes.get(&node.id) {
                None => conflicts.push(format!(
                    "node {name} has joined after the backup: it stays a member, and follows like the others"
                )),
                Some(before) if before.drain.is_some() => conflicts.push(format!(
                    "node {name} was being drained, and is only cordoned now: drain or uncordon it"
                )),
                Some(_) => {}
            }
        }
        for open in self
            .operations
            .values()
            .filter(|one| one.state == OperationState::Open)
        {
            conflicts.push(format!(
                "operation {} was open, and counts as failed: its VMs stay as the hosts have them; repeat it if needed",
                open.id
            ));
        }
        for map in self
            .maps
            .values()
            .filter(|map| map.state == MapState::Running)
        {
            conflicts.push(format!(
                "map {} was running, and counts as failed: repeat the items that you still need",
                map.name.clone().unwrap_or_else(|| map.id.to_string())
            ));
        }

        for snapshot in restored.snapshots.values() {
            if let Some(name) = &snapshot.name
                && self
                    .snapshots
                    .get(&snapshot.id)
                    .is_some_and(|before| before.name.is_none())
            {
                conflicts.push(format!(
                    "snapshot {} may have got a name or a lifetime after the backup, and is kept as {name}: delete it if it is not needed",
                    snapshot.id
                ));
            }
        }

        let unconfirmed = restored.review.unconfirmed.values();
        let unverified = unconfirmed
            .filter(|vm| vm.was_suspended && vm.logged == Logged::Unknown)
            .count();
        if unverified > 0 {
            conflicts.push(format!("{unverified} of the suspended VMs {UNVERIFIED}"));
        }
        conflicts.extend(restored.kept_beyond(&Actor::cluster(), Millis::MAX));
        conflicts.extend(restored.closed_networks());
        conflicts.extend(self.ended_shares(restored));
        conflicts
    }

    /// The conflicts of a restored state that are not settled yet, as far as `by` may see them.
    pub fn open_conflicts(&self, by: &Actor, now: Millis) -> Vec<String> {
        let seen = |id: &VmId| self.vms.get(id).filter(|vm| vm.ownership.is_seen_by(by));
        let mut conflicts = Vec::new();

        let waiting = self.review.unconfirmed.keys().filter_map(seen).count();
        if waiting > 0 {
            conflicts.push(format!(
                "{waiting} of the VMs may have changed since the restored backup, and wait until these nodes have \
                 followed or are removed: {}",
                self.unreported_nodes().join(", ")
            ));
        }

        let mut unverified = Vec::new();
        for (vm, gap) in self
            .open_gaps()
            .filter(|(vm, _)| vm.ownership.is_seen_by(by))
        {
            let name = vm.name_for(by);
            match gap {
                VmGap::SuspendedSince => conflicts.push(format!("VM {name} {SUSPENDED_SINCE}")),
                VmGap::Missing => conflicts.push(format!(
                    "the latest state of VM {name} was found on no node after the restore: restore a newer backup, unless \
                     the VM was deleted since; or continue it from what the backup has"
                )),
                VmGap::OtherLayers if vm.may_run() => conflicts.push(format!("VM {name} {}", Problem::LayersNotInBackup)),
                VmGap::OtherLayers => {}
                VmGap::Unverified => unverified.push(name),
            }
        }
        if !unverified.is_empty() && self.has_second_chance(now) {
            let count = unverified.len();
            unverified.truncate(LISTED);
            conflicts.push(format!(
                "{count} of the suspended VMs, such as {}, {UNVERIFIED}",
                unverified.join(", ")
            ));
        }

        for (id, node) in &self.review.duplicates {
            if let (Some(vm), Some(other)) = (seen(id), self.nodes.get(node)) {
                conflicts.push(format!(
                    "VM {} is on node {}, but node {} has it too: stop that node's agent, end the VM's process \
                     there, delete DATA/vms/{id}, and start the agent",
                    vm.name_for(by),
                    self.node_name(vm.node),
                    other.name
                ));
            }
        }

        for node in self.nodes.values().filter(|_| by.is_admin) {
            let count = self.unknown_on(node.id).count();
            if count > 0 {
                conflicts.push(format!(
                    "node {} has VMs or volumes that the restored backup lacks ({count}), so it cannot leave: restore a \
                     newer backup, or delete them as `fpagent doctor` on that node says",
                    node.name
                ));
            }
        }

        conflicts.extend(self.kept_beyond(by, now));
        conflicts
    }

    /// Describes the objects that would have expired by `time` without the restore.
    fn kept_beyond(&self, by: &Actor, time: Millis) -> Vec<String> {
        let is_over = |life| matches!(life, Life::Until(end) if end <= time);
        let vms = (self.review.kept_vms.iter())
            .filter_map(|id| self.vms.get(id))
            .filter(|vm| is_over(vm.life) && vm.ownership.is_seen_by(by))
            .map(|vm| ("vm", vm.name_for(by)));
        let snapshots = (self.review.kept_snapshots.iter())
            .filter_map(|id| self.snapshots.get(id))
            .filter(|snapshot| is_over(snapshot.life) && snapshot.ownership.is_seen_by(by))
            .map(|snapshot| ("snapshot", snapshot.name_for(by)));

        vms.chain(snapshots)
            .map(|(kind, name)| {
                format!(
                    "{name} does not expire, because its lifetime may have been extended after the backup: set it \
                     with `fpagent keep {kind} {name}`, or delete it"
                )
            })
            .collect()
    }
}

fn conflict_of(
    vm: &Vm,
    unconfirmed: Unconfirmed,
    node: NodeId,
    found: Option<FoundVm>,
) -> Option<&'static str> {
    let found = found.filter(|found| !unconfirmed.was_suspended || !unconfirmed.covers(*found));
    let Some(found) = found else {
        return if unconfirmed.was_suspended {
            (unconfirmed.logged == Logged::Changed).then_some(
                "was resumed or deleted after the backup: unless another node has it, only a newer backup has its latest state",
            )
        } else {
            (vm.node == node && !unconfirmed.needs_no_record(vm)).then_some(
                "is not on this host: let the node that has it follow, or restore a newer backup",
            )
        };
    };

    let is_same_boot = found.boot == vm.boot;
    let is_still_stopped = is_same_boot && !vm.counts_as_running() && !found.is_live();
    if unconfirmed.covers(found) || (is_still_stopped && vm.node == node) {
        None
    } else if found.condition == FoundCondition::Suspended {
        Some(SUSPENDED_SINCE)
    } else if vm.node != node {
        Some("has come to this host after the backup: it stays as it is here")
    } else if !is_same_boot {
        Some("was resumed, started or reset after the backup: it stays as it is here")
    } else {
        (found.condition == FoundCondition::Stopped)
            .then_some("was stopped after the backup: it stays stopped")
    }
}

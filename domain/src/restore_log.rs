//! Corrects a restored backup by the restoring node's own log, which is usually newer. The hosts' reports cannot show
//! everything: neither the nodes that have joined, nor names, nor the VMs of which no host has a record.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    Life, Logged, Node, NodeId, Phase, Power, Snapshot, SnapshotId, State, Unconfirmed, Vm,
    apply::{forget_stay, note_lost_steps},
};

impl State {
    /// Tells a restored backup what the restoring node's own log knows: the newer nodes, policies, secrets, names and disks,
    /// and which VMs have changed.
    pub fn compare_with_log(&mut self, newer: &State) {
        self.admit_newer_nodes(newer);
        self.keep_newer_access(newer);
        self.keep_newer_secrets(newer);
        self.keep_newer_names(newer);
        self.find_moved_disks(newer);

        let in_doubt = BTreeSet::from_iter(newer.open_gaps().map(|(vm, _)| vm.id));
        let review = Arc::make_mut(&mut self.review);
        for (id, unconfirmed) in &mut review.unconfirmed {
            unconfirmed.logged = match newer.vms.get(id) {
                // That log began with a restore, too.
                Some(_) if in_doubt.contains(id) || newer.is_unconfirmed(*id) => Logged::Unknown,
                _ if unconfirmed.logged == Logged::Unchanged => continue,
                Some(logged) if is_unchanged(&self.vms[id], logged) => Logged::Unchanged,
                // The backup is newer than the log.
                Some(logged) if logged.generation < self.vms[id].generation => Logged::Unknown,
                None if newer.may_predate(&self.vms[id]) => Logged::Unknown,
                _ => Logged::Changed,
            };
        }
    }

    /// Takes the place of [`Self::compare_with_log`] where the log is lost, or older than the backup. Any scheduled snapshot may have got a name
    /// since, so none is left to its schedule.
    pub fn do_without_log(&mut self) {
        let scheduled = self
            .snapshots
            .values()
            .filter(|one| one.is_scheduled && one.content.is_some());
        for id in Vec::from_iter(scheduled.map(|one| one.id)) {
            self.keep_named(id, None);
        }
    }

    /// Keeps the snapshots that have got a name, a tag or a lifetime since. They would be pruned, thinned out or replaced.
    fn keep_newer_names(&mut self, newer: &State) {
        let is_kept = |snapshot: &Snapshot| snapshot.is_named() || snapshot.life != Life::Unbounded;
        for logged in newer.snapshots.values().filter(|one| is_kept(one)) {
            let own = self.snapshots.get(&logged.id);
            if own.is_some_and(|own| !is_kept(own) && own.content.is_some()) {
                self.keep_named(logged.id, logged.name.as_deref());
            }
        }
    }

    /// Gives a snapshot `name`, or one of its own if that is missing or taken.
    fn keep_named(&mut self, id: SnapshotId, name: Option<&str>) {
        let is_free = |name: &&str| {
            self.snapshots
                .managed()
                .all(|other| other.name.as_deref() != Some(*name))
        };
        let name = name
            .filter(is_free)
            .map_or_else(|| format!("restored-{id}").to_lowercase(), str::to_owned);
        if let Some(snapshot) = self.snapshots.get_mut(&id).map(Arc::make_mut) {
            snapshot.name = Some(name);
            snapshot.release_from_vm();
        }
        self.snapshots.reindex();
    }

    /// Follows the VMs whose disks were moved while they were stopped. Their new nodes have no records to report.
    fn find_moved_disks(&mut self, newer: &State) {
        let at_rest = newer
            .vms
            .values()
            .filter(|vm| vm.phase == Phase::Stopped && vm.disk.is_some());
        for logged in at_rest {
            let Some(own) = self.vms.get(&logged.id).cloned() else {
                continue;
            };
            let is_in_doubt = newer.is_unconfirmed(logged.id) || newer.gap(logged).is_some();
            let can_return =
                self.nodes.contains_key(&logged.node) && !self.has_remains(logged.node, own.id);
            if is_in_doubt || !can_return || logged.generation <= own.generation {
                continue;
            }

            let mut found = Vm {
                node: logged.node,
                disk: logged.disk.clone(),
                lineage: logged.lineage,
                generation: logged.generation,
                boot: logged.boot,
                reported_boot: logged.reported_boot,
                power: logged.power,
                phase: logged.phase,
                next_start: None,
                rests_from: None,
                ..Vm::clone(&own)
            };
            found.spec.disk_bytes = logged.spec.disk_bytes;
            let unconfirmed = Unconfirmed {
                logged: Logged::Unchanged,
                ..Unconfirmed::of(&found)
            };

            forget_stay(self, own.node, own.id);
            self.vms.insert(own.id, Arc::new(found));
            self.review_mut().unconfirmed.insert(own.id, unconfirmed);
            if logged.trail != own.trail {
                note_lost_steps(self, newer.newest(), &own);
            }
        }
    }

    /// True if this state may lack a VM because it is older than the VM, or has forgotten that time.
    fn may_predate(&self, vm: &Vm) -> bool {
        self.newest() < vm.created_at
            || self
                .forgotten
                .as_ref()
                .is_some_and(|period| period.contains(vm.id.0))
    }

    /// Returns `name`, or if another node has it, that name with the node's number.
    pub fn free_node_name(&self, name: &str, node: NodeId) -> String {
        if self.nodes.values().any(|other| other.name == name) {
            format!("{name:.40}-{node}")
        } else {
            name.to_owned()
        }
    }

    /// Adds the nodes of a `newer` state that have joined after the restored backup.
    pub fn admit_newer_nodes(&mut self, newer: &State) {
        for node in newer.nodes.values().filter(|node| node.has_started()) {
            if self.nodes.contains_key(&node.id) || self.was_removed(node.id) {
                continue;
            }

            let name = self.free_node_name(&node.name, node.id);
            let admitted = Node {
                is_ephemeral: node.is_ephemeral,
                schedulable: node.schedulable,
                labels: node.labels.clone(),
                ..Node::new(node.id, &name, &node.address, node.created_at)
            };
            self.nodes.insert(node.id, Arc::new(admitted));
            self.next_node = self.next_node.max(node.id + 1);
            self.await_report(node.id);
        }
    }
}

/// True if a VM has the same data in both states. A suspended VM has all of it in its snapshot, wherever it is listed.
fn is_unchanged(then: &Vm, now: &Vm) -> bool {
    (then.boot, then.power, then.source) == (now.boot, now.power, now.source)
        && (then.power == Power::Suspended
            || (then.node, &then.disk, &then.trail) == (now.node, &now.disk, &now.trail))
}

//! Restores an older state: the copy of one node after the quorum was lost, or a backup. Later changes are missing from
//! such a state, but may have taken effect on the nodes. Used offline, before a new Raft log exists.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Actor, BuildId, ChildResult, Command, DeleteNode, LeaseId, Life, Logged, LoseUploads, MapState,
    Operation, Proposal, Unconfirmed, Vm, VmSource,
    apply::{
        add_node, apply, end_map, fail_operation, release_unshared, revoke, use_stored_points,
    },
    authority::Replacement,
    ids::{NodeId, OperationId},
    kind::ObjectKind,
    model::{BucketSettings, Forgotten, Millis, OperationKind, OperationState, State, UploadIds},
    names,
    response::Rejection,
};

/// Node numbers to skip. Nodes that joined after the restored state hold these numbers, with valid certificates.
const NUMBERS_LEFT_OUT: u64 = 1_000;

/// How long nodes have to return and continue forks that were under way, in milliseconds. If the forks expired earlier,
/// their children would be ended although they may be running.
const FORKS_WAIT: Millis = 24 * 3_600_000;

/// For this long after a restore, a newer backup is sure to find its files. In milliseconds.
const SECOND_CHANCE: Millis = 24 * 3_600_000;

/// Allowance for clock differences between hosts, in milliseconds.
const SKEW: Millis = 5_000;

/// The bits of a bucket's owner that differ between the incarnations of a cluster on the same hosts.
const INCARNATION_BITS: u128 = u64::MAX as u128;

/// What happens to users' certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// They stay valid as recorded in the state. Certificates that were revoked after the restored state are valid
    /// again.
    Keep,
    /// All are revoked. A backup also loses its shares.
    Revoke,
}

impl Forgotten {
    /// True if the ULID was created in the period that the state knows nothing about.
    pub fn contains(&self, id: u128) -> bool {
        (self.from..=self.to).contains(&made_at(id))
    }

    /// True if the ULID was created before the state was restored.
    pub fn is_older(&self, id: u128) -> bool {
        made_at(id) <= self.to
    }
}

impl Unconfirmed {
    pub(crate) fn of(vm: &Vm) -> Self {
        Self {
            boot: vm.boot,
            was_suspended: vm.power == crate::Power::Suspended,
            logged: Logged::Unknown,
            newest: None,
        }
    }
}

impl BucketSettings {
    /// True if `owner` is another incarnation on this cluster's hosts, and no cluster that was rebuilt from the bucket.
    pub fn succeeds(&self, owner: u128) -> bool {
        (1..=INCARNATION_BITS).contains(&(self.owner ^ owner))
    }
}

/// Creation time of a ULID: its first 48 bits.
fn made_at(id: u128) -> Millis {
    // 48 bits fit into `Millis`.
    (id >> 80) as Millis
}

impl State {
    /// The newest time recorded in the state.
    pub fn newest(&self) -> Millis {
        let operations = self.operations.values();
        let certificates = self.certificates.values();
        (self.nodes.values().map(|one| one.created_at))
            .chain(self.tokens.values().map(|one| one.created_at))
            .chain(certificates.map(|one| one.created_at.max(one.revoked_at.unwrap_or_default())))
            .chain(self.images.values().map(|one| one.created_at))
            .chain(self.vms.values().map(|one| one.created_at))
            .chain(self.volumes.values().map(|one| one.created_at))
            .chain(self.snapshots.values().map(|one| one.created_at))
            .chain(operations.map(|one| one.created_at.max(one.ended_at.unwrap_or_default())))
            .chain(
                self.maps
                    .values()
                    .map(|one| one.created_at.max(one.ended_at.unwrap_or_default())),
            )
            .chain(self.tombstones.values().map(|one| one.created_at))
            .max()
            .unwrap_or_default()
    }

    /// The period whose files `node` keeps, even if nothing refers to them. While a VM is unaccounted for, any older file
    /// may be a part of it.
    pub fn kept_period(&self, node: NodeId) -> Option<Forgotten> {
        let mut period = self.forgotten.clone()?;
        if self.awaits_report(node)
            || !self.review.unconfirmed.is_empty()
            || self
                .open_gaps()
                .any(|(_, gap)| gap != crate::VmGap::Unverified)
        {
            period.from = 0;
        }
        Some(period)
    }

    /// True while a newer backup is sure to find its files.
    pub fn has_second_chance(&self, now: Millis) -> bool {
        self.disposable_period(now).is_some()
    }

    /// The only period whose files may be deleted soon after a restore, or `None` if there is no such limit. A snapshot
    /// that the backup lacks can build on files of any age, and a wrong clock can have dated them in the future.
    pub fn disposable_period(&self, now: Millis) -> Option<Forgotten> {
        let from = self
            .review
            .restored_at
            .filter(|at| now < at + SECOND_CHANCE)?;
        Some(Forgotten {
            from,
            to: now + SKEW,
        })
    }

    /// Prepares a backup for hosts that have moved on. Nothing that it orders is carried out before they have confirmed it.
    pub fn restore_backup(&mut self, now: Millis, users: Users) {
        self.review_mut().restored_at = Some(now);
        self.recover(now, users);
        if users == Users::Revoke {
            self.withdraw_shares();
            release_unshared(self, now);
        }

        let open = self
            .operations
            .values()
            .filter(|one| one.state == OperationState::Open);
        let open = Vec::from_iter(open.cloned());
        for operation in &open {
            self.keep_results(operation);
        }
        for operation in &open {
            let reason = "it was open in a backup that was restored, so its outcome is unknown";
            let _never_refused = fail_operation(self, now, operation.id, reason, false);
        }

        // A driver would repeat the items that have ended since, with all their effects.
        let running = self
            .maps
            .values()
            .filter(|map| map.state == MapState::Running);
        for id in Vec::from_iter(running.map(|map| map.id)) {
            let reason =
                "it was running in a backup that was restored, so its later results are unknown"
                    .to_owned();
            end_map(self, now, id, MapState::Failed { reason });
        }

        for node in self.nodes.values_mut().map(Arc::make_mut) {
            node.drain = None;
            node.start_by = None;
        }
        for vm in Vec::from_iter(self.vms.values().cloned()) {
            self.review_mut()
                .unconfirmed
                .insert(vm.id, Unconfirmed::of(&vm));
            self.vms.change(&vm.id, |vm| vm.tentative = None);
        }
        self.suspend_lifetimes();
        self.snapshots.reindex();
    }

    /// Keeps the failure of an open operation from deleting what it may have created.
    fn keep_results(&mut self, operation: &Operation) {
        if let Some(forgotten) = &mut self.forgotten {
            forgotten.from = forgotten
                .from
                .min(operation.created_at.saturating_sub(SKEW));
        }
        if operation.kind == OperationKind::Fork
            && let Some(fork) = self.operations.get_mut(&operation.id)
        {
            // This includes failed children, which a user may have started since.
            let results = (0..operation.count).map(|child| (child, ChildResult::default()));
            Arc::make_mut(fork).results = results.collect();
        }
        if let Some(vm) = operation.vm.filter(|_| operation.has_arrived()) {
            self.vms
                .change(&vm, |vm| vm.source = VmSource::Snapshot(operation.snapshot));
        }
    }

    /// Keeps users' objects from expiring, since any lifetime may have been extended or removed. Objects leave their
    /// leases, which may then end. The leases of maps and builds hold only temporary objects.
    fn suspend_lifetimes(&mut self) {
        let ends: BTreeMap<LeaseId, Millis> = (self.leases.iter())
            .filter(|(id, _)| !self.builds.contains_key(&BuildId(id.0)))
            .filter(|(id, _)| self.maps.values().all(|map| map.lease != Some(**id)))
            .map(|(id, lease)| (*id, lease.expires_at))
            .collect();
        let end_of = |life| match life {
            Life::Unbounded => None,
            Life::Until(end) => Some(end),
            Life::Leased(lease) => ends.get(&lease).copied(),
        };

        for vm in Vec::from_iter(self.vms.values().cloned()) {
            let end = end_of(vm.life);
            if let Some(end) = end {
                self.vms.change(&vm.id, |vm| vm.life = Life::Until(end));
            }
            if end.is_some() || vm.serving.sandbox.is_some() {
                self.review_mut().kept_vms.insert(vm.id);
            }
        }

        let snapshots = self
            .snapshots
            .values()
            .filter(|one| !one.template.is_resized);
        let snapshots = snapshots.filter_map(|one| Some((one.id, end_of(one.life)?)));
        for (id, end) in Vec::from_iter(snapshots) {
            if let Some(snapshot) = self.snapshots.get_mut(&id) {
                Arc::make_mut(snapshot).life = Life::Until(end);
            }
            self.review_mut().kept_snapshots.insert(id);
        }
    }

    pub(crate) fn await_report(&mut self, node: NodeId) {
        let review = self.review_mut();
        review.skipped_nodes.remove(&node);
        review.unreported.insert(node);
    }

    /// Prepares the newest remaining state for further use, so only lost nodes can have acted on later changes. Deletes
    /// all join tokens, since they may have been used in the meantime.
    pub fn recover(&mut self, now: Millis, users: Users) {
        self.migrate(now);

        let from = self.newest().saturating_sub(SKEW);
        let before = self.forgotten.as_ref();
        self.forgotten = Some(Forgotten {
            from: before.map_or(from, |before| before.from.min(from)),
            to: before.map_or(now, |before| before.to.max(now)),
        });

        let review = Arc::make_mut(&mut self.review);
        review
            .skipped_nodes
            .extend(self.next_node..self.next_node + NUMBERS_LEFT_OUT);
        review.unreported = self.nodes.keys().copied().collect();
        self.next_node += NUMBERS_LEFT_OUT;
        self.tokens.clear();
        if users == Users::Revoke {
            for certificate in self.certificates.values_mut() {
                certificate.revoked_at.get_or_insert(now);
            }
        }

        if let Some(bucket) = &mut self.bucket {
            // These uploads may have been abandoned and deleted since, so they must never be finished.
            bucket.uploads = Default::default();
            bucket.backups = Default::default();
        }

        let forks: Vec<OperationId> = self
            .operations
            .values()
            .filter(|one| one.kind == OperationKind::Fork && one.state == OperationState::Open)
            .map(|one| one.id)
            .collect();
        for id in forks {
            if let Some(operation) = self.operations.get_mut(&id) {
                let operation = Arc::make_mut(operation);
                operation.expires_at = operation.expires_at.max(now + FORKS_WAIT);
            }
        }
    }

    /// Gives the bucket a new owner. Once the leader has claimed it, a surviving majority of the old incarnation stops
    /// deleting what it does not know.
    pub fn inherit_bucket(&mut self, random: u128) {
        if let Some(bucket) = &mut self.bucket {
            Arc::make_mut(&mut bucket.settings).owner ^= (random & INCARNATION_BITS).max(1);
        }
    }

    /// Forgets the uploads that are `missing` in the bucket.
    pub fn lose_uploads(&mut self, now: Millis, missing: UploadIds) -> Result<(), Rejection> {
        self.apply_offline(now, LoseUploads { uploads: missing }.into())
    }

    /// Adds a node, and removes all others with what only they had. The node may have the name of one of them.
    pub fn replace_nodes(
        &mut self,
        now: Millis,
        name: &str,
        address: &str,
    ) -> Result<NodeId, Rejection> {
        names::check_name("name", name)?;
        let old: Vec<String> = self.nodes.values().map(|node| node.name.clone()).collect();

        // No host is left that could be newer than the state.
        self.review = Arc::default();

        // Suspended VMs then go to the new node directly.
        for node in self.nodes.values_mut() {
            Arc::make_mut(node).schedulable = false;
        }

        use_stored_points(self, now);

        // No node can have a name with a space.
        let number = add_node(self, now, &format!("new {name}"), address, None);
        for node in old {
            self.apply_offline(now, DeleteNode { node, force: true }.into())?;
        }

        // A new node has no files from the forgotten period. End the period, or the node would keep forever the files from it
        // that it fetches.
        if let Some(forgotten) = &mut self.forgotten {
            forgotten.from = forgotten.to;
        }

        if let Some(node) = self.nodes.get_mut(&number) {
            name.clone_into(&mut Arc::make_mut(node).name);
        }
        Ok(number)
    }

    fn apply_offline(&mut self, now: Millis, command: Command) -> Result<(), Rejection> {
        apply(
            self,
            &Proposal {
                request: None,
                by: Actor::cluster(),
                now,
                command,
            },
        )
        .map(drop)
    }

    /// Records the replacement of the certificate authority as found on the nodes' disks. Nodes act on their disks,
    /// whatever the restored state says.
    pub fn put_replacement(&mut self, now: Millis, replacement: Option<Arc<Replacement>>) {
        if let Some(one) = &replacement
            && (one.is_compromised || !one.is_open())
        {
            revoke(self, now, &one.old.fingerprint);
        }
        self.replacement = replacement;
    }

    /// Adds a node that the restored state does not contain. `number` is the node's existing number, which the state
    /// must not use; with `None` the node gets a new one. Returns the number.
    ///
    /// # Errors The name is invalid, or another node has it.
    pub fn admit(
        &mut self,
        now: Millis,
        number: Option<NodeId>,
        name: &str,
        address: &str,
    ) -> Result<NodeId, Rejection> {
        names::check_name("name", name)?;
        if self.nodes.values().any(|node| node.name == name) {
            return Err(Rejection::NameTaken {
                kind: ObjectKind::Node,
                name: name.to_owned(),
            });
        }
        let next = self.next_node;
        if let Some(number) = number {
            self.next_node = number;
            self.await_report(number);
        }
        let number = add_node(self, now, name, address, None);
        self.next_node = self.next_node.max(next);
        Ok(number)
    }
}

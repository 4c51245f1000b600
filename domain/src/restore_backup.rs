//! Restores an older state: the copy of one node after the quorum was lost, or a backup. Later changes are missing from
//! such a state, but may have taken effect on the nodes. Used offline, before a new Raft log exists.

use std::sync::Arc;

use crate::{
    Actor, Command, DeleteNode, LoseUploads, Proposal,
    apply::{add_node, apply, revoke},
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
    /// All are revoked.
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

    /// Prepares an older state for further use. Deletes all join tokens, since they may have been used in the meantime.
    pub fn restore_backup(&mut self, now: Millis, users: Users) {
        let from = self.newest().saturating_sub(SKEW);
        let before = self.forgotten.as_ref();
        self.forgotten = Some(Forgotten {
            from: before.map_or(from, |before| before.from.min(from)),
            to: before.map_or(now, |before| before.to.max(now)),
        });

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

        // Suspended VMs then go to the new node directly.
        for node in self.nodes.values_mut() {
            Arc::make_mut(node).schedulable = false;
        }

        // No node can have a name with a space.
        let number = add_node(self, now, &format!("new {name}"), address, None);
        for node in old {
            self.apply_offline(now, DeleteNode { node, force: true }.into())?;
        }

        // New nodes have no files that the state has forgotten. They would never delete those that they fetch of that period.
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
        }
        let number = add_node(self, now, name, address, None);
        self.next_node = self.next_node.max(next);
        Ok(number)
    }
}

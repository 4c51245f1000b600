//! Keeps a restored backup from opening what was closed after it: the networks and ports of guests, shares, and
//! users' keys.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    Actor, Network, State,
    egress::{Policy, Rule, Scope},
    owners::{EVERYONE, Owned, Ownership},
};

fn closed(policy: &Policy) -> Arc<Policy> {
    let mut policy = policy.clone();
    if !is_closed(&policy) {
        policy.deny.push(Rule::ANY);
    }
    Arc::new(policy)
}

fn is_closed(policy: &Policy) -> bool {
    policy.deny.contains(&Rule::ANY)
}

fn name_if_shared<T: Owned>(object: &T) -> Option<String> {
    let ownership = object.ownership();
    let is_shared = ownership.everyone || !ownership.shared_with.is_empty();
    is_shared.then(|| format!("{} {}", T::KIND, object.name_for(&Actor::cluster())))
}

impl State {
    /// Adds `--deny '*'` to the policies of all VMs and to all limits, since any of them may have been narrowed. Their
    /// other rules stay, so that users see what they had. Exposed ports need a key again.
    pub fn close_networks(&mut self) {
        let everyone = self.egress_limits.entry(EVERYONE.to_owned());
        everyone.or_insert_with(|| Policy::of(Scope::All).into());
        for limit in self.egress_limits.values_mut() {
            *limit = closed(limit);
        }

        for vm in Vec::from_iter(self.vms.values().cloned()) {
            if !vm.serving.exposed.is_empty() {
                self.vms
                    .change(&vm.id, |vm| Arc::make_mut(&mut vm.serving).exposed.clear());
            }
            if vm.spec.network == (Network::User { egress: true }) {
                let policy = closed(&vm.spec.egress_policy());
                self.vms
                    .change(&vm.id, |vm| vm.spec.set_egress_policy(policy));
            }
        }
    }

    /// Takes the policies, limits, quotas, exposed ports, shares and revocations of a `newer` state.
    pub(crate) fn keep_newer_access(&mut self, newer: &State) {
        self.egress_limits.clone_from(&newer.egress_limits);
        self.isolation_limits.clone_from(&newer.isolation_limits);
        self.quotas.clone_from(&newer.quotas);
        self.take_shares(newer);

        for logged in newer.vms.values() {
            self.vms.change(&logged.id, |vm| {
                vm.spec.set_egress_policy(logged.spec.egress_policy());
                Arc::make_mut(&mut vm.serving).exposed = logged.serving.exposed.clone();
            });
        }
        for (id, certificate) in &mut self.certificates {
            let revoked_at = newer
                .certificates
                .get(id)
                .and_then(|logged| logged.revoked_at);
            certificate.revoked_at = certificate.revoked_at.or(revoked_at);
        }
    }

    /// Ends all shares, since any of them may have been withdrawn.
    pub fn withdraw_shares(&mut self) {
        self.take_shares(&State::default());
    }

    fn take_shares(&mut self, newer: &State) {
        // An object that the newer state lacks was deleted, so it is shared with nobody.
        let sharing = |own: &Ownership, logged: Option<&Ownership>| {
            logged.cloned().unwrap_or_else(|| Ownership::of(&own.owner))
        };
        for id in Vec::from_iter(self.vms.values().map(|one| one.id)) {
            let logged = newer.vms.get(&id).map(|one| &one.ownership);
            self.vms
                .change(&id, |own| own.ownership = sharing(&own.ownership, logged));
        }
        for id in Vec::from_iter(self.snapshots.values().map(|one| one.id)) {
            let logged = newer.snapshots.get(&id).map(|one| &one.ownership);
            if let Some(own) = self.snapshots.get_mut(&id).map(Arc::make_mut) {
                own.ownership = sharing(&own.ownership, logged);
            }
        }
        for id in Vec::from_iter(self.images.values().map(|one| one.id)) {
            let logged = newer.images.get(&id).map(|one| &one.ownership);
            self.images
                .change(&id, |own| own.ownership = sharing(&own.ownership, logged));
        }
        for id in Vec::from_iter(self.volumes.values().map(|one| one.id)) {
            let logged = newer.volumes.get(&id);
            self.volumes.change(&id, |own| {
                own.ownership = sharing(&own.ownership, logged.map(|one| &one.ownership));
                own.writers = logged.map(|one| one.writers.clone()).unwrap_or_default();
            });
        }
    }

    /// Names the objects that are shared in this backup, but not in the `restored` state that was made of it.
    pub fn ended_shares(&self, restored: &State) -> Vec<String> {
        let shared = self.shared_objects();
        let kept = restored.shared_objects();
        Vec::from_iter(shared.difference(&kept).map(|object| {
            format!("{object} may have been unshared after the backup, and is private now: `fpagent share` it again")
        }))
    }

    fn shared_objects(&self) -> BTreeSet<String> {
        let vms = self.vms.values().filter_map(|one| name_if_shared(&**one));
        vms.chain(
            self.snapshots
                .values()
                .filter_map(|one| name_if_shared(&**one)),
        )
        .chain(
            self.images
                .values()
                .filter_map(|one| name_if_shared(&**one)),
        )
        .chain(
            self.volumes
                .values()
                .filter_map(|one| name_if_shared(&**one)),
        )
        .collect()
    }

    /// Says whose networks deny everything, and how to open them.
    pub fn closed_networks(&self) -> Vec<String> {
        let limits = self
            .egress_limits
            .iter()
            .filter(|(_, limit)| is_closed(limit));
        let mut lines = Vec::from_iter(limits.map(|(owner, _)| {
            format!(
                "the egress limit of {owner} may have been narrowed after the backup, and now denies everything: set it again \
                 with `fpagent limit set {owner} --egress …`"
            )
        }));

        let vms = self
            .vms
            .values()
            .filter(|vm| is_closed(&vm.spec.egress_policy()));
        let count = vms.count();
        if !lines.is_empty() {
            lines.push(
                "exposed ports need a key again: reopen them with `fpagent vm expose`".to_owned(),
            );
        }
        if count > 0 {
            lines.push(format!(
                "the egress policies of {count} VMs may have been narrowed after the backup, and now deny everything: set them \
                 again with `fpagent vm egress VM --egress …`, or restore with --keep-network"
            ));
        }
        lines
    }
}

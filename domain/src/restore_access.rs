//! Keeps a restored backup from opening what was closed after it: the networks and ports of guests, and users' keys.

use std::sync::Arc;

use crate::{
    Network, State,
    egress::{Policy, Rule, Scope},
    owners::{EVERYONE, Ownership},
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

    /// Takes the policies, limits, exposed ports, shares and revocations of a `newer` state.
    pub(crate) fn keep_newer_access(&mut self, newer: &State) {
        self.egress_limits.clone_from(&newer.egress_limits);

        // An object that the newer state lacks was deleted, so it is shared with nobody.
        let sharing = |own: &Ownership, logged: Option<&Ownership>| {
            logged.cloned().unwrap_or_else(|| Ownership::of(&own.owner))
        };
        for id in Vec::from_iter(self.vms.values().map(|one| one.id)) {
            let logged = newer.vms.get(&id);
            self.vms.change(&id, |vm| {
                vm.ownership = sharing(&vm.ownership, logged.map(|one| &one.ownership));
                if let Some(logged) = logged {
                    vm.spec.set_egress_policy(logged.spec.egress_policy());
                    Arc::make_mut(&mut vm.serving).exposed = logged.serving.exposed.clone();
                }
            });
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
        for (id, certificate) in &mut self.certificates {
            let revoked_at = newer
                .certificates
                .get(id)
                .and_then(|logged| logged.revoked_at);
            certificate.revoked_at = certificate.revoked_at.or(revoked_at);
        }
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
            lines.push("exposed ports need a key again: reopen them with `fpagent vm expose`, and repeat any later `unshare`".to_owned());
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

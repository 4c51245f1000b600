//! The egress policies of VMs, and the limits of their owners.

use std::sync::Arc;

use super::{fields::invalid, preconditions::wrong_state};
use crate::{
    egress::{Policy, PolicyChange, Rights, Scope},
    features::{EGRESS, RELEASE_0_8},
    kind::ObjectKind,
    model::{Network, Serving, State, Vm, VmSpec},
    names,
    owners::{Actor, EVERYONE, LOCAL_OWNER, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

/// Maximum number of allow rules and deny rules of a policy, together.
const MAX_RULES: usize = 256;
/// Maximum size of the names and values of a policy's headers, in bytes.
const MAX_HEADER_BYTES: usize = 16 << 10;

impl State {
    /// The widest policy that the VMs of an owner can have. The default for all owners spares the local owner.
    pub fn egress_limit(&self, owner: &str) -> Option<&Arc<Policy>> {
        match self.egress_limits.get(owner) {
            None if owner != LOCAL_OWNER => self.egress_limits.get(EVERYONE),
            own => own,
        }
    }

    /// What a VM's guest may reach.
    pub fn egress_rights(&self, vm: &Vm) -> Rights {
        Rights {
            policy: vm.spec.egress_policy(),
            limit: self.egress_limit(&vm.ownership.owner).cloned(),
        }
    }
}

pub(super) fn set(state: &mut State, by: &Actor, vm: &str, change: &PolicyChange) -> Outcome {
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    if vm.spec.network == Network::None {
        return Err(wrong_state(&vm, Problem::NoNetworkCard));
    }
    let policy = changed(
        state,
        &vm.ownership.owner,
        &vm.spec.egress_policy(),
        change,
        &vm.serving,
    )?;
    state
        .vms
        .change(&vm.id, |vm| vm.spec.set_egress_policy(policy.into()));
    Ok(Response::Vm(vm.id))
}

/// Sets the policy of a new VM. `spec` has the policy that the VM inherits, or the default.
pub(super) fn choose(
    state: &State,
    owner: &str,
    spec: &mut VmSpec,
    change: Option<&PolicyChange>,
    serving: &Serving,
) -> Result<(), Rejection> {
    let mut policy = spec.egress_policy();
    if serving.sandbox.is_some() && policy.scope == Scope::All && state.has_feature(EGRESS) {
        Arc::make_mut(&mut policy).scope = Scope::Public;
    }
    if let Some(change) = change {
        policy = changed(state, owner, &policy, change, serving)?.into();
    }
    if spec.network == Network::None && *policy != Policy::default() {
        return Err(invalid("egress", Problem::NoNetworkCard));
    }
    spec.set_egress_policy(policy);
    Ok(())
}

/// Returns a policy after a change, or refuses the change.
pub(super) fn changed(
    state: &State,
    owner: &str,
    before: &Policy,
    change: &PolicyChange,
    serving: &Serving,
) -> Result<Policy, Rejection> {
    check_limit(state, owner, change, serving)?;
    check_headers(state, owner, change)?;

    let policy = if state.has_feature(RELEASE_0_8) {
        change.keeping_denials(before).apply_to(before, owner)
    } else {
        change.apply_to(before, owner)
    };
    check_size(&policy)?;
    Ok(policy)
}

/// Refuses a change that allows more than the owner's egress limit.
fn check_limit(
    state: &State,
    owner: &str,
    change: &PolicyChange,
    serving: &Serving,
) -> Result<(), Rejection> {
    let Some(limit) = state.egress_limit(owner) else {
        return Ok(());
    };

    // E2B's clients cannot ask for "as much as I may", so `public` means that for them.
    let exempt_scope = serving.sandbox.is_some().then_some(Scope::Public);
    let scope = change
        .scope
        .filter(|scope| *scope > limit.scope && Some(*scope) != exempt_scope);
    let rule = change.allow.iter().find(|rule| !limit.has_room_for(rule));
    let beyond = scope.map(|scope| format!("--egress {scope}"));
    if let Some(asked) = beyond.or(rule.map(|rule| format!("--allow {rule}"))) {
        let problem = Problem::BeyondEgressLimit {
            asked,
            owner: owner.to_owned(),
            limit: limit.to_string(),
        };
        return Err(invalid("egress", problem));
    }
    Ok(())
}

/// Refuses header rules that the proxy could not apply.
fn check_headers(state: &State, owner: &str, change: &PolicyChange) -> Result<(), Rejection> {
    for rule in &change.headers {
        if !rule.hosts.hosts.is_named() {
            return Err(invalid("inject", Problem::HeaderNeedsName));
        }
        if !rule.is_settable() {
            return Err(invalid(
                "inject",
                Problem::BadHeader {
                    shown: names::shown(&rule.name),
                },
            ));
        }
        if let Some(name) = rule
            .secrets()
            .find(|name| state.secret(owner, name).is_none())
        {
            return Err(invalid(
                "inject",
                Problem::NoSuchSecret {
                    name: name.to_owned(),
                },
            ));
        }
    }
    Ok(())
}

fn check_size(policy: &Policy) -> Result<(), Rejection> {
    let header_bytes = policy
        .headers
        .iter()
        .map(|rule| rule.name.len() + rule.value.len());
    let rules =
        policy.allow.len() + policy.deny.len() + policy.headers.len() + policy.separate_hosts.len();
    if rules > MAX_RULES || header_bytes.sum::<usize>() > MAX_HEADER_BYTES {
        let problem = Problem::PolicyTooLarge {
            rules: MAX_RULES,
            bytes: MAX_HEADER_BYTES,
        };
        return Err(invalid("egress", problem));
    }
    Ok(())
}

/// Takes the host and its network from a policy that another owner has chosen. Rules for single addresses stay, and
/// the new owner's limit applies to them.
pub(super) fn narrow_foreign(state: &State, spec: &mut VmSpec) {
    let mut policy = spec.egress_policy();
    if policy.scope == Scope::All && state.has_feature(RELEASE_0_8) {
        Arc::make_mut(&mut policy).scope = Scope::Public;
        spec.set_egress_policy(policy);
    }
}

pub(super) fn set_limit(state: &mut State, owner: &str, limit: Option<&Policy>) -> Outcome {
    if owner != EVERYONE {
        names::check_owner("owner", owner)?;
    }
    match limit {
        Some(limit) => {
            check_size(limit)?;
            state
                .egress_limits
                .insert(owner.to_owned(), Arc::new(limit.clone()));
        }
        None => {
            let removed = state.egress_limits.remove(owner);
            removed.ok_or_else(|| names::not_found(ObjectKind::EgressLimit, owner))?;
        }
    }
    Ok(Response::Done)
}

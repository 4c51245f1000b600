//! Checks of the cluster's owners, VMs and nodes. Each is a pure function of the replicated state.

use std::collections::BTreeSet;

use domain::{
    Accelerator, Actor, Allowance, Capacity, Certificate, EVERYONE, LOCAL_OWNER, Millis,
    NestedOffer, Owned as _, Role, State, Vm, egress::Scope,
};

use crate::doctor::verdict::{Verdict, listed};

pub(super) fn emulation(state: &State) -> Verdict {
    let parts = [
        Verdict::open_for(
            "nodes without KVM, whose emulation is no security boundary",
            &nodes(state, |node| node.emulates(Accelerator::Auto)),
            "give these nodes KVM, or remove them",
        ),
        Verdict::open_for(
            "owners who can have emulation",
            &allowed_owners(state, State::emulation_allowance),
            "run `fpagent limit isolation OWNER --emulation never`",
        ),
        Verdict::open_for_vms(
            "emulated VMs",
            vms(state, |vm| state.is_emulated(vm)),
            "create these VMs again under KVM",
        ),
    ];
    Verdict::of_parts(
        parts,
        "all nodes have KVM, and no owner can choose emulation",
    )
}

pub(super) fn nested(state: &State) -> Verdict {
    let parts = [
        Verdict::open_for(
            "nodes that give new VMs nested virtualization",
            &nodes(state, |node| node.nested == NestedOffer::Always),
            "start their agents with --nested off",
        ),
        Verdict::open_for(
            "owners who can have nested virtualization and a PMU",
            &allowed_owners(state, State::nested_allowance),
            "run `fpagent limit isolation OWNER --nested never`",
        ),
        Verdict::open_for_vms(
            "VMs that may have them",
            vms(state, |vm| vm.spec.may_nest()),
            "create these VMs again",
        ),
    ];
    Verdict::of_parts(
        parts,
        "no VM has nested virtualization or a PMU, and no owner can ask for them",
    )
}

/// Rules that open single private addresses are deliberate, and do not count.
pub(super) fn egress(state: &State, now: Millis) -> Verdict {
    let is_unlimited = |owner: &str| {
        let limit = state.egress_limit(owner);
        limit.is_none_or(|limit| limit.scope == Scope::All)
    };
    let mut owners = operators(state, now);
    owners.insert(0, EVERYONE.to_owned());
    owners.retain(|owner| is_unlimited(owner));
    let reaching = vms(state, |vm| {
        vm.spec.egress_policy().scope == Scope::All && is_unlimited(&vm.ownership.owner)
    });

    let parts = [
        Verdict::open_for(
            "owners whose guests can reach their host and its network",
            &owners,
            "run `fpagent limit set OWNER --egress public`",
        ),
        Verdict::open_for_vms(
            "VMs that reach them",
            reaching,
            "run `fpagent vm egress VM --egress public`",
        ),
    ];
    Verdict::of_parts(
        parts,
        "guests reach private addresses only through rules that name them",
    )
}

/// Threads are limited by default. E2B's clients have no option for the other limits.
pub(super) fn vm_limits(state: &State) -> Verdict {
    let is_unlimited =
        |vm: &Vm| vm.spec.limits.cpu_percent.is_none() || vm.spec.limits.memory_bytes.is_none();
    let own = vms(state, |vm| is_unlimited(vm) && vm.serving.sandbox.is_none());
    let hint = "create them with --cpu-limit and --memory-limit, which forks inherit";
    if let Some(open) = Verdict::open_for_vms("VMs without limits for their processes", own, hint) {
        return open;
    }

    match vms(state, is_unlimited).len() {
        0 => Verdict::ok("the process of each VM has limits for CPU time and memory"),
        count => Verdict::warning(
            format!("{count} sandboxes are limited only by their CPUs and memory"),
            "keep these small with `fpagent quota set`",
        ),
    }
}

pub(super) fn quotas(state: &State, now: Millis) -> Verdict {
    let mut owners = operators(state, now);
    owners.retain(|owner| {
        let quota = state.quotas.get(owner).copied().unwrap_or_default();
        [quota.vms, quota.cpus, quota.memory_bytes, quota.disk_bytes].contains(&None)
    });

    let open = Verdict::open_for(
        "owners who can fill the cluster",
        &owners,
        "run `fpagent quota set OWNER` with at least --vms, --cpus, --memory and --disk",
    );
    Verdict::of_parts([open], "each owner with an operator has a quota")
}

pub(super) fn roles(state: &State, now: Millis) -> Verdict {
    let hint = "give each user and service the role operator, and revoke the rest";
    let admins = |is_key: bool| -> Vec<String> {
        valid(state, now)
            .filter(|one| one.role == Role::Admin && one.session.is_none())
            .filter(|one| one.key_hash.is_some() == is_key)
            .map(|one| one.name.clone())
            .collect()
    };
    if let Some(open) = Verdict::open_for("API keys that may do everything", &admins(true), hint) {
        return open;
    }

    match admins(false).as_slice() {
        [] | [_] => Verdict::ok("no API key, and at most one certificate, may do everything"),
        names => Verdict::warning(
            format!("certificates that may do everything: {}", listed(names)),
            hint,
        ),
    }
}

pub(super) fn devices(state: &State) -> Verdict {
    let released: Vec<String> = state
        .nodes
        .values()
        .flat_map(|node| {
            node.released
                .keys()
                .map(|address| format!("{address} on {}", node.name))
        })
        .collect();
    let open = Verdict::open_for(
        "devices that a guest can control, including their firmware",
        &released,
        "take them back with `fpagent device reclaim`",
    );
    Verdict::of_parts([open], "no device of a host is released for VMs")
}

/// The cluster cannot see who is behind an owner. Without any operator, all customers certainly share one.
pub(super) fn zygotes(state: &State, now: Millis, is_enabled: bool) -> Verdict {
    if !is_enabled {
        return Verdict::ok("each QEMU process of this host has its own memory layout");
    }
    if operators(state, now)
        .iter()
        .all(|owner| owner == LOCAL_OWNER)
    {
        return Verdict::failed(
            "an owner's forks can share QEMU's memory layout, and no customer has an owner",
            "give each customer an owner with `fpagent key create --owner`, or start the agent with --zygotes off",
        );
    }
    Verdict::ok("only forks of one owner share QEMU's memory layout")
}

fn valid(state: &State, now: Millis) -> impl Iterator<Item = &Certificate> {
    let all = state.certificates.values();
    all.filter(move |one| one.revoked_at.is_none() && one.expires_at > now)
}

/// The owners for which somebody other than an administrator can create VMs.
fn operators(state: &State, now: Millis) -> Vec<String> {
    let owners: BTreeSet<&String> = valid(state, now)
        .filter(|one| one.role == Role::Operator)
        .map(|one| &one.owner)
        .collect();
    owners.into_iter().cloned().collect()
}

/// The default, and the owners with a limit of their own, as far as `allowance` does not forbid. Administrators may ask.
fn allowed_owners(state: &State, allowance: fn(&State, &str) -> Allowance) -> Vec<String> {
    let mut owners: BTreeSet<&str> = state.isolation_limits.keys().map(String::as_str).collect();
    owners.insert(EVERYONE);
    owners
        .into_iter()
        .filter(|owner| match allowance(state, owner) {
            Allowance::Always => true,
            Allowance::OnRequest => *owner != LOCAL_OWNER,
            Allowance::Never => false,
        })
        .map(str::to_owned)
        .collect()
}

fn nodes(state: &State, is_open: impl Fn(&Capacity) -> bool) -> Vec<String> {
    state
        .nodes
        .values()
        .filter(|node| node.capacity.as_ref().is_some_and(&is_open))
        .map(|node| node.name.clone())
        .collect()
}

fn vms(state: &State, is_open: impl Fn(&Vm) -> bool) -> Vec<String> {
    let admin = Actor::cluster();
    state
        .vms
        .values()
        .filter(|vm| is_open(vm))
        .map(|vm| vm.name_for(&admin))
        .collect()
}

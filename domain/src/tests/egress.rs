//! Tests of egress policies, their limits, and secrets.

use super::*;
use crate::egress::{HeaderRule, PolicyChange, Scope};

fn scope(scope: Scope) -> PolicyChange {
    PolicyChange {
        scope: Some(scope),
        ..PolicyChange::default()
    }
}

fn set(vm: &str, change: PolicyChange) -> SetEgress {
    SetEgress {
        vm: vm.into(),
        change,
    }
}

fn header(hosts: &str, name: &str, value: &str) -> PolicyChange {
    let headers = vec![HeaderRule {
        hosts: hosts.parse().unwrap(),
        name: name.into(),
        value: value.into(),
    }];
    PolicyChange {
        headers,
        ..PolicyChange::default()
    }
}

fn put(name: &str, replace: bool) -> PutSecret {
    PutSecret {
        name: name.into(),
        sealed: vec![1],
        labels: None,
        replace,
    }
}

fn world() -> World {
    let (mut world, ..) = World::with_snapshot();
    world.state.version = version::THIRD;
    world.state.features.insert(features::EGRESS.to_owned());
    world
}

impl World {
    /// Forks the snapshot `s` or a VM as `b`.
    fn fork_with(&mut self, source: &str, egress: Option<PolicyChange>) -> Fork {
        let source = match source {
            "s" => ForkSource::Snapshot {
                snapshot: source.into(),
                vm: None,
            },
            vm => ForkSource::Vm(vm.into()),
        };
        Fork {
            egress,
            ..self.fork_command(source, 1, Some("b"))
        }
    }
}

#[test]
fn a_reset_keeps_the_policy() {
    let mut world = world();
    world.ok(set("a", scope(Scope::None)));
    let command = world.reset_command("a", Some("s"));
    let operation = world.begun(command);
    world.children(operation, &[(0, "")]);
    assert_eq!(
        world.find("a").spec.network,
        Network::User { egress: false }
    );
}

#[test]
fn a_sandbox_is_public_at_most() {
    for (source, expected) in [("s", Scope::Public), ("a", Scope::None)] {
        let mut world = world();
        world.ok(set("a", scope(Scope::None)));
        let mut fork = world.fork_with(source, None);
        Arc::make_mut(&mut fork.serving).sandbox = Some(Sandbox {
            timeout: 60_000,
            ..Sandbox::default()
        });
        world.ok(fork);
        assert_eq!(world.find("b").spec.egress_policy().scope, expected);
    }
}

#[test]
fn a_fork_of_another_owner_is_public_at_most() {
    let mut world = world();
    world
        .state
        .features
        .insert(features::RELEASE_0_8.to_owned());
    let mut other = World {
        state: world.state.clone(),
        ..self::world()
    };

    let fork = world.fork_with("s", None);
    world.ok(fork);
    assert_eq!(world.find("b").spec.egress_policy().scope, Scope::All);

    other.by = Actor::admin("ann");
    let fork = other.fork_with("s", None);
    other.ok(fork);
    assert_eq!(other.find("b").spec.egress_policy().scope, Scope::Public);
}

#[test]
fn a_restore_opens_no_network() {
    let mut world = world();
    let id = world.find("a").id;
    let mut restored = world.state.clone();
    restored.vms.change(&id, |vm| {
        Arc::make_mut(&mut vm.serving).exposed.insert(8000);
        vm.ownership.everyone = true;
    });
    world.ok(set("a", scope(Scope::None)));

    restored.close_networks();
    restored.restore_backup(world.now, Users::Revoke);
    let rights = restored.egress_rights(&restored.vms[&id]);
    assert!(!rights.judge_name("example.org").is_allowed);
    assert_eq!(
        restored.egress_limit("ann").unwrap().to_string(),
        "--egress all --deny *"
    );
    assert_eq!(restored.closed_networks().len(), 3);
    assert!(restored.vms[&id].serving.exposed.is_empty());

    // A VM that a newer log lacks was deleted.
    let mut deleted = restored.clone();
    deleted.compare_with_log(&World::new().state);
    assert!(!deleted.vms[&id].ownership.everyone);

    // A newer log knows better.
    restored.compare_with_log(&world.state);
    assert_eq!(restored.vms[&id].spec, world.find("a").spec);
    assert!(restored.closed_networks().is_empty() && !restored.vms[&id].ownership.everyone);
}

#[test]
fn a_restore_revives_no_share() {
    let mut world = world();
    let id = world.find("a").id;
    world
        .state
        .vms
        .change(&id, |vm| vm.ownership.everyone = true);
    let backup = world.state.clone();

    let mut restored = backup.clone();
    restored.restore_backup(world.now, Users::Revoke);
    assert!(!restored.vms[&id].ownership.everyone);
    let conflicts = backup.conflicts_with_restored(&restored);
    assert!(
        conflicts
            .iter()
            .any(|line| line.contains("a may have been unshared")),
        "{conflicts:?}"
    );

    // A newer log knows that the share still holds.
    restored.compare_with_log(&world.state);
    assert!(restored.vms[&id].ownership.everyone);
    assert!(backup.ended_shares(&restored).is_empty());
}

#[test]
fn the_default_limit_spares_the_local_owner_and_owners_with_their_own() {
    let mut world = world();
    for (owner, scope) in [(EVERYONE, Scope::None), ("bob", Scope::All)] {
        world.ok(SetEgressLimit {
            owner: owner.into(),
            limit: Some(crate::egress::Policy::of(scope)),
        });
    }
    world.ok(set("a", scope(Scope::All)));
    for (owner, is_accepted) in [("ann", false), ("bob", true)] {
        world.by = Actor::admin(owner);
        let fork = world.fork_with("s", Some(scope(Scope::Public)));
        assert_eq!(world.apply(fork).is_ok(), is_accepted, "{owner}");
    }
}

#[test]
fn header_rules_name_secrets_of_the_vms_owner_only() {
    let mut world = world();
    let valid = header("a.org", "X-Key", "{{key}}");
    assert_eq!(world.invalid(set("a", valid.clone())), "inject");
    world.ok(put("key", false));
    world.refused(put("key", false));
    world.ok(put("key", true));
    assert_eq!(world.state.secret(LOCAL_OWNER, "key").unwrap().version, 2);
    for wrong in [
        header("192.0.2.7", "X", "1"),
        header("a.org", "Host", "b.org"),
        header("a.org", "X", "1\r\nY: 2"),
    ] {
        assert_eq!(world.invalid(set("a", wrong)), "inject");
    }
    world.ok(set("a", valid));
    world.by = Actor::admin("bob");
    let fork = world.fork_with("a", None);
    let child = world.begun(fork).child(0);
    assert_eq!(world.state.vms[&child].spec.egress, None);
}

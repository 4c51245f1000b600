//! Tests of the vault, the secrets and the limits of a restored backup.

use super::*;
use crate::{
    CreateVault, DeleteSecret, IsolationLimit, PutSecret, Vault,
    authority::{AuthorityCertificate, Replacement},
    restore_secrets::OUTDATED_SETTINGS,
};

const OLD: [u8; 32] = [1; 32];
const NEW: [u8; 32] = [2; 32];

fn vault(certificate: &str, authorities: &[[u8; 32]]) -> Vault {
    Vault {
        keys: authorities.iter().map(|one| (*one, vec![one[0]])).collect(),
        certificate: certificate.into(),
        signing_key: vec![9],
    }
}

fn put(world: &mut World, name: &str, value: u8) {
    world.now += 60_000;
    world.ok(PutSecret {
        name: name.into(),
        sealed: vec![value],
        labels: None,
        replace: true,
    });
}

/// Returns a cluster with the secrets A and B.
fn with_secrets() -> World {
    let mut world = World::new();
    world.ok(CreateVault {
        authority: OLD,
        vault: vault("first", &[OLD]),
    });
    put(&mut world, "A", 1);
    put(&mut world, "B", 1);
    world
}

fn replace_authority(state: &mut State) {
    let certificate = |fingerprint| AuthorityCertificate {
        fingerprint,
        der: Vec::new(),
        expires_at: 9_000,
    };
    state.replacement = Some(Arc::new(Replacement {
        number: 1,
        phase: ReplacementPhase::Finished,
        old: certificate(OLD),
        new: certificate(NEW),
        cross: Vec::new(),
        is_compromised: false,
        began_at: 1,
        finished_at: Some(2),
    }));
}

/// Returns the restored state and its conflicts.
fn restore(backup: &State, world: &World, newer: Option<&State>) -> (State, String) {
    let mut restored = backup.clone();
    restored.restore_backup(world.now, Users::Revoke);
    restored.put_replacement(world.now, world.state.replacement.clone());
    match newer {
        Some(newer) => restored.compare_with_log(newer),
        None => restored.do_without_log(),
    }
    let conflicts = backup.secret_conflicts(&restored, newer).join("\n");
    (restored, conflicts)
}

#[test]
fn the_vault_of_a_backup_outlasts_a_replacement_or_its_loss_is_listed() {
    let mut world = with_secrets();
    let backup = world.state.clone();
    replace_authority(&mut world.state);
    world.state.vault = Some(vault("first", &[OLD, NEW]).into());

    let (restored, conflicts) = restore(&backup, &world, Some(&world.state));
    assert_eq!(restored.vault, world.state.vault);
    assert_eq!(restored.secrets, backup.secrets);
    assert_eq!(conflicts, "");

    let (_, conflicts) = restore(&backup, &world, None);
    assert!(conflicts.contains("an earlier authority"), "{conflicts}");
    assert!(conflicts.contains(OUTDATED_SETTINGS), "{conflicts}");
}

#[test]
fn a_restore_revives_no_secret_and_loosens_no_limit() {
    let mut world = with_secrets();
    let backup = world.state.clone();
    world.ok(DeleteSecret { name: "A".into() });
    put(&mut world, "B", 2);
    put(&mut world, "C", 2);
    let newer = &mut world.state;
    newer.quotas.entry("ann".into()).or_default().vms = Some(1);
    newer
        .isolation_limits
        .insert("ann".into(), IsolationLimit::OF_NEW_CLUSTER);

    let (restored, conflicts) = restore(&backup, &world, Some(&world.state));
    assert_eq!(restored.secrets, world.state.secrets);
    assert_eq!(restored.quotas, world.state.quotas);
    assert_eq!(restored.isolation_limits, world.state.isolation_limits);
    assert!(
        conflicts.starts_with("secret A ") && conflicts.contains("stays deleted"),
        "{conflicts}"
    );
    assert_eq!(conflicts.lines().count(), 1);
}

#[test]
fn a_second_restore_takes_newer_values_and_revives_no_secret() {
    let mut world = with_secrets();
    let first = world.state.clone();
    put(&mut world, "B", 2);
    put(&mut world, "C", 2);
    world.ok(DeleteSecret { name: "A".into() });
    let (log, _) = restore(&first, &world, None);

    let (restored, conflicts) = restore(&world.state, &world, Some(&log));
    let secret = |state: &State, name| state.secret(&world.by.owner, name).cloned();
    assert_eq!(secret(&restored, "B"), secret(&world.state, "B"));
    assert_eq!(secret(&restored, "C"), None);
    for text in [
        "began with a restore",
        "secret A ",
        "secret B ",
        "secret C ",
    ] {
        assert!(conflicts.contains(text), "{conflicts}");
    }
}

#[test]
fn a_repeated_restore_revives_no_secret() {
    let mut world = with_secrets();
    let backup = world.state.clone();
    world.ok(DeleteSecret { name: "B".into() });

    let (log, _) = restore(&backup, &world, Some(&world.state));
    let (restored, _) = restore(&backup, &world, Some(&log));
    assert_eq!(restored.secrets, world.state.secrets);
}

#[test]
fn another_vault_replaces_only_one_that_cannot_be_opened() {
    let mut world = with_secrets();
    let backup = world.state.clone();
    world.state.vault = Some(vault("second", &[OLD, NEW]).into());
    world.state.secrets.clear();
    put(&mut world, "C", 2);

    let (restored, conflicts) = restore(&backup, &world, Some(&world.state));
    assert_eq!(
        (&restored.vault, &restored.secrets),
        (&backup.vault, &backup.secrets)
    );
    assert_eq!(conflicts.matches("may be outdated").count(), 2);

    replace_authority(&mut world.state);
    let (restored, conflicts) = restore(&backup, &world, Some(&world.state));
    assert_eq!(restored.vault, world.state.vault);
    assert_eq!(restored.secrets, world.state.secrets);
    assert!(conflicts.contains("an earlier authority"), "{conflicts}");
}

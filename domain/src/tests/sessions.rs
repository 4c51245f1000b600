//! Tests for sign-in links and sessions.

use super::*;

/// The key with this number; with a `parent`, a link.
fn key(number: u8, parent: Option<u128>) -> CreateKey {
    let record = Certificate {
        name: format!("k{number}"),
        owner: "ann".into(),
        role: Role::Viewer,
        created_at: 0,
        expires_at: Millis::MAX,
        revoked_at: None,
        authority: [1; 32],
        key_hash: None,
        last_unsealed_id: 0,
        session: parent.map(|id| Session {
            parent: Some(CertificateId(id)),
            is_link: true,
        }),
    };
    CreateKey {
        id: CertificateId(number.into()),
        record,
        hash: [number; 32],
    }
}

fn redeem(id: u128, hash: u8) -> RedeemLink {
    RedeemLink {
        id: CertificateId(id),
        hash: [hash; 32],
    }
}

fn world() -> World {
    let mut world = World::new();
    world.state.version = version::THIRD;
    world.state.features.insert("sessions".to_owned());
    for command in [key(1, None), key(2, Some(1)), key(3, Some(1))] {
        world.ok(command);
    }
    world
}

#[test]
fn a_link_works_once_and_for_fifteen_minutes() {
    let mut world = world();
    world.ok(redeem(2, 200));
    assert_eq!(
        [2, 200].map(|hash| world.state.key(&[hash; 32])),
        [None, Some(CertificateId(2))]
    );
    world.refused(redeem(2, 201));
    world.refused(redeem(1, 201));
    world.pass(15 * 60_000);
    world.refused(redeem(3, 201));
}

#[test]
fn sessions_are_limited_and_end_with_their_parent() {
    let mut world = world();
    world.ok(redeem(2, 200));
    world.refused(key(4, Some(2)));
    for number in 4..102 {
        world.ok(key(number, Some(1)));
    }
    world.refused(key(102, Some(1)));
    world.ok(RevokeCertificate {
        certificate: "k1".into(),
    });
    assert!(
        world
            .state
            .certificates
            .values()
            .filter(|one| one.owner == "ann")
            .all(|one| one.revoked_at.is_some())
    );
    world.refused(redeem(3, 201));
}

#[test]
fn only_existing_keys_keep_their_tokens_and_only_for_existing_vms() {
    let mut world = World::upgraded();
    world.state.features.remove(features::SEALED_TOKENS);
    let enable = EnableFeatures {
        features: [features::SEALED_TOKENS.to_owned()].into(),
    };
    for node in world.state.nodes.values_mut() {
        Arc::make_mut(node).capacity = Some(Capacity {
            newest_version: version::THIRD,
            features: enable.features.clone(),
            ..capacity()
        });
    }

    let old_vm = world.running("old");
    world.ok(key(1, None));
    world.ok(enable.clone());

    world.running("new");
    world.ok(key(2, None));
    world.ok(enable);

    let last_ids = [1, 2].map(|id| world.state.certificates[&CertificateId(id)].last_unsealed_id);
    assert_eq!(last_ids, [old_vm.0, 0]);
}

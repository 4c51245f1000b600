//! Tests of the permission checks.

use std::collections::BTreeSet;

use domain::{Certificate, CertificateId, Forgotten, Role, State};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use trust::identity::Identity;

use super::{
    check::{check_authority, check_incarnation, check_permission},
    table::{ADMIN, OPERATOR, TABLE},
    *,
};
use crate::errors::ApiError;

const SERIAL: CertificateId = CertificateId(7);

fn user(role: Role) -> PeerRole {
    PeerRole::User(User {
        name: "ann".to_owned(),
        owner: "ann".to_owned(),
        role,
        certificate: SERIAL,
        expires_at: u64::MAX,
    })
}

fn all_roles() -> Vec<PeerRole> {
    vec![
        user(Role::Viewer),
        user(Role::Operator),
        user(Role::Admin),
        PeerRole::Local,
        PeerRole::Node(2),
        PeerRole::Joiner { key_hash: [1; 32] },
    ]
}

#[test]
fn the_table_lists_exactly_the_existing_calls() {
    let set = FileDescriptorSet::decode(proto::FILE_DESCRIPTOR_SET).unwrap();
    let existing: BTreeSet<String> = set
        .file
        .iter()
        .flat_map(|file| file.service.iter().map(move |service| (file, service)))
        .flat_map(|(file, service)| {
            service.method.iter().map(move |method| {
                format!("{}.{}/{}", file.package(), service.name(), method.name())
            })
        })
        .collect();
    let ours = TABLE
        .iter()
        .filter(|(service, _)| service.starts_with("forkypig."));
    let listed: BTreeSet<String> = ours
        .flat_map(|(service, methods)| {
            methods
                .iter()
                .map(move |(method, _)| format!("{service}/{method}"))
        })
        .collect();
    assert_eq!(existing, listed);
}

#[test]
fn each_role_may_make_only_the_calls_in_the_table() {
    let state = State::new();
    for (service, methods) in TABLE {
        for (method, _) in *methods {
            let permission = permission_for(&format!("{service}/{method}")).unwrap();
            // Viewer, operator, admin, Unix socket, node, joining node.
            let expected = match permission {
                VIEWER => [true, true, true, true, false, false],
                OPERATOR => [false, true, true, true, false, false],
                ADMIN => [false, false, true, true, false, false],
                Permission::Node | Permission::RaftMember => {
                    [false, false, false, false, true, false]
                }
                Permission::Token => [false, false, false, false, false, true],
            };
            for (caller, may) in all_roles().iter().zip(expected) {
                let checked = check_permission(caller, permission, &state, 2, |_| false);
                assert_eq!(
                    checked.is_ok(),
                    may,
                    "{caller:?} {service}/{method}: {checked:?}"
                );
            }
        }
    }
    for unknown in [
        "",
        "/",
        "forkypig.v1.VmService",
        "forkypig.v1.VmService/",
        "VmService/GetVm",
    ] {
        assert_eq!(permission_for(unknown), None, "{unknown:?}");
    }
}

#[test]
fn revoked_and_expired_certificates_are_refused() {
    let mut state = State::new();
    let mut ann = User {
        name: "ann".to_owned(),
        owner: "ann".to_owned(),
        role: Role::Admin,
        certificate: SERIAL,
        expires_at: u64::MAX,
    };
    assert_eq!(
        check_certificate(&ann, &state, 2),
        Ok(()),
        "the certificate is not recorded yet"
    );
    let mut recorded = Certificate {
        name: "ann".to_owned(),
        owner: "ann".to_owned(),
        role: Role::Admin,
        created_at: 1,
        expires_at: u64::MAX,
        revoked_at: None,
        authority: [1; 32],
        key_hash: None,
        last_unsealed_id: 0,
        session: None,
    };
    state.certificates.insert(SERIAL, recorded.clone());
    assert_eq!(check_certificate(&ann, &state, 2), Ok(()));
    recorded.revoked_at = Some(2);
    state.certificates.insert(SERIAL, recorded);
    assert!(
        check_certificate(&ann, &state, 2)
            .unwrap_err()
            .to_string()
            .contains("revoked")
    );
    // A certificate from before a restore that the restored state does not know: it may have been revoked.
    state.certificates.clear();
    state.forgotten = Some(Forgotten { from: 5, to: 7 });
    assert!(
        check_certificate(&ann, &state, 2)
            .unwrap_err()
            .to_string()
            .contains("put back")
    );
    ann.certificate = CertificateId(8 << 80);
    assert_eq!(
        check_certificate(&ann, &state, 2),
        Ok(()),
        "the certificate is newer than the restored state"
    );
    // An expired certificate is refused even on an old connection, and even if the state has forgotten that it was
    // revoked.
    ann.expires_at = 2;
    state.certificates.clear();
    assert!(
        check_certificate(&ann, &state, 2)
            .unwrap_err()
            .to_string()
            .contains("expired")
    );
}

#[test]
fn a_removed_node_may_only_take_part_in_raft() {
    let mut state = State::new();
    let node = PeerRole::Node(2);
    let may = |state: &State, permission, is_raft_member| {
        check_permission(&node, permission, state, 2, |_| is_raft_member)
    };
    assert!(
        may(&state, Permission::Node, false).is_ok(),
        "the node is not recorded yet"
    );
    state.next_node = 3;
    assert!(may(&state, Permission::RaftMember, true).is_ok());
    let leaving = may(&state, Permission::Node, true).unwrap_err();
    assert!(matches!(leaving, ApiError::NotAllowed(_)), "{leaving}");
    for permission in [Permission::Node, Permission::RaftMember] {
        let removed = may(&state, permission, false).unwrap_err();
        assert!(matches!(removed, ApiError::NodeRemoved(2)), "{removed}");
    }
}

#[test]
fn calls_from_another_incarnation_are_refused() {
    let incarnation = ulid::Ulid::from_parts(3, 4);
    let address = "127.0.0.1:7400".to_owned();
    let identity = Identity {
        cluster: ulid::Ulid::from_parts(1, 2),
        incarnation,
        node: 1,
        name: "host-a".to_owned(),
        listen: address.clone(),
        advertise: address,
        members: Vec::new(),
    };
    let named = |text: String| http::HeaderValue::try_from(text).unwrap();
    let (own, other) = (
        named(incarnation.to_string()),
        named(identity.cluster.to_string()),
    );
    let lease = "forkypig.peer.v1.PeerService/RenewLease";
    let probe = "forkypig.peer.v1.StoreNodeService/ProbeStore";
    assert!(check_incarnation(probe, Some(&other), &identity).is_err());
    assert!(check_incarnation(lease, Some(&own), &identity).is_ok());
    assert!(check_incarnation(lease, Some(&other), &identity).is_err());
    assert!(check_incarnation(lease, None, &identity).is_err());
    // Users belong to no incarnation.
    let list = "forkypig.v1.VmService/ListVms";
    assert!(check_incarnation(list, None, &identity).is_ok());
}

#[test]
fn a_replaced_authority_is_refused_with_a_hint() {
    use trust::{authority::Authority, replacement::Shown, test_util::replaced};
    let old = Authority::create(ulid::Ulid::from_parts(1, 1)).unwrap();
    let phase = domain::ReplacementPhase::Finished;
    let (known, new) = replaced(&old, phase, false, &[]);
    let peer = |role, authority| Peer {
        role,
        shown: Some(Shown {
            authority,
            key: [7; 32],
        }),
        address: None,
    };
    for (role, expected_hint) in [
        (PeerRole::Node(2), "fpagent node rm"),
        (
            user(Role::Operator),
            "fpagent cert create ann --role operator",
        ),
    ] {
        let of_old = peer(role.clone(), old.fingerprint());
        let checked = |peer: &Peer, known| check_authority(peer, known, Ok(()));
        assert!(checked(&of_old, None).is_ok(), "no replacement is known");
        let refused = checked(&of_old, Some(&known)).unwrap_err();
        let ApiError::AuthorityReplaced { hint, .. } = refused else {
            panic!("{refused}");
        };
        assert!(hint.contains(expected_hint), "{hint}");
        let of_new = peer(role, new.fingerprint());
        assert!(checked(&of_new, Some(&known)).is_ok());
    }
    // The removal is more useful to know than the replaced authority.
    let removed = check_authority(
        &peer(PeerRole::Node(2), old.fingerprint()),
        Some(&known),
        Err(ApiError::NodeRemoved(2)),
    );
    let removed = removed.unwrap_err();
    assert!(matches!(removed, ApiError::NodeRemoved(2)), "{removed}");
    let not_allowed = Err(ApiError::NotAllowed("no".to_owned()));
    let of_new = peer(user(Role::Viewer), new.fingerprint());
    let refused = check_authority(&of_new, Some(&known), not_allowed).unwrap_err();
    assert!(matches!(refused, ApiError::NotAllowed(_)), "{refused}");
    let local = Peer {
        role: PeerRole::Local,
        shown: None,
        address: None,
    };
    assert!(check_authority(&local, Some(&known), Ok(())).is_ok());
}

#[test]
fn the_outcome_is_read_from_the_status_header() {
    assert_eq!(outcome(&http::Response::new(Body::empty())), "ok");
    let refused = Status::not_found("x").into_http();
    assert_eq!(outcome(&refused), "not-found");
}

//! Tests of nodes that continue alone, restore a backup or follow another node.

use std::collections::BTreeSet;

use common::backup::About;
use domain::{CreateToken, Found, IssueCertificate, Proposal, apply};

use super::*;

/// Returns a backup of a new cluster with a user and a join token, and the cluster's authority.
fn backup() -> (Backup, Authority) {
    let cluster = Ulid::generate();
    let authority = Authority::create(cluster).unwrap();
    let mut state = State::new();
    let commands = [
        Found {
            cluster: ClusterId(cluster.0),
            name: "host-a".to_owned(),
            address: "10.0.0.1:7400".to_owned(),
            features: domain::features::supported().clone(),
        }
        .into(),
        IssueCertificate {
            id: domain::CertificateId(9),
            name: "ann".to_owned(),
            owner: "ann".to_owned(),
            role: domain::Role::Admin,
            expires_at: u64::MAX,
            authority: authority.fingerprint(),
            replace: false,
        }
        .into(),
        CreateToken {
            id: domain::TokenId(8),
            key_hash: [1; 32],
            expires_at: u64::MAX,
            authority: authority.fingerprint(),
            is_ephemeral: false,
        }
        .into(),
    ];
    for command in commands {
        let proposal = Proposal {
            request: None,
            by: domain::Actor::cluster(),
            now: 5,
            command,
        };
        apply(&mut state, &proposal).unwrap();
    }
    let about = About {
        cluster: cluster.0,
        incarnation: cluster.0,
        node: "host-a".to_owned(),
        taken_at: 7,
        term: 3,
        index: 9,
        agent_version: "0.1.0".to_owned(),
        authority: authority.certificate().to_vec(),
    };
    let backup = Backup {
        about,
        state,
        authority_key: Some(authority.key_der()),
    };
    (backup, authority)
}

fn new_node(name: &str) -> NewNode {
    NewNode {
        name: name.to_owned(),
        listen: "10.0.0.9:7400".to_owned(),
        advertise: "10.0.0.9:7400".to_owned(),
        replaces_others: false,
    }
}

/// Returns a data directory with a new node that was restored from a backup.
fn restored(users: Users) -> (tempfile::TempDir, DataDir, Backup) {
    let folder = tempfile::tempdir().unwrap();
    let data = DataDir::new(folder.path().join("data"));
    let (backup, _) = backup();
    let authority = authority_of(&backup).unwrap().unwrap();
    restore_new(&data, new_node("host-x"), &backup, authority, None, users).unwrap();
    (folder, data, backup)
}

fn audit_lines(data: &DataDir) -> Vec<serde_json::Value> {
    let text = fs::read_to_string(data.root().join(trust::audit::FILE)).unwrap();
    let parse = |line: &str| serde_json::from_str(line).unwrap();
    text.lines().map(parse).collect()
}

#[test]
fn a_backup_makes_a_new_node_that_is_the_only_voter_and_lets_an_administrator_in() {
    let (_folder, data, backup) = restored(Users::Revoke);
    let loaded = data.load().unwrap();
    let identity = &loaded.identity;
    assert_eq!(identity.cluster.0, backup.about.cluster);
    assert!(identity.node > 1_000, "the node must have a new number");
    loaded.credentials.check().unwrap();
    let node = StoppedNode::open(data.clone()).unwrap();
    let held = node.inspect().unwrap();
    assert_eq!(held.voters, BTreeSet::from([identity.node]));
    assert!(held.last > backup.about.position());
    let state = &held.app;
    domain::check(state).unwrap();
    let names: Vec<&str> = state.nodes.values().map(|one| &*one.name).collect();
    assert_eq!(names, ["host-a", "host-x"]);
    assert!(state.tokens.is_empty());
    let admin = authority::load_certificate(&data.admin_certs().join("cert.pem")).unwrap();
    let admin = authority::user_of(&admin).unwrap().certificate;
    for (id, certificate) in &state.certificates {
        assert_eq!(
            certificate.revoked_at.is_none(),
            *id == admin,
            "{certificate:?}"
        );
    }
    let line = &audit_lines(&data)[0];
    assert_eq!(
        (&line["call"], &line["outcome"]),
        (&"fpagent restore".into(), &"ok".into())
    );

    let alone = node.may_continue_alone(&held).unwrap_err();
    assert!(matches!(alone, RecoveryError::AlreadyAlone(_)), "{alone}");
    let locked = StoppedNode::open(data).unwrap_err();
    assert!(matches!(
        locked,
        RecoveryError::Trust(TrustError::Locked { .. })
    ));
}

#[test]
fn a_state_is_put_back_in_a_nodes_directory_and_the_log_of_before_stays() {
    let (_folder, data, backup) = restored(Users::Keep);
    let before = data.load().unwrap().identity;
    let mut node = StoppedNode::open(data.clone()).unwrap();
    let incarnation = node.restore(&backup, Users::Keep).unwrap();
    let after = data.load().unwrap().identity;
    assert_eq!((after.node, after.incarnation), (before.node, incarnation));
    assert_ne!(before.incarnation, incarnation);
    assert!(data.raft(&before).exists() && data.raft(&after).exists());
    let held = node.inspect().unwrap();
    // The backup does not contain this node, but the node keeps its number.
    assert_eq!(held.app.nodes[&before.node].name, "host-x");
    assert!(held.app.next_node > before.node);
    let certificate = held.app.certificates.values().find(|one| one.name == "ann");
    assert_eq!(certificate.unwrap().revoked_at, None);
}

#[test]
fn a_node_follows_with_an_empty_log_and_finds_its_own_again_when_it_goes_back() {
    let (_folder, data, _) = restored(Users::Keep);
    let mut node = StoppedNode::open(data.clone()).unwrap();
    let first = node.identity.incarnation;
    let position = node.inspect().unwrap().last;
    let other = Ulid::generate();
    node.follow(other).unwrap();
    assert!(matches!(node.inspect(), Err(RecoveryError::NeverRan(_))));
    let again = node.follow(other).unwrap_err();
    assert!(
        matches!(again, RecoveryError::AlreadyThere { .. }),
        "{again}"
    );
    // The agent has run in this incarnation: a missing log is now an error.
    fs::write(data.started(&node.identity), b"").unwrap();
    assert!(matches!(node.inspect(), Err(RecoveryError::Log { .. })));
    node.follow(first).unwrap();
    assert_eq!(node.inspect().unwrap().last, position);
}

#[test]
fn a_backup_of_another_cluster_or_authority_or_a_taken_name_is_refused_and_leaves_nothing() {
    let (folder, data, backup) = restored(Users::Keep);
    let (other, _) = self::backup();
    let mut node = StoppedNode::open(data.clone()).unwrap();
    let before = node.identity.clone();
    let refused = node.restore(&other, Users::Keep).unwrap_err();
    assert!(
        matches!(refused, RecoveryError::OtherCluster { .. }),
        "{refused}"
    );
    let replaced = Authority::create(Ulid(backup.about.cluster)).unwrap();
    let about = About {
        authority: replaced.certificate().to_vec(),
        ..backup.about.clone()
    };
    let state = backup.state.clone();
    let of_replaced = Backup {
        about,
        state,
        authority_key: None,
    };
    let refused = node.restore(&of_replaced, Users::Keep).unwrap_err();
    assert!(
        matches!(refused, RecoveryError::OtherAuthority),
        "{refused}"
    );
    assert_eq!(data.load().unwrap().identity, before);

    let empty = DataDir::new(folder.path().join("empty"));
    let taken = restore_new(
        &empty,
        new_node("host-a"),
        &of_replaced,
        replaced,
        None,
        Users::Keep,
    );
    assert!(matches!(taken, Err(RecoveryError::Refused(_))), "{taken:?}");
    assert!(!empty.root().exists());
}

#[test]
fn a_backup_from_before_the_authority_was_replaced_goes_on_under_the_new_one() {
    use trust::test_util::replaced;
    let (folder, data, backup) = restored(Users::Revoke);
    let old = data.load().unwrap().authority;
    let phase = domain::ReplacementPhase::Finished;
    let (known, new) = replaced(&old, phase, false, &[]);
    let keys = new.key_der();
    let new_again = Authority::from_der(new.cluster(), new.certificate(), &keys).unwrap();

    // On a new host, the restore needs the certificates of a remaining node. The old authority is refused.
    let at = |name: &str| DataDir::new(folder.path().join(name));
    let make = |name: &str, authority, known| {
        restore_new(
            &at(name),
            new_node(name),
            &backup,
            authority,
            known,
            Users::Keep,
        )
    };
    let outdated = make("host-y", old, Some(known.clone())).unwrap_err();
    assert!(
        matches!(outdated, RecoveryError::OtherAuthority),
        "{outdated}"
    );
    make("host-z", new, Some(known.clone())).unwrap();
    let loaded = at("host-z").load().unwrap();
    assert_eq!(loaded.replacement.as_ref(), Some(&known));
    let signed = loaded.authority.has_signed(&loaded.credentials.certificate);
    assert!(signed.unwrap());

    // In an existing data directory, the directory's own knowledge of the replacement is used.
    data.stage_authority(&new_again).unwrap();
    data.take_staged_authority().unwrap();
    data.keep_replacement(&known).unwrap();
    let mut node = StoppedNode::open(data).unwrap();
    node.restore(&backup, Users::Keep).unwrap();
    let held = node.inspect().unwrap();
    domain::check(&held.app).unwrap();
    assert_eq!(held.app.replacement.as_ref(), Some(&known.replacement));
    let ann = held.app.certificates.values().next().unwrap();
    assert!(
        ann.revoked_at.is_some(),
        "the old authority signed this certificate"
    );
}

#[test]
fn the_preview_of_a_restore_lists_the_shares_that_it_ends() {
    let (_folder, data, mut backup) = restored(Users::Keep);
    let mut ownership = domain::Ownership::of("ann");
    ownership.everyone = true;
    let volume = domain::Volume {
        id: domain::VolumeId(4),
        name: "work".to_owned(),
        ownership,
        writers: BTreeSet::new(),
        labels: Default::default(),
        location: domain::VolumeLocation::Shared { folder: 1 },
        limit_bytes: 1 << 30,
        used_bytes: 0,
        has_folder: true,
        created_at: 5,
    };
    backup.state.volumes.insert(volume.id, Arc::new(volume));
    // The node's log is older than this backup.
    backup.about.index += 100;

    let node = StoppedNode::open(data).unwrap();
    let lists_share = |users| {
        let conflicts = node.conflicts(&backup, users).unwrap().join("\n");
        assert!(conflicts.contains("may be outdated"), "{conflicts}");
        conflicts.contains("may have been unshared")
    };
    assert!(lists_share(Users::Revoke));
    assert!(!lists_share(Users::Keep));
}

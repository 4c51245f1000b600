//! Random commands about nodes, certificates, owners, leases and deleted files.

use super::*;

fn role() -> impl Strategy<Value = Role> {
    prop_oneof![Just(Role::Viewer), Just(Role::Operator), Just(Role::Admin)]
}

pub(super) fn membership() -> impl Strategy<Value = Command> {
    let key = || (0..3u8).prop_map(|byte| [byte; 32]);
    prop_oneof![
        (1..3u128, name()).prop_map(|(cluster, name)| Found {
            cluster: ClusterId(cluster),
            name,
            address: "h:1".into(),
            features: Default::default(),
        }
        .into()),
        (1..4u128, key(), 0..90u64).prop_map(|(id, key_hash, expires_at)| CreateToken {
            id: TokenId(id),
            key_hash,
            expires_at,
            authority: [1; 32],
            is_ephemeral: false
        }
        .into()),
        (1..4u128).prop_map(|id| RevokeToken {
            id: TokenId(id).to_string()
        }
        .into()),
        (1..4u128, name(), role(), 0..90u64).prop_map(|(id, name, role, expires_at)| {
            IssueCertificate {
                id: CertificateId(id),
                owner: name.clone(),
                name,
                role,
                expires_at,
                authority: [1; 32],
                replace: false,
            }
            .into()
        }),
        name().prop_map(|certificate| RevokeCertificate { certificate }.into()),
        (1..4u128).prop_map(|id| RevokeCertificate {
            certificate: CertificateId(id).to_string()
        }
        .into()),
        (key(), name()).prop_map(|(key_hash, name)| Join {
            key_hash,
            name,
            address: "h:1".into(),
            newest_version: 1,
            start_by: 50,
            features: Default::default()
        }
        .into()),
        key().prop_map(|key_hash| WithdrawJoin { key_hash }.into()),
        Just(ForgetNewcomers.into()),
        authority(),
        (1..5u64).prop_map(|node| MoveNode {
            node,
            address: "h:3".into()
        }
        .into()),
        (node(), any::<bool>()).prop_map(|(node, force)| DeleteNode { node, force }.into()),
        (1..5u64).prop_map(|node| ReportNode {
            node,
            address: "h:2".into(),
            capacity: capacity()
        }
        .into()),
        (0..3u32).prop_map(|to| RaiseVersion { to }.into()),
        (node(), any::<bool>())
            .prop_map(|(node, schedulable)| CordonNode { node, schedulable }.into()),
        node().prop_map(|node| LabelNode {
            node,
            set: Labels::from([(ZONE.to_owned(), "west".to_owned())]),
            remove: Vec::new(),
        }
        .into()),
    ]
}

fn authority() -> impl Strategy<Value = Command> {
    let certificate = || {
        (1..4u8).prop_map(|byte| AuthorityCertificate {
            fingerprint: [byte; 32],
            der: vec![byte],
            expires_at: 99,
        })
    };
    let fingerprint = || (1..4u8).prop_map(|byte| [byte; 32]);
    prop_oneof![
        (certificate(), certificate(), any::<bool>()).prop_map(|(old, new, is_compromised)| {
            ReplaceAuthority {
                old,
                new,
                cross: Vec::new(),
                is_compromised,
                vault_key: Vec::new(),
            }
            .into()
        }),
        (0..4u64, vec(1..4u64, 0..3)).prop_map(|(number, absent)| SignWithNewAuthority {
            number,
            absent
        }
        .into()),
        any::<bool>().prop_map(|force| FinishAuthority { force }.into()),
        (1..4u64, fingerprint(), fingerprint()).prop_map(|(node, authority, holds)| {
            ReportTrust {
                node,
                trust: NodeTrust {
                    key: [node as u8; 32],
                    authority,
                    holds,
                },
            }
            .into()
        }),
    ]
}

pub(super) fn sharing() -> impl Strategy<Value = Command> {
    let object = prop_oneof![
        vm().prop_map(ObjectName::Vm),
        snapshot().prop_map(ObjectName::Snapshot),
        image_name().prop_map(ObjectName::Image),
    ];
    let with = option::weighted(0.7, owner());
    (object, with, option::weighted(0.3, Just(()))).prop_map(|(object, with, stop)| {
        Share {
            object,
            with,
            stop: stop.is_some(),
            is_writable: false,
        }
        .into()
    })
}

pub(super) fn quotas() -> impl Strategy<Value = Command> {
    let limit = || option::weighted(0.3, 0..4u64);
    let quota = (limit(), limit(), limit(), limit(), limit(), limit());
    let set = (owner(), quota).prop_map(|(owner, limits)| {
        let (vms, cpus, memory, disk, snapshots, images) = limits;
        let quota = Quota {
            vms,
            cpus,
            memory_bytes: memory.map(|number| number * 256 * MIB),
            disk_bytes: disk.map(|number| number * 64 * MIB),
            snapshots,
            images,
            // These proposals are also encoded in versions 1 and 2, which cannot store these limits.
            snapshot_bytes: None,
            image_bytes: None,
            ..Default::default()
        };
        SetQuota { owner, quota }.into()
    });
    let delete = owner().prop_map(|owner| DeleteQuota { owner }.into());
    prop_oneof![3 => set, 1 => delete]
}

pub(super) fn lifetimes() -> impl Strategy<Value = Command> {
    let object = prop_oneof![
        vm().prop_map(ObjectName::Vm),
        snapshot().prop_map(ObjectName::Snapshot),
        image_name().prop_map(ObjectName::Image),
    ];
    prop_oneof![
        3 => (lease_id(), 9_999..10_002u64).prop_map(|(id, ttl)| CreateLease { id, ttl }.into()),
        1 => lease_id().prop_map(|lease| RenewLease { lease: lease.to_string() }.into()),
        1 => lease_id().prop_map(|lease| EndLease { lease: lease.to_string() }.into()),
        2 => (object, life()).prop_map(|(object, life)| SetLife { object, life }.into()),
        2 => Just(Expire.into()),
    ]
}

pub(super) fn purged() -> impl Strategy<Value = Command> {
    let object = prop_oneof![
        (1..4u128).prop_map(|id| ObjectId::Image(ImageId(id))),
        vm_id().prop_map(ObjectId::Vm),
        snapshot_id().prop_map(ObjectId::Snapshot),
        vm_id().prop_map(ObjectId::Left),
    ];
    (1..3u64, vec(object, 1..5)).prop_map(|(node, objects)| Purged { node, objects }.into())
}

//! Samples of commands about owners, leases and deleted files.

use domain::*;

use crate::samples::quota;

pub fn commands() -> Vec<(&'static str, Command)> {
    vec![
        (
            "share-vm",
            Share {
                object: ObjectName::Vm("a".into()),
                with: Some("bob".into()),
                stop: false,
                is_writable: false,
            }
            .into(),
        ),
        (
            "share-image",
            Share {
                object: ObjectName::Image("tiny".into()),
                with: None,
                stop: false,
                is_writable: false,
            }
            .into(),
        ),
        (
            "share-snapshot",
            Share {
                object: ObjectName::Snapshot("a@gold".into()),
                with: None,
                stop: true,
                is_writable: false,
            }
            .into(),
        ),
        (
            "create-lease",
            CreateLease {
                id: LeaseId(0x61),
                ttl: 60_000,
            }
            .into(),
        ),
        (
            "renew-lease",
            RenewLease {
                lease: LeaseId(0x61).to_string(),
            }
            .into(),
        ),
        (
            "end-lease",
            EndLease {
                lease: LeaseId(0x61).to_string(),
            }
            .into(),
        ),
        (
            "set-life",
            SetLife {
                object: ObjectName::Vm("a".into()),
                life: Life::Until(1_700_000_060_000),
            }
            .into(),
        ),
        ("expire", Expire.into()),
        (
            "set-quota",
            SetQuota {
                owner: "bob".into(),
                quota: quota(),
            }
            .into(),
        ),
        (
            "delete-quota",
            DeleteQuota {
                owner: "bob".into(),
            }
            .into(),
        ),
        (
            "purged",
            Purged {
                node: 1,
                objects: vec![
                    ObjectId::Image(ImageId(0x31)),
                    ObjectId::Vm(VmId(0x41)),
                    ObjectId::Snapshot(SnapshotId(0x51)),
                ],
            }
            .into(),
        ),
    ]
}

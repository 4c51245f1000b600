//! Samples of commands about nodes, join tokens, certificates and the certificate authority.

use domain::*;

use crate::samples::{authority, capacity, labels, trust};

pub fn commands() -> Vec<(&'static str, Command)> {
    vec![
        (
            "found",
            Found {
                cluster: ClusterId(0x11),
                name: "n1".into(),
                address: "h1:7000".into(),
                features: Default::default(),
            }
            .into(),
        ),
        (
            "create-token",
            CreateToken {
                id: TokenId(0x21),
                key_hash: [9; 32],
                expires_at: 99,
                authority: [5; 32],
                is_ephemeral: false,
            }
            .into(),
        ),
        ("revoke-token", RevokeToken { id: "01ABC".into() }.into()),
        (
            "issue-certificate",
            IssueCertificate {
                id: CertificateId(0x23),
                name: "ann".into(),
                owner: "team".into(),
                role: Role::Operator,
                expires_at: 99,
                authority: [5; 32],
                replace: true,
            }
            .into(),
        ),
        (
            "replace-authority",
            ReplaceAuthority {
                old: authority(5),
                new: authority(6),
                cross: vec![7, 8, 9],
                is_compromised: true,
                vault_key: Vec::new(),
            }
            .into(),
        ),
        (
            "sign-with-new-authority",
            SignWithNewAuthority {
                number: 3,
                absent: vec![2],
            }
            .into(),
        ),
        ("finish-authority", FinishAuthority { force: true }.into()),
        (
            "report-trust",
            ReportTrust {
                node: 2,
                trust: trust(),
            }
            .into(),
        ),
        (
            "revoke-certificate",
            RevokeCertificate {
                certificate: "01ABC".into(),
            }
            .into(),
        ),
        (
            "join",
            Join {
                key_hash: [9; 32],
                name: "n2".into(),
                address: "h2:7000".into(),
                newest_version: 1,
                start_by: 98,
                features: Default::default(),
            }
            .into(),
        ),
        ("withdraw-join", WithdrawJoin { key_hash: [9; 32] }.into()),
        ("forget-newcomers", ForgetNewcomers.into()),
        (
            "move-node",
            MoveNode {
                node: 2,
                address: "h2:7002".into(),
            }
            .into(),
        ),
        (
            "delete-node",
            DeleteNode {
                node: "n2".into(),
                force: true,
            }
            .into(),
        ),
        ("raise-version", RaiseVersion { to: 2 }.into()),
        (
            "report-node",
            ReportNode {
                node: 2,
                address: "h2:7001".into(),
                capacity: capacity(),
            }
            .into(),
        ),
        (
            "label-node",
            LabelNode {
                node: "n1".into(),
                set: labels(),
                remove: vec!["old".into()],
            }
            .into(),
        ),
        (
            "cordon-node",
            CordonNode {
                node: "n1".into(),
                schedulable: false,
            }
            .into(),
        ),
        (
            "drain-node",
            DrainNode {
                node: "n1".into(),
                voters: vec![1, 2, 3],
                silent: vec![3],
                force: true,
                rest: true,
                deadline: None,
            }
            .into(),
        ),
        (
            "wake-node",
            WakeNode {
                node: 2,
                departure: None,
            }
            .into(),
        ),
        (
            "stay-on-node",
            StayOnNode {
                node: 1,
                vm: VmId(0x41),
                reason: "no room".into(),
            }
            .into(),
        ),
    ]
}

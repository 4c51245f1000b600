//! Samples of the records that use the feature `egress`.

use std::sync::Arc;

use domain::{
    Command, CreateVault, DeleteSecret, Proposal, PutSecret, Secret, SetEgress, SetEgressLimit,
    State, Vault,
    egress::{HeaderRule, Policy, PolicyChange, Scope},
};

fn change() -> PolicyChange {
    let rules = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
    PolicyChange {
        scope: Some(Scope::Public),
        allow: rules(&["10.0.2.2:5432", "192.168.0.0/16"]),
        deny: rules(&["*:20-25", "*.example.com"]),
        headers: vec![HeaderRule {
            hosts: "api.example.org".parse().unwrap(),
            name: "Authorization".into(),
            value: "Bearer {{token}}".into(),
        }],
        separate_hosts: Vec::new(),
    }
}

/// Enables the feature `separate-hosts` in `state`, and gives its field a value.
pub fn with_separate_hosts(mut state: State) -> State {
    state.features.insert("separate-hosts".to_owned());

    let change = PolicyChange {
        separate_hosts: vec!["uploads.example.org".parse().unwrap()],
        ..change()
    };
    let policy = change.apply_to(&Policy::default(), "ann");
    let vm = state.vms.values().next().unwrap().id;
    state
        .vms
        .change(&vm, |vm| vm.spec.egress = Some(policy.into()));
    state
}

fn vault() -> Vault {
    Vault {
        keys: [([7; 32], vec![1, 2])].into(),
        certificate: "PEM".into(),
        signing_key: vec![3],
    }
}

/// The new commands, and the sample proposals that have fields of the feature.
pub fn proposals() -> Vec<(String, Proposal)> {
    let samples = super::proposals();
    let new: [(&str, Command); 5] = [
        (
            "set",
            SetEgress {
                vm: "web".into(),
                change: change(),
            }
            .into(),
        ),
        (
            "limit",
            SetEgressLimit {
                owner: "ann".into(),
                limit: Some(Policy::of(Scope::All)),
            }
            .into(),
        ),
        (
            "vault",
            CreateVault {
                authority: [7; 32],
                vault: vault(),
            }
            .into(),
        ),
        (
            "put",
            PutSecret {
                name: "token".into(),
                sealed: vec![4],
                labels: None,
                replace: true,
            }
            .into(),
        ),
        (
            "delete",
            DeleteSecret {
                name: "token".into(),
            }
            .into(),
        ),
    ];
    let new = new.map(|(name, command)| {
        (
            name.to_owned(),
            Proposal {
                command,
                ..samples[0].1.clone()
            },
        )
    });
    let changed = samples.into_iter().filter_map(|(name, mut proposal)| {
        match &mut proposal.command {
            Command::CreateVm(create) => create.egress = Some(change()),
            Command::Fork(fork) => fork.egress = Some(change()),
            Command::StartMap(start) => start.job.egress = Some(change()),
            Command::ReplaceAuthority(replace) => replace.vault_key = vec![5],
            _ => return None,
        }
        Some((name.to_string(), proposal))
    });
    changed
        .chain(new)
        .map(|(name, proposal)| (format!("egress-{name}"), proposal))
        .collect()
}

/// Enables the feature in `state`, and gives each of its fields a value.
pub fn added_to(mut state: State) -> State {
    state.features.insert("egress".to_owned());
    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| {
        vm.spec.egress = Some(change().apply_to(&Policy::default(), "ann").into())
    });
    state
        .egress_limits
        .insert("everyone".into(), Arc::default());
    state.vault = Some(vault().into());
    let labels = [("for".to_owned(), "tests".to_owned())].into();
    let secret = Secret {
        sealed: vec![4],
        labels,
        version: 2,
        created_at: 10,
        updated_at: 20,
    };
    state.secrets.insert(
        "ann".into(),
        Arc::new([("token".to_owned(), secret.into())].into()),
    );
    state
}

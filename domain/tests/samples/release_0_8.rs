//! Samples of the records that use the feature `release-0.8`.

use std::sync::Arc;

use domain::*;

const RELEASE_0_8: &str = "release-0.8";

pub fn proposal() -> (String, Proposal) {
    let used = SetServing {
        vm: "web".into(),
        change: ServingChange::Used,
    };
    let proposal = Proposal {
        command: used.into(),
        ..super::proposals().remove(0).1
    };
    (RELEASE_0_8.to_owned(), proposal)
}

pub fn fork_with_secrets() -> (String, Proposal) {
    let mut proposals = super::proposals().into_iter();
    let found = proposals.find_map(|(_, mut proposal)| {
        let Command::Fork(fork) = &mut proposal.command else {
            return None;
        };
        fork.secrets = secrets();
        Some(proposal)
    });
    (format!("{RELEASE_0_8}-secrets"), found.unwrap())
}

pub fn rescue() -> (String, Proposal) {
    let mut proposals = super::proposals().into_iter();
    let found = proposals.find_map(|(_, mut proposal)| {
        let Command::SuspendVm(suspension) = &mut proposal.command else {
            return None;
        };
        suspension.is_rescue = true;
        Some(proposal)
    });
    (format!("{RELEASE_0_8}-rescue"), found.unwrap())
}

fn secrets() -> SealedSecrets {
    Arc::new([("token".to_owned(), vec![1, 2, 3])].into())
}

pub fn added_to(mut state: State) -> (String, State) {
    state.features.insert(RELEASE_0_8.to_owned());
    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| {
        vm.ending_boot = 2;
        vm.has_implied_schedule = true;
        vm.secrets = secrets();
        vm.spec.checkpoints.is_off = true;
        let mount = VolumeMount {
            volume: VolumeId(4),
            is_read_only: false,
            is_missing: true,
        };
        vm.spec.attachments.volumes.insert("/data".into(), mount);
        Arc::make_mut(&mut vm.serving).renewed_ttl = Some(3);
    });
    let operation = *state.operations.keys().next().unwrap();
    Arc::make_mut(state.operations.get_mut(&operation).unwrap()).purpose =
        Some(OperationPurpose::Resume);
    (RELEASE_0_8.to_owned(), state)
}

pub fn founding_and_migration() -> [(String, Proposal); 3] {
    let found = Found {
        cluster: ClusterId(0x11),
        name: "n1".into(),
        address: "h1:7000".into(),
        features: [RELEASE_0_8.to_owned()].into(),
    };
    let commands = [
        ("found", found.into()),
        ("migrate", Migrate { reaches_0_8: false }.into()),
        ("migrate-to", Migrate::CURRENT.into()),
    ];
    commands.map(|(name, command)| {
        let proposal = Proposal {
            command,
            ..proposal().1
        };
        (format!("{RELEASE_0_8}-{name}"), proposal)
    })
}

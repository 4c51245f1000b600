//! Samples of the records that use the feature `templates`.

use std::sync::Arc;

use domain::*;

fn spec() -> BuildSpec {
    let requester = Requester {
        certificate: CertificateId(4),
        name: "ann".into(),
        role: Role::Operator,
        expires_at: 5,
    };
    BuildSpec {
        template: "api".into(),
        tags: vec!["v1".into()],
        cpus: 2,
        memory_bytes: 1 << 30,
        free_bytes: 3,
        min_free_bytes: 0,
        maxima: Default::default(),
        is_everywhere: false,
        is_nested: false,
        requester: Some(requester),
    }
}

pub fn proposals() -> Vec<(String, Proposal)> {
    let BuildSpec { template, tags, .. } = spec();
    let failed = BuildState::Failed {
        step: "1".into(),
        message: "no".into(),
    };
    let states = [
        BuildState::Waiting,
        BuildState::Running,
        BuildState::Ready(SnapshotId(8)),
        failed,
        BuildState::Cancelled,
    ];
    let others: [Command; 4] = [
        SetLock {
            lease: "01".into(),
            lock: Some("step".into()),
        }
        .into(),
        TagTemplate {
            snapshot: "warm".into(),
            template: template.clone(),
            tags: tags.clone(),
        }
        .into(),
        DeleteTemplate { template, tags }.into(),
        CreateBuild {
            id: BuildId(7),
            spec: spec(),
            node: 1,
        }
        .into(),
    ];
    let commands = others.into_iter().chain(states.map(|to| {
        AdvanceBuild {
            build: "01".into(),
            to,
        }
        .into()
    }));
    let first = super::proposals().remove(0).1;
    (1..)
        .zip(commands)
        .map(|(number, command)| {
            (
                format!("templates-{number}"),
                Proposal {
                    command,
                    ..first.clone()
                },
            )
        })
        .collect()
}

/// Enables the feature in `state`, and gives each of its fields a value.
pub fn added_to(mut state: State) -> State {
    state.features.insert("templates".to_owned());
    let id = BuildId(7);
    let build = Build {
        id,
        owner: "ann".into(),
        spec: spec(),
        node: 1,
        state: BuildState::Expired { has_started: true },
        created_at: 10,
        ended_at: Some(20),
    };
    state.builds.insert(id, build.into());
    state.leases.values_mut().next().unwrap().lock = Some("step".into());
    let snapshot = state.snapshots.values().next().unwrap().id;
    Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap()).template = TemplateVersion {
        tags: ["api:v1".into()].into(),
        build: Some(id),
        is_everywhere: true,
        max_copies: 0,
        is_resized: false,
    };
    state
}

/// A proposal that uses the feature `free-disk`.
pub fn free_disk() -> Option<(String, Proposal)> {
    proposals().into_iter().find_map(|(_, mut proposal)| {
        let Command::CreateBuild(create) = &mut proposal.command else {
            return None;
        };
        create.spec.min_free_bytes = 4;
        Some(("free-disk".to_owned(), proposal))
    })
}

/// Proposals that put a template on all nodes.
pub fn everywhere() -> [(String, Proposal); 2] {
    let build = CreateBuild {
        id: BuildId(7),
        spec: BuildSpec {
            is_everywhere: true,
            ..spec()
        },
        node: 1,
    };
    let replicate = ReplicateSnapshot {
        snapshot: "api".into(),
        vm: None,
        replicas: 0,
        candidates: Vec::new(),
        is_everywhere: true,
    };

    let first = super::proposals().remove(0).1;
    [
        ("build-everywhere", build.into()),
        ("replicate-everywhere", replicate.into()),
    ]
    .map(|(name, command)| {
        (
            name.to_owned(),
            Proposal {
                command,
                ..first.clone()
            },
        )
    })
}

/// Limits the copies of a template in `state`.
pub fn with_two_copies(state: State) -> State {
    let mut state = added_to(state);
    state.features.insert("disk-layers".to_owned());

    let id = state.snapshots.values().next().unwrap().id;
    let snapshot = Arc::make_mut(state.snapshots.get_mut(&id).unwrap());
    snapshot.template.is_everywhere = false;
    snapshot.template.max_copies = 2;
    state
}

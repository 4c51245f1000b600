//! Samples of API keys and served VMs, which exist since version 2.

use std::sync::Arc;

use domain::*;

pub fn serving() -> Arc<Serving> {
    Arc::new(Serving {
        sleep_after: Some(600_000),
        exposed: [8000].into(),
        sandbox: Some(Sandbox {
            template: "base".into(),
            metadata: [("job".into(), "7".into())].into(),
            timeout: 300_000,
            pauses: true,
            resumes: false,
            retention: Some(3_600_000),
            is_public: true,
            salt: 99,
            ends_at: 400_000,
            paused_at: Some(200_000),
            ..Sandbox::default()
        }),
        renewed_ttl: None,
    })
}

pub fn commands() -> impl Iterator<Item = (&'static str, Command)> {
    let record = Certificate {
        name: "ci".into(),
        owner: "ann".into(),
        role: Role::Operator,
        created_at: 1,
        expires_at: 2,
        revoked_at: None,
        authority: [3; 32],
        key_hash: None,
        last_unsealed_id: 0,
        session: None,
    };
    let set = |change| {
        SetServing {
            vm: "web".into(),
            change,
        }
        .into()
    };
    let all = [
        (
            "create-key",
            CreateKey {
                id: CertificateId(4),
                record,
                hash: [5; 32],
            }
            .into(),
        ),
        ("expose", set(ServingChange::Expose(80))),
        ("hide", set(ServingChange::Hide(80))),
        ("sleep-after", set(ServingChange::SleepAfter(Some(1_000)))),
        ("sandbox-timeout", set(ServingChange::Timeout(2_000))),
        ("retention", set(ServingChange::Retention(None))),
    ];
    all.into_iter()
}

/// A proposal that uses the feature `sandbox-options`.
pub fn sandbox_options() -> Option<(String, Proposal)> {
    super::proposals()
        .into_iter()
        .find_map(|(_, mut proposal)| {
            let Command::CreateVm(create) = &mut proposal.command else {
                return None;
            };
            create.serving = serving();
            let sandbox = Arc::make_mut(&mut create.serving).sandbox.as_mut()?;
            sandbox.drops_memory = true;
            sandbox.host_mask = Some("localhost:${PORT}".into());
            Some(("sandbox-options".to_owned(), proposal))
        })
}

/// A proposal that uses the feature `https-ports`.
pub fn https_ports() -> Option<(String, Proposal)> {
    let (_, mut proposal) = sandbox_options()?;
    let Command::CreateVm(create) = &mut proposal.command else {
        return None;
    };
    let sandbox = Arc::make_mut(&mut create.serving).sandbox.as_mut()?;
    sandbox.https_ports.insert(8443);
    Some(("https-ports".to_owned(), proposal))
}

/// Proposals that use the feature `sessions`.
pub fn sessions() -> [(String, Proposal); 2] {
    let (id, hash) = (CertificateId(9), [9; 32]);
    let mut record = super::state().certificates.into_values().next().unwrap();
    record.session = Some(Session {
        parent: Some(CertificateId(8)),
        is_link: true,
    });
    [
        ("sessions-link", CreateKey { id, record, hash }.into()),
        ("sessions-redeem", RedeemLink { id, hash }.into()),
    ]
    .map(|(name, command)| {
        (
            name.to_owned(),
            Proposal {
                command,
                ..super::proposals().remove(0).1
            },
        )
    })
}

/// Enables the feature `sealed-tokens` in a state with a key.
pub fn with_kept_tokens(mut state: State) -> State {
    state.features.insert("sealed-tokens".to_owned());
    state
        .certificates
        .values_mut()
        .next()
        .unwrap()
        .last_unsealed_id = 0x41;
    state
}

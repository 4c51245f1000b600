//! Samples of the records that use the features `reassignment`, `ephemeral-nodes` and `returning-nodes`.

use domain::*;

pub fn proposals() -> [(String, Proposal); 5] {
    let claim = ClaimVms {
        node: 2,
        vms: vec![VmId(0x41)],
    };
    let reassignment = ReassignVms {
        from: 2,
        candidates: Vec::new(),
    };
    let token = CreateToken {
        id: TokenId(7),
        key_hash: [1; 32],
        expires_at: 9,
        authority: [2; 32],
        is_ephemeral: true,
    };
    let drain = DrainNode {
        node: "spot".to_owned(),
        voters: Vec::new(),
        silent: Vec::new(),
        force: true,
        rest: false,
        deadline: Some(120_000),
    };
    let wake = WakeNode {
        node: 2,
        departure: Some(1_000),
    };

    [
        ("reassignment", "claim", claim.into()),
        ("reassignment", "reassign", reassignment.into()),
        ("ephemeral-nodes", "token", token.into()),
        ("ephemeral-nodes", "drain", drain.into()),
        ("returning-nodes", "wake", wake.into()),
    ]
    .map(|(feature, name, command)| {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        (format!("{feature}-{name}"), proposal)
    })
}

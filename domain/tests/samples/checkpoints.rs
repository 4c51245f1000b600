//! Samples of the records that use the feature `checkpoints`.

use domain::{features::CHECKPOINTS, *};

pub fn proposals() -> [(String, Proposal); 3] {
    let set = SetCheckpoints {
        object: ObjectName::Vm("work".to_owned()),
        limits: CheckpointLimits {
            count: 5,
            bytes: 1 << 30,
        },
    };
    let record = RecordSteps {
        operation: OperationId(0x400),
        vm: VmId(0x41),
        boot: 2,
        steps: vec![Step::new("make test", Some(2), 7)],
        obstacle: Some("no leader".to_owned()),
        expires_at: 9,
    };
    let save = SaveBeforeUndo {
        operation: OperationId(0x400),
        vm: "work".to_owned(),
        expires_at: 9,
        target: None,
    };

    [
        ("set", set.into()),
        ("record", record.into()),
        ("save", save.into()),
    ]
    .map(|(name, command)| {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        (format!("{CHECKPOINTS}-{name}"), proposal)
    })
}

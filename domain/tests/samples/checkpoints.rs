//! Samples of the records that use the features `checkpoints` and `running-steps`.

use domain::*;

pub fn proposals() -> [(String, Proposal); 3] {
    let set = SetCheckpoints {
        object: ObjectName::Vm("work".to_owned()),
        limits: CheckpointLimits {
            count: 5,
            bytes: 1 << 30,
            is_off: false,
        },
    };
    let record = RecordSteps {
        operation: OperationId(0x400),
        vm: VmId(0x41),
        boot: 2,
        steps: vec![Step::new("make test", Some(2), 7)],
        ends: Vec::new(),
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
    .map(|(name, command)| named("checkpoints", name, command))
}

pub fn running_step_proposals() -> [(String, Proposal); 3] {
    let id = StepId(0x51);
    let begin = BeginStep {
        vm: VmId(0x41),
        step: RunningStep::new(id, "make test", 5, 2),
    };
    let record = RecordSteps {
        operation: OperationId(0x400),
        vm: VmId(0x41),
        boot: 2,
        steps: Vec::new(),
        ends: vec![
            StepEnd::Announced {
                id,
                exit_code: Some(2),
                ended_at: 7,
            },
            StepEnd::Unannounced {
                id: StepId(0x52),
                step: Step::new("(mark) a", None, 8),
                marked_by: vec![id],
            },
            StepEnd::Withdrawn { id },
        ],
        obstacle: None,
        expires_at: 9,
    };
    let undo = ResetVm {
        operation: OperationId(0x400),
        vm: "work".to_owned(),
        to: Some(("work~1".to_owned(), None)),
        paused: false,
        expires_at: 9,
        candidates: Vec::new(),
        boots_disk: false,
        undo: Some(Undo {
            saved: Some(SnapshotId(0x301)),
            is_redo: true,
            steps_begun: 3,
        }),
    };

    [
        ("begin", begin.into()),
        ("record", record.into()),
        ("undo", undo.into()),
    ]
    .map(|(name, command)| named("running-steps", name, command))
}

fn named(feature: &str, name: &str, command: Command) -> (String, Proposal) {
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command,
    };
    (format!("{feature}-{name}"), proposal)
}

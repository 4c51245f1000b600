//! Samples of the records that use the feature `failure-causes`.

use domain::{FailureCause::*, *};

pub fn proposals() -> [(String, Proposal); 2] {
    let operation = OperationId(0x40);
    let failure = FailOperation {
        operation,
        reason: "full".to_owned(),
        cancelled: false,
        cause: Some(NoDisk),
    };

    let causes = [Other, NoMemory, NoDisk, HostIncompatible, GuestIncompatible];
    let results = causes.map(|cause| ChildResult {
        error: "failed".to_owned(),
        cause: Some(cause),
        ..ChildResult::default()
    });
    let report = ReportChildren {
        operation,
        results: (0..).zip(results).collect(),
    };

    [("operation", failure.into()), ("children", report.into())].map(|(name, command)| {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        (format!("failure-causes-{name}"), proposal)
    })
}

pub fn vm_proposal() -> (String, Proposal) {
    let report = VmReport {
        vm: VmId(0x41),
        boot: 1,
        phase: Phase::Failed,
        reason: "late".to_owned(),
        failure: Some(BootTimeout),
        ending: None,
        restarts: 0,
        next_start: None,
    };
    let reports = ReportVms {
        node: 1,
        reports: vec![report],
    };
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command: reports.into(),
    };
    ("vm-failures".to_owned(), proposal)
}

//! Samples of the records that use the feature `cpu-features`.

use domain::*;

pub fn proposals() -> Vec<(String, Proposal)> {
    // The first, a middle and the last of the listed names, and one that is not listed.
    let cpu_features = CpuFeatures::from_iter(["3dnow", "rdseed", "address-bits=57", "pmu=6-143"]);
    let report = ReportNode {
        node: 1,
        address: "h1:7000".into(),
        capacity: Capacity {
            cpu_features,
            ..super::capacity()
        },
    };
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command: report.into(),
    };
    vec![("cpu-features-report".to_owned(), proposal)]
}

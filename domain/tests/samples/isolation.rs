//! Samples of the records that use the feature `isolation`.

use std::sync::Arc;

use domain::*;

const LIMIT: IsolationLimit = IsolationLimit {
    nested: Some(Allowance::Never),
    emulation: Some(Allowance::Always),
};

pub fn proposals() -> Vec<(String, Proposal)> {
    let limit = SetIsolationLimit {
        owner: "ann".into(),
        limit: LIMIT,
    };
    let mut create = CreateVm::new(VmId(0x41), "a", "tiny");
    create.spec.nested = Nested::On;
    let report = ReportNode {
        node: 1,
        address: "h1:7000".into(),
        capacity: Capacity {
            nested: NestedOffer::Unavailable,
            ..super::capacity()
        },
    };
    vec![
        sample("limit", limit.into()),
        sample("create", create.into()),
        sample("report", report.into()),
    ]
}

fn sample(name: &str, command: Command) -> (String, Proposal) {
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command,
    };
    (format!("isolation-{name}"), proposal)
}

/// Enables the feature in `state`, and gives its fields values.
pub fn added_to(mut state: State) -> State {
    state.features.insert("isolation".to_owned());
    state.isolation_limits = [
        ("ann".to_owned(), LIMIT),
        (EVERYONE.to_owned(), IsolationLimit::OF_NEW_CLUSTER),
    ]
    .into();

    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| vm.spec.nested = Nested::Off);
    Arc::make_mut(state.nodes.values_mut().next().unwrap()).capacity = Some(Capacity {
        nested: NestedOffer::Always,
        ..super::capacity()
    });
    state
}

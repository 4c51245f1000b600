//! Converts the limits on nested virtualization and emulation.

use domain::{Allowance, IsolationLimit, State};
use proto::v1;

/// The parts of a limit that a request states.
pub fn limit(request: &v1::SetIsolationLimitRequest) -> IsolationLimit {
    IsolationLimit {
        nested: allowance(request.nested()),
        emulation: allowance(request.emulation()),
    }
}

/// The limit that applies to `owner`, including what comes from the default.
pub fn message(state: &State, owner: &str) -> v1::IsolationLimit {
    v1::IsolationLimit {
        owner: owner.to_owned(),
        nested: allowance_message(state.nested_allowance(owner)).into(),
        emulation: allowance_message(state.emulation_allowance(owner)).into(),
    }
}

fn allowance(allowance: v1::Allowance) -> Option<Allowance> {
    match allowance {
        v1::Allowance::Unspecified => None,
        v1::Allowance::Always => Some(Allowance::Always),
        v1::Allowance::OnRequest => Some(Allowance::OnRequest),
        v1::Allowance::Never => Some(Allowance::Never),
    }
}

fn allowance_message(allowance: Allowance) -> v1::Allowance {
    match allowance {
        Allowance::Always => v1::Allowance::Always,
        Allowance::OnRequest => v1::Allowance::OnRequest,
        Allowance::Never => v1::Allowance::Never,
    }
}

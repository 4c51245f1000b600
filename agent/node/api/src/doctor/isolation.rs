//! Asks the administrator of an upgraded cluster to decide about nested virtualization and emulation.

use domain::{EVERYONE, State};

use super::verdict::Verdict;

const DECIDE: &str = "run `fpagent limit isolation everyone --nested on-request --emulation on-request`, or keep \
                      either with `always`";

/// Warns until the limit of `everyone` states both parts, with whatever values.
pub(super) fn check(state: &State) -> Verdict {
    let limit = state
        .isolation_limits
        .get(EVERYONE)
        .copied()
        .unwrap_or_default();
    let found = match (limit.nested, limit.emulation) {
        (Some(_), Some(_)) => {
            let found =
                "`fpagent limit isolation` says who gets nested virtualization and emulation";
            return Verdict::ok(found);
        }
        (None, Some(_)) => "new VMs get nested virtualization and a PMU",
        (Some(_), None) => "any VM may be placed on a node without KVM",
        (None, None) => {
            "new VMs get nested virtualization and a PMU, and may be placed on nodes without KVM"
        }
    };

    let found = format!("as in earlier releases, {found}");
    Verdict::warning(found, DECIDE)
}

#[cfg(test)]
mod tests {
    use domain::{Allowance, IsolationLimit};
    use proto::v1::HostCheckResult;

    use super::*;

    #[test]
    fn an_upgraded_cluster_is_asked_until_both_parts_are_stated() {
        let mut state = State::new();
        let mut limit = IsolationLimit {
            nested: Some(Allowance::Always),
            emulation: None,
        };
        state.isolation_limits.insert(EVERYONE.to_owned(), limit);
        assert_eq!(check(&state).result, HostCheckResult::Warning);
        assert_eq!(check(&state).hint, DECIDE);

        limit.emulation = Some(Allowance::Always);
        state.isolation_limits.insert(EVERYONE.to_owned(), limit);
        assert_eq!(check(&state).result, HostCheckResult::Ok);
    }
}

//! The rate limits of VMs, and those of their owners.

use super::fields::invalid;
use crate::{
    model::{RateSettings, Rates, State, Vm},
    problem::Problem,
    response::Rejection,
};

/// The values that a limit can have. Below `min`, a guest's requests time out.
struct Range {
    min: u64,
    max: u64,
    is_bytes: bool,
}

const OPERATIONS: Range = Range {
    min: 10,
    max: 1_000_000_000,
    is_bytes: false,
};
const BYTES: Range = Range {
    min: 64 << 10,
    max: 1 << 40,
    is_bytes: true,
};

impl State {
    /// The limits that apply to a VM: the stricter of its own and its owner's.
    pub fn rates_of(&self, vm: &Vm) -> Rates {
        vm.spec
            .rates
            .within(owner_rates(self, &vm.ownership.owner).into())
    }
}

fn owner_rates(state: &State, owner: &str) -> RateSettings {
    state
        .quotas
        .get(owner)
        .map(|quota| quota.rates)
        .unwrap_or_default()
}

/// Returns the limits of a VM of `owner` after a request.
pub(super) fn changed(
    state: &State,
    owner: &str,
    before: Rates,
    settings: RateSettings,
) -> Result<Rates, Rejection> {
    check(settings, owner_rates(state, owner))?;
    Ok(before.with(settings))
}

/// Refuses limits that are out of range, or that would have no effect because `allowed` has lower ones.
pub(super) fn check(settings: RateSettings, allowed: RateSettings) -> Result<(), Rejection> {
    check_one(
        "rates.diskOperations",
        settings.disk_operations,
        &OPERATIONS,
        allowed.disk_operations,
    )?;
    check_one(
        "rates.diskBytes",
        settings.disk_bytes,
        &BYTES,
        allowed.disk_bytes,
    )?;
    check_one(
        "rates.networkBytes",
        settings.network_bytes,
        &BYTES,
        allowed.network_bytes,
    )
}

fn check_one(
    field: &str,
    rate: Option<u64>,
    range: &Range,
    allowed: Option<u64>,
) -> Result<(), Rejection> {
    let Some(rate @ 1..) = rate else {
        return Ok(());
    };

    let Range { min, max, is_bytes } = *range;
    if !(min..=max).contains(&rate) {
        return Err(invalid(
            field,
            Problem::RateOutOfRange { min, max, is_bytes },
        ));
    }
    if let Some(allowed) = allowed.filter(|allowed| rate > *allowed) {
        return Err(invalid(
            field,
            Problem::BeyondOwnerRate { allowed, is_bytes },
        ));
    }
    Ok(())
}

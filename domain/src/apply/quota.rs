//! Commands for quotas.

use super::rates;
use crate::{
    kind::ObjectKind,
    model::State,
    names,
    quotas::Quota,
    response::{Outcome, Response},
};

pub(super) fn set(state: &mut State, owner: &str, limits: Quota) -> Outcome {
    names::check_owner("owner", owner)?;
    rates::check(limits.rates, Default::default())?;

    let quota = state.quotas.entry(owner.to_owned()).or_default();
    *quota = quota.with(limits);
    Ok(Response::Done)
}

pub(super) fn delete(state: &mut State, owner: &str) -> Outcome {
    match state.quotas.remove(owner) {
        Some(_) => Ok(Response::Done),
        None => Err(names::not_found(ObjectKind::Quota, owner)),
    }
}

//! Checks the lifetime that a new object asks for.

use super::fields::invalid;
use crate::{
    kind::ObjectKind,
    model::{Life, Millis, State},
    names,
    owners::Actor,
    problem::Problem,
    response::Rejection,
};

/// Refuses a lifetime that has already ended, or a lease of another owner: whoever ends a lease deletes the objects
/// bound to it.
pub(super) fn check(
    state: &State,
    by: &Actor,
    owner: &str,
    now: Millis,
    life: Life,
) -> Result<(), Rejection> {
    match life {
        Life::Unbounded => Ok(()),
        Life::Until(end) if end > now && end - now <= MAX_TTL => Ok(()),
        Life::Until(end) if end > now => Err(invalid("ttl", Problem::TtlTooLong)),
        Life::Until(_) => Err(invalid("ttl", Problem::TtlOver)),
        Life::Leased(lease) => {
            let name = lease.to_string();
            match names::lease(state, by, &name)? {
                (_, lease) if lease.owner == owner => Ok(()),
                _ => Err(names::not_found(ObjectKind::Lease, &name)),
            }
        }
    }
}

/// Maximum time to live of an object in milliseconds.
const MAX_TTL: Millis = 10 * 366 * 24 * 3_600_000;

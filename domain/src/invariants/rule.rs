//! The result of a violated rule, and the rules for names and owners, which are common to several kinds of objects.

use std::{collections::BTreeSet, fmt::Debug};

use crate::{names, owners::Ownership};

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {rule}")]
pub struct Violation {
    /// The object that violates it.
    pub object: String,
    /// The rule that should hold.
    pub rule: &'static str,
}

/// Returns a violation by `object` unless the rule holds.
pub(super) fn require(
    holds: bool,
    object: impl Debug,
    rule: &'static str,
) -> Result<(), Violation> {
    if holds {
        Ok(())
    } else {
        Err(Violation {
            object: format!("{object:?}"),
            rule,
        })
    }
}

/// Checks that names are valid and unique for each owner. The owner is empty for objects without one.
pub(super) fn check_names<'a>(
    names: impl Iterator<Item = (&'a str, &'a String)>,
) -> Result<(), Violation> {
    let mut seen = BTreeSet::new();
    for (owner, name) in names {
        require(names::is_valid(name), name, "names are valid")?;
        require(
            seen.insert((owner, name)),
            name,
            "names are unique for each owner",
        )?;
    }
    Ok(())
}

pub(super) fn check_ownership(ownership: &Ownership, object: impl Debug) -> Result<(), Violation> {
    let Ownership {
        owner, shared_with, ..
    } = ownership;
    require(
        names::is_valid(owner) && shared_with.iter().all(|with| names::is_valid(with)),
        &object,
        "owner names are valid",
    )?;
    require(
        !shared_with.contains(owner),
        object,
        "objects are not shared with their own owner",
    )
}

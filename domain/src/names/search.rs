//! Search for one object by name, id or id prefix, and the refusals if there is none or more than one.

use std::{ops::RangeInclusive, sync::Arc};

use super::rules::MAX_NAME;
use crate::{
    ids::{
        BuildId, CertificateId, ImageId, LeaseId, MapId, OperationId, SnapshotId, TokenId, VmId,
        VolumeId,
    },
    kind::ObjectKind,
    owners::{Actor, Owned},
    response::Rejection,
};

/// Maximum number of matches listed for an ambiguous name.
pub(super) const LISTED: usize = 10;

/// Crockford's base32 alphabet, used in ULIDs.
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";

/// Characters in a ULID.
const ULID_LEN: usize = 26;

/// An id type that wraps a ULID's number.
pub(super) trait Ulid: Copy + Ord + std::fmt::Display {
    fn of(number: u128) -> Self;
}

macro_rules! ulids {
    ($($name:ident),*) => {$(
        impl Ulid for $name {
            fn of(number: u128) -> Self {
                Self(number)
            }
        }
    )*};
}

ulids!(
    ImageId,
    BuildId,
    VmId,
    SnapshotId,
    OperationId,
    TokenId,
    LeaseId,
    MapId,
    VolumeId,
    CertificateId
);

/// Finds an object among those that `by` may see. `OWNER/NAME` is exact. A name without an owner means the user's own
/// object, then an object of another owner. `named` returns all objects with a name, `within` those with ids in a
/// range.
///
/// A full id takes precedence over other owners' names. Otherwise an owner could hide an object by giving another
/// object its id as a name.
pub(super) fn find_owned<'a, I, T, N, F>(
    by: &Actor,
    text: &str,
    named: impl Fn(&str) -> N,
    within: impl FnOnce(RangeInclusive<I>) -> F,
) -> Result<&'a Arc<T>, Rejection>
where
    I: Ulid + 'a,
    T: Owned + 'a,
    N: Iterator<Item = &'a Arc<T>>,
    F: Iterator<Item = (&'a I, &'a Arc<T>)>,
{
    let is_seen = |one: &&'a Arc<T>| one.ownership().is_seen_by(by);
    if let (Some(owner), name) = split_owner(text) {
        let mut all = named(name).filter(is_seen);
        let found = all.find(|one| one.ownership().owner == owner);
        return found.ok_or_else(|| not_found(T::KIND, text));
    }

    let mut others = Vec::new();
    for one in named(text).filter(is_seen) {
        if one.ownership().owner == by.owner {
            return Ok(one);
        }
        others.push(one);
    }

    // A whole id takes precedence over the names of other owners. A prefix of an id does not.
    let is_whole_id = text.len() == ULID_LEN && prefix(text).is_some();
    if others.is_empty() || is_whole_id {
        let by_id = find_by_id(T::KIND, text, |range| {
            within(range).filter(|(_, one)| is_seen(one))
        });
        if by_id.is_ok() || others.is_empty() {
            return by_id;
        }
    }
    only_one(by, text, &others)
}

/// Returns the only element of `others`. Refuses if there are several.
fn only_one<'a, T: Owned>(
    by: &Actor,
    text: &str,
    others: &[&'a Arc<T>],
) -> Result<&'a Arc<T>, Rejection> {
    match others {
        [one] => Ok(one),
        _ => Err(Rejection::Ambiguous {
            kind: T::KIND,
            name: shorten(text),
            matches: others
                .iter()
                .take(LISTED)
                .map(|one| one.name_for(by))
                .collect(),
        }),
    }
}

/// Finds the only object whose id starts with `text`. `within` returns the objects with ids in a range.
pub(super) fn find_by_id<'a, I: Ulid + 'a, T, F: Iterator<Item = (&'a I, T)>>(
    kind: ObjectKind,
    text: &str,
    within: impl FnOnce(RangeInclusive<I>) -> F,
) -> Result<T, Rejection> {
    let Some(range) = prefix(text) else {
        return Err(not_found(kind, text));
    };
    let mut matches = within(I::of(*range.start())..=I::of(*range.end()));
    match (matches.next(), matches.next()) {
        (None, _) => Err(not_found(kind, text)),
        (Some((_, one)), None) => Ok(one),
        (Some((first, _)), Some((second, _))) => Err(Rejection::Ambiguous {
            kind,
            name: shorten(text),
            matches: [first, second]
                .into_iter()
                .chain(matches.map(|(id, _)| id))
                .take(LISTED)
                .map(|id| id.to_string())
                .collect(),
        }),
    }
}

/// The range of ULIDs that start with `text`. A full ULID gives a range of one.
fn prefix(text: &str) -> Option<RangeInclusive<u128>> {
    if text.is_empty() || text.len() > ULID_LEN {
        return None;
    }
    let mut first: u128 = 0;
    for byte in text.bytes() {
        let digit = ALPHABET
            .iter()
            .position(|&letter| letter == byte.to_ascii_uppercase())?;
        // 26 characters encode 130 bits, but a ULID has 128: the first character is at most 7. Larger values overflow
        // here.
        first = first.checked_mul(32)?.checked_add(digit as u128)?;
    }
    let free = 5 * (ULID_LEN - text.len()) as u32;
    // The shift would drop set bits and give the prefix of another id.
    if first.leading_zeros() < free {
        return None;
    }
    let low = first.checked_shl(free).unwrap_or(0);
    Some(low..=low | 1u128.checked_shl(free).map_or(u128::MAX, |size| size - 1))
}

/// Splits `OWNER/NAME`.
pub(super) fn split_owner(text: &str) -> (Option<&str>, &str) {
    match text.split_once('/') {
        Some((owner, name)) => (Some(owner), name),
        None => (None, text),
    }
}

/// A refusal because no object matches `text`.
pub(crate) fn not_found(kind: ObjectKind, text: &str) -> Rejection {
    Rejection::NotFound {
        kind,
        name: shorten(text),
    }
}

/// Truncates the searched text for use in an error message.
pub(super) fn shorten(text: &str) -> String {
    const LONGEST: usize = 2 * MAX_NAME + 1;
    if text.chars().count() <= LONGEST {
        return text.to_owned();
    }
    text.chars().take(LONGEST).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_covers_exactly_the_ids_that_start_with_it() {
        let id = VmId(0x0192_3456_789a_bcde_f012_3456_789a_bcde);
        let text = id.to_string();
        for len in 1..=ULID_LEN {
            let range = prefix(&text[..len].to_lowercase()).unwrap();
            assert!(range.contains(&id.0));
            assert!(VmId(*range.start()).to_string().starts_with(&text[..len]));
            assert!(VmId(*range.end()).to_string().starts_with(&text[..len]));
            if let Some(before) = range.start().checked_sub(1) {
                assert!(!VmId(before).to_string().starts_with(&text[..len]));
            }
        }
        assert_eq!(prefix(&text), Some(id.0..=id.0));
        assert_eq!(prefix("8"), None, "no ULID begins with more than 7");
        assert_eq!(prefix("7"), Some(7 << 125..=u128::MAX));
        assert_eq!(prefix("u"), None, "not in the alphabet");
    }
}

//! Serializes the fields of messages that `fpagent` prints as text. `generator/src/printed.rs` generates the callers.

use prost_types::Timestamp;
use serde::{Serialize, Serializer};

/// Writes a time in RFC 3339 format.
pub(crate) fn time<S: Serializer>(
    time: &Option<Timestamp>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    time.map(|time| time.to_string()).serialize(serializer)
}

/// Writes the word for a value of the enum `E`. A value of a newer agent counts as unset.
pub(crate) fn word<E, S>(value: &i32, serializer: S) -> Result<S::Ok, S::Error>
where
    E: TryFrom<i32> + Default + Serialize,
    S: Serializer,
{
    E::try_from(*value)
        .unwrap_or_default()
        .serialize(serializer)
}

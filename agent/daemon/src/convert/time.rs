//! Converts times.

use std::time::{Duration, UNIX_EPOCH};

use domain::Millis;
use prost_types::Timestamp;

/// Converts milliseconds since the Unix epoch to a timestamp.
pub fn timestamp(millis: Millis) -> Timestamp {
    Timestamp::from(UNIX_EPOCH + Duration::from_millis(millis))
}

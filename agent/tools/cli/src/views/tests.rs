//! Tests of what commands print, as JSON and as tables. Scripts depend on the JSON.

mod cluster;
mod fork;
mod group;
mod image;
mod node;
mod operation;
mod snapshot;
mod vm;
mod volume;

use prost_types::Timestamp;
use serde::Serialize;

use super::{TimeView, age};

const TIME: Timestamp = Timestamp {
    seconds: 1_700_000_000,
    nanos: 250_000_000,
};

/// Checks the names and values of all fields in the JSON, but not their order.
fn check_json(view: &impl Serialize, expected: &serde_json::Value) {
    assert_eq!(&serde_json::to_value(view).unwrap(), expected);
}

#[test]
fn an_age_is_zero_if_the_time_is_in_the_future() {
    assert_eq!(age(None::<TimeView>), "");
    let at = |time: &str| time.parse().ok().map(TimeView);
    assert!(age(at("2023-11-14T22:13:20Z")).ends_with('d'));
    assert_eq!(
        age(at("2999-01-01T00:00:00Z")),
        "0s",
        "a clock that is ahead"
    );
}

//! Converts messages of the API to what is printed. Scripts depend on the names of fields and on
//! the words for states.
//!
//! A message has a view only if it is printed with other fields, or with its fields in another order. The other
//! messages derive `Serialize` in `proto/generator/src/printed.rs`, which also generates the words for enums.

pub mod authority;
pub mod bench;
pub mod cluster;
pub mod copy;
pub mod device;
pub mod egress;
pub mod event;
pub mod fork;
pub mod group;
pub mod guest;
pub mod history;
pub mod image;
pub mod isolation;
pub mod layer;
pub mod lease;
pub mod map;
pub mod memory;
pub mod node;
pub mod operation;
pub mod owner;
pub mod resources;
pub mod snapshot;
pub mod space;
pub mod store;
mod summary;
pub mod template;
pub mod vm;
pub mod volume;

use std::{
    fmt,
    time::{SystemTime, UNIX_EPOCH},
};

use prost_types::Timestamp;
use proto::v1::SetKeepResponse;
use serde::{Serialize, Serializer};

/// A point in time, printed in RFC 3339 format.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TimeView(Timestamp);

impl fmt::Display for TimeView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<TimeView> for Timestamp {
    fn from(time: TimeView) -> Self {
        time.0
    }
}

impl Serialize for TimeView {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

pub fn time(timestamp: Option<Timestamp>) -> Option<TimeView> {
    timestamp.map(TimeView)
}

/// Returns a time as text, or an empty string.
pub fn time_text(time: Option<impl Into<Timestamp>>) -> String {
    time.map_or_else(String::new, |time| time.into().to_string())
}

/// Returns the time since `time`, for a table.
pub fn age(time: Option<impl Into<Timestamp>>) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_secs());
    time.map_or_else(String::new, |then| {
        units::show_seconds(now.saturating_sub(u64::try_from(then.into().seconds).unwrap_or(0)))
    })
}

/// Returns the time until `time`, for a table.
fn until(time: Option<impl Into<Timestamp>>) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |now| now.as_secs());
    time.map_or_else(String::new, |then| {
        units::show_seconds(
            u64::try_from(then.into().seconds)
                .unwrap_or(0)
                .saturating_sub(now),
        )
    })
}

/// Returns the remaining lifetime of an object, or the lease that keeps it, for a table.
fn kept(expires_at: Option<TimeView>, lease: &str) -> String {
    match (expires_at, lease) {
        (None, "") => String::new(),
        (None, lease) => lease.to_owned(),
        (end, _) => until(end),
    }
}

/// Returns the new lifetime of an object for table format.
pub fn kept_text(kept: &SetKeepResponse) -> String {
    match kept.expires_at {
        Some(end) => format!("kept until {end}"),
        None => "no end time is set".to_owned(),
    }
}

/// Rounds milliseconds to three decimals. More would be noise.
fn milliseconds(value: f64) -> f64 {
    (value * 1_000.0).round() / 1_000.0
}

/// Lists the places that have a copy. No node can have the name that stands for the store.
pub(crate) fn holders(nodes: &[String], in_store: bool) -> Vec<&str> {
    nodes
        .iter()
        .map(String::as_str)
        .chain(in_store.then_some("(store)"))
        .collect()
}

fn labels_text(labels: &std::collections::BTreeMap<String, String>) -> String {
    let labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
    list_cell(labels, ",")
}

fn list_cell(items: impl Iterator<Item = impl AsRef<str>>, separator: &str) -> String {
    let items: Vec<_> = items.map(|item| item.as_ref().to_owned()).collect();
    items.join(separator)
}

/// Returns the text of a value for a table, or an empty cell if there is no value.
fn cell<T>(value: &Option<T>, text: impl Fn(&T) -> String) -> String {
    value.as_ref().map_or_else(String::new, text)
}

/// Returns the text of a number for a table, or an empty cell for 0.
fn unless_zero<T: Default + PartialEq>(number: T, text: impl Fn(T) -> String) -> String {
    resources::stated(number).map_or_else(String::new, text)
}

#[cfg(test)]
mod tests;

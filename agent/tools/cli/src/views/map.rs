//! Maps that run in the cluster, as they are printed.

use client::map::result::ReduceView;
use proto::v1;
use serde::Serialize;

use super::{TimeView, age, time};
use crate::output::{Column, Row, column, wide};

/// A map.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MapView {
    pub id: String,
    pub name: String,
    pub owner: String,
    pub state: &'static str,
    pub reason: String,
    pub source: String,
    pub snapshot: String,
    pub command: Vec<String>,
    pub count: u32,
    pub done: u32,
    pub failed: u32,
    pub first_failure: String,
    pub repeated: u32,
    pub driver: String,
    pub drives: u64,
    pub waits_for: String,
    #[serde(flatten)]
    reduced: Option<ReduceView>,
    pub created_at: Option<TimeView>,
    pub ended_at: Option<TimeView>,
    pub expires_at: Option<TimeView>,
}

impl From<v1::Map> for MapView {
    fn from(map: v1::Map) -> Self {
        Self {
            state: map.state().word(),
            command: map
                .argv
                .iter()
                .map(|word| String::from_utf8_lossy(word).into_owned())
                .collect(),
            id: map.id,
            name: map.name,
            owner: map.owner,
            reason: map.reason,
            source: map.source,
            snapshot: map.snapshot,
            count: map.count,
            done: map.done,
            failed: map.failed,
            first_failure: map.first_failure,
            repeated: map.repeated,
            driver: map.driver,
            drives: map.drives,
            waits_for: map.waits_for,
            reduced: map.reduced.map(ReduceView::from),
            created_at: time(map.created_at),
            ended_at: time(map.ended_at),
            expires_at: time(map.expires_at),
        }
    }
}

impl MapView {
    /// Returns the name of the map, or its id if it has none.
    pub fn called(&self) -> &str {
        match self.name.as_str() {
            "" => &self.id,
            name => name,
        }
    }
}

impl Row for MapView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |map| map.id.clone()),
        column("NAME", |map| map.name.clone()),
        column("STATE", |map| map.state.to_owned()),
        column("DONE", |map| format!("{} of {}", map.done, map.count)),
        column("FAILED", |map| map.failed.to_string()),
        column("SOURCE", |map| map.source.clone()),
        column("DRIVER", |map| map.driver.clone()),
        column("AGE", |map| age(map.created_at)),
        wide("COMMAND", |map| map.command.join(" ")),
        wide("REASON", |map| match map.reason.as_str() {
            "" => map.waits_for.clone(),
            reason => reason.to_owned(),
        }),
    ];
    const MINOR: &'static [&'static str] = &["DRIVER", "SOURCE"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

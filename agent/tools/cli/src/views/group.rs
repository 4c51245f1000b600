//! Groups, and the results of their forks.

use proto::v1;
use serde::Serialize;

use super::{
    fork::{ChildView, duration_cell, error_cell},
    list_cell, milliseconds,
    snapshot::CaptureView,
};
use crate::output::{Column, Row, column, wide};

/// Returns the state that all members have, or how many of them run.
fn state_text(group: &v1::Group) -> String {
    let states: Vec<_> = group
        .members
        .iter()
        .map(|member| member.state().word())
        .collect();
    let first = states.first().copied().unwrap_or_default();
    match states.iter().filter(|state| **state == "running").count() {
        _ if states.iter().all(|state| *state == first) => first.to_owned(),
        running => format!("{running} of {} running", states.len()),
    }
}

impl Row for v1::Group {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |group| group.name.clone()),
        column("STATE", state_text),
        column("NODE", |group| group.node.clone()),
        column("MEMBERS", |group| {
            list_cell(group.members.iter().map(|member| &member.name), ",")
        }),
        wide("ID", |group| group.id.clone()),
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

impl Row for v1::GroupMember {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NUMBER", |member| member.number.to_string()),
        column("NAME", |member| member.name.clone()),
        column("STATE", |member| member.state().word().to_owned()),
        column("ADDRESS", |member| member.address.clone()),
        column("REASON", |member| member.reason.clone()),
        wide("ID", |member| member.id.clone()),
    ];
}

/// The result of a group's fork.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupForkView {
    pub operation: String,
    pub pause_ms: f64,
    pub members: Vec<CapturedView>,
    pub copies: Vec<CopyView>,
}

/// A captured member of the group.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CapturedView {
    pub name: String,
    pub operation: String,
    pub snapshot: String,
    pub pause_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capture: Option<CaptureView>,
}

/// A copy of the group.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyView {
    pub id: String,
    pub name: String,
    pub error: String,
    pub members: Vec<ChildView>,
}

impl From<v1::CapturedMember> for CapturedView {
    fn from(member: v1::CapturedMember) -> Self {
        Self {
            name: member.name,
            operation: member.operation,
            snapshot: member.snapshot,
            pause_ms: milliseconds(member.pause_ms),
            // Leave out the pause here, because `pause_ms` beside it has it.
            capture: member.capture.map(|report| CaptureView {
                pause_ms: None,
                ..report.into()
            }),
        }
    }
}

impl From<v1::GroupCopy> for CopyView {
    fn from(copy: v1::GroupCopy) -> Self {
        Self {
            id: copy.id,
            name: copy.name,
            error: copy.error,
            members: copy.members.into_iter().map(ChildView::from).collect(),
        }
    }
}

impl From<v1::ForkGroupResponse> for GroupForkView {
    fn from(fork: v1::ForkGroupResponse) -> Self {
        Self {
            operation: fork.operation,
            pause_ms: milliseconds(fork.pause_ms),
            members: fork.members.into_iter().map(CapturedView::from).collect(),
            copies: fork.copies.into_iter().map(CopyView::from).collect(),
        }
    }
}

impl GroupForkView {
    /// Returns the number of copies that failed.
    pub fn failed(&self) -> usize {
        let failed = self.copies.iter().filter(|copy| !copy.error.is_empty());
        failed.count()
    }

    /// Returns the reason of the first failed copy.
    pub fn why_failed(&self) -> Option<&str> {
        let mut errors = self.copies.iter().map(|copy| copy.error.as_str());
        errors.find(|error| !error.is_empty())
    }

    /// Returns a summary in one line.
    pub fn summary(&self) -> String {
        let running = self.copies.len() - self.failed();
        let pauses: Vec<String> = self
            .members
            .iter()
            .map(|member| format!("{} {:.1} ms", member.name, member.pause_ms))
            .collect();
        format!(
            "{running} of {} copies running; the group was paused for {:.1} ms ({})",
            self.copies.len(),
            self.pause_ms,
            pauses.join(", ")
        )
    }
}

impl CopyView {
    /// Returns the longest time of all members for a table, or nothing if the copy failed.
    fn slowest(&self, time_of: fn(&ChildView) -> f64) -> String {
        if !self.error.is_empty() {
            return String::new();
        }
        duration_cell(self.members.iter().map(time_of).fold(0.0, f64::max))
    }
}

impl Row for CopyView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |copy| copy.name.clone()),
        column("MEMBERS", |copy| {
            list_cell(copy.members.iter().map(|member| &member.name), ",")
        }),
        column("RUNNING", |copy| copy.slowest(|member| member.running_ms)),
        column("ERROR", |copy| error_cell(&copy.error, &copy.members)),
        wide("READY", |copy| copy.slowest(|member| member.ready_ms)),
        wide("ID", |copy| copy.id.clone()),
    ];
}

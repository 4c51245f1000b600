//! The result of a fork.

use proto::v1;
use serde::Serialize;

use super::{list_cell, milliseconds, snapshot::CaptureView};
use crate::output::{Column, Row, column, wide};

/// The result of a fork, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ForkView {
    pub operation: String,
    pub snapshot: String,
    pub pause_ms: f64,
    pub children: Vec<ChildView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub capture: Option<CaptureView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One of the forks.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ChildView {
    pub id: String,
    pub name: String,
    pub node: String,
    pub state: &'static str,
    pub running_ms: f64,
    pub ready_ms: f64,
    pub error: String,
    pub failed_steps: Vec<String>,
}

impl From<v1::ForkResponse> for ForkView {
    fn from(fork: v1::ForkResponse) -> Self {
        // Leave out the pause here, because `pause_ms` beside the children has it. A script must
        // not count it twice.
        let capture = fork.capture.map(|report| CaptureView {
            pause_ms: None,
            ..report.into()
        });
        Self {
            operation: fork.operation,
            snapshot: fork.snapshot,
            pause_ms: milliseconds(fork.pause_ms),
            children: fork.children.into_iter().map(ChildView::from).collect(),
            capture,
            warnings: fork.warnings,
        }
    }
}

impl From<v1::ForkedVm> for ChildView {
    fn from(child: v1::ForkedVm) -> Self {
        let state = child.state().word();
        Self {
            id: child.id,
            name: child.name,
            node: child.node,
            state,
            running_ms: milliseconds(child.running_ms),
            ready_ms: milliseconds(child.ready_ms),
            error: child.error,
            failed_steps: child.failed_steps,
        }
    }
}

impl ForkView {
    /// Returns the number of forks that failed.
    pub fn failed(&self) -> usize {
        self.children
            .iter()
            .filter(|child| !child.error.is_empty())
            .count()
    }

    /// Returns the reason of the first failed fork.
    pub fn why_failed(&self) -> Option<&str> {
        let mut errors = self.children.iter().map(|child| child.error.as_str());
        errors.find(|error| !error.is_empty())
    }

    /// Returns a summary in one line.
    pub fn summary(&self) -> String {
        let running = self.children.len() - self.failed();
        let slowest = self
            .children
            .iter()
            .filter(|child| child.error.is_empty())
            .map(|child| child.running_ms);
        let slowest = slowest.fold(0.0, f64::max);
        let mut text = match running {
            0 => format!("none of {} running", self.children.len()),
            _ if running == self.children.len() => {
                format!("{running} running after {slowest:.1} ms")
            }
            _ => format!(
                "{running} of {} running after {slowest:.1} ms",
                self.children.len()
            ),
        };

        let unready = self
            .children
            .iter()
            .filter(|child| child.error.is_empty() && !child.failed_steps.is_empty())
            .count();
        if unready > 0 {
            text.push_str(&format!("; steps failed in {unready}"));
        }

        if self.pause_ms > 0.0 {
            text.push_str(&format!(
                "; the parent was paused for {:.1} ms",
                self.pause_ms
            ));
        }
        if let Some(capture) = self
            .capture
            .as_ref()
            .filter(|capture| !capture.note.is_empty())
        {
            text.push_str(&format!(" ({})", capture.note));
        }
        text
    }
}

/// Returns milliseconds for a table, or nothing for a time that was not measured.
pub(super) fn duration_cell(ms: f64) -> String {
    if ms > 0.0 {
        format!("{ms:.1}ms")
    } else {
        String::new()
    }
}

impl Row for ChildView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |child| child.name.clone()),
        column("STATE", |child| child.state.to_owned()),
        column("NODE", |child| child.node.clone()),
        column("RUNNING", |child| duration_cell(child.running_ms)),
        column("ERROR", |child| error_cell(&child.error, [child])),
        wide("READY", |child| duration_cell(child.ready_ms)),
        wide("ID", |child| child.id.clone()),
    ];
}

/// Returns `error` for a table or, if there is none, the steps that have failed in `children`.
pub(super) fn error_cell<'a>(
    error: &str,
    children: impl IntoIterator<Item = &'a ChildView>,
) -> String {
    if !error.is_empty() {
        return error.to_owned();
    }
    let steps = children.into_iter().flat_map(|child| &child.failed_steps);
    list_cell(steps, "; ")
}

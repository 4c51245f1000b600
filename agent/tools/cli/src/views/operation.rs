//! Operations, as they are printed.

use proto::v1;
use serde::Serialize;

use super::{TimeView, age, time};
use crate::output::{Column, Row, column, wide};

/// An operation, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OperationView {
    pub id: String,
    pub owner: String,
    pub kind: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub purpose: String,
    pub state: &'static str,
    pub source: String,
    pub snapshot: String,
    pub vms: Vec<String>,
    pub node: String,
    pub created_at: Option<TimeView>,
    pub ended_at: Option<TimeView>,
    pub error: String,
    pub cancel_requested: bool,
    pub done: u32,
    pub total: u32,
    pub transfers: Vec<v1::Transfer>,
    pub to: String,
    pub pause_ms: f64,
    pub phases: Vec<PhaseView>,
}

/// The time that an operation has spent in one phase on one node.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PhaseView {
    pub node: String,
    pub name: String,
    pub duration_ms: f64,
    pub current: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub note: String,
}

impl From<v1::OperationPhase> for PhaseView {
    fn from(phase: v1::OperationPhase) -> Self {
        Self {
            node: phase.node,
            name: phase.name,
            duration_ms: (phase.duration_ms * 10.0).round() / 10.0,
            current: phase.current,
            note: phase.note,
        }
    }
}

/// Returns the text for table format.
fn transfer_text(transfer: &v1::Transfer) -> String {
    format!(
        "{} fetches {} of {}",
        transfer.node,
        units::show_size(transfer.done_bytes),
        units::show_size(transfer.total_bytes)
    )
}

impl From<v1::Operation> for OperationView {
    fn from(operation: v1::Operation) -> Self {
        let kind = operation.kind().word();
        let state = operation.state().word();
        Self {
            id: operation.id,
            owner: operation.owner,
            kind,
            purpose: operation.purpose,
            state,
            source: operation.source,
            snapshot: operation.snapshot,
            vms: operation.vms,
            node: operation.node,
            created_at: time(operation.created_at),
            ended_at: time(operation.ended_at),
            error: operation.error,
            cancel_requested: operation.cancel_requested,
            done: operation.done,
            total: operation.total,
            transfers: operation.transfers,
            to: operation.to,
            pause_ms: operation.pause_ms,
            phases: operation.phases.into_iter().map(PhaseView::from).collect(),
        }
    }
}

impl OperationView {
    /// Returns the reason of a failure, the pause of a moved VM, or the running transfers.
    pub(super) fn note(&self) -> String {
        if !self.error.is_empty() {
            return self.error.clone();
        }
        if self.pause_ms > 0.0 {
            return format!("paused for {:.1} ms", self.pause_ms);
        }
        let texts: Vec<String> = self.transfers.iter().map(transfer_text).collect();
        match (texts.is_empty(), self.to.as_str(), self.state) {
            (true, to, "open") if !to.is_empty() => format!("to {to}"),
            (true, ..) => self.purpose.clone(),
            _ => texts.join(", "),
        }
    }
}

impl Row for OperationView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |operation| operation.id.clone()),
        column("KIND", |operation| operation.kind.to_owned()),
        column("STATE", |operation| operation.state.to_owned()),
        column("DONE", |operation| {
            format!("{}/{}", operation.done, operation.total)
        }),
        column("NODE", |operation| operation.node.clone()),
        column("AGE", |operation| age(operation.created_at)),
        column("NOTE", Self::note),
        wide("SOURCE", |operation| operation.source.clone()),
        wide("SNAPSHOT", |operation| operation.snapshot.clone()),
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

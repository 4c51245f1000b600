//! Snapshots and the details of their capture.

use proto::v1;
use serde::Serialize;
use units::show_size;

use super::{TimeView, age, cell, holders, kept, milliseconds, resources::stated, time};
use crate::output::{Column, Row, column, wide};

/// A snapshot, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotView {
    pub id: String,
    pub name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tags: Vec<String>,
    pub owner: String,
    /// Present only for its owner and for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<v1::Sharing>,
    pub vm_hidden: bool,
    pub vm: String,
    pub vm_name: String,
    pub parent: String,
    pub nodes: Vec<String>,
    pub in_store: bool,
    pub single_copy: bool,
    pub state: &'static str,
    pub reason: String,
    pub safety: &'static str,
    pub created_at: Option<TimeView>,
    pub expires_at: Option<TimeView>,
    pub lease: String,
    pub base_bytes: u64,
    pub stream_bytes: u64,
    pub layer_bytes: u64,
    pub added_bytes: u64,
    pub freed_bytes: u64,
    pub dependents: Vec<String>,
    pub image: String,
    /// Absent in the answer of an older agent, like `memory_bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Absent if the size is fixed, like `max_memory_bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_bytes: Option<u64>,
    pub qemu_version: String,
    pub capture: Option<CaptureView>,
    pub warm: u32,
    pub ready: u32,
    /// Requested number of hosts; 0 if none was requested.
    pub replicas: u32,
    /// True if every host gets a copy, also one that joins later.
    pub all_nodes: bool,
    pub copies_on_disk: u32,
    pub copies: Vec<String>,
    /// True if the snapshot belongs to its VM's schedule.
    pub scheduled: bool,
}

/// Durations and sizes of a capture.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CaptureView {
    /// Absent if the surrounding object has the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause_ms: Option<f64>,
    pub agent_pause_ms: f64,
    pub ahead_ms: f64,
    pub stop_ms: f64,
    pub disk_ms: f64,
    pub devices_ms: f64,
    pub scan_ms: f64,
    pub copy_ms: f64,
    pub cont_ms: f64,
    pub write_ms: f64,
    pub rounds: u32,
    pub ahead_bytes: u64,
    pub paused_bytes: u64,
    pub new_base: bool,
    pub mode: &'static str,
    pub note: String,
}

impl From<v1::Snapshot> for SnapshotView {
    fn from(snapshot: v1::Snapshot) -> Self {
        let state = snapshot.state().word();
        let safety = snapshot.safety().word();
        Self {
            id: snapshot.id,
            name: snapshot.name,
            tags: snapshot.tags,
            owner: snapshot.owner,
            sharing: snapshot.sharing,
            vm_hidden: snapshot.vm_hidden,
            vm: snapshot.vm,
            vm_name: snapshot.vm_name,
            parent: snapshot.parent,
            nodes: snapshot.nodes,
            in_store: snapshot.in_store,
            single_copy: snapshot.single_copy,
            state,
            reason: snapshot.reason,
            safety,
            created_at: time(snapshot.created_at),
            expires_at: time(snapshot.expires_at),
            lease: snapshot.lease,
            base_bytes: snapshot.base_bytes,
            stream_bytes: snapshot.stream_bytes,
            layer_bytes: snapshot.layer_bytes,
            added_bytes: snapshot.added_bytes,
            freed_bytes: snapshot.freed_bytes,
            dependents: snapshot.dependents,
            image: snapshot.image,
            cpus: stated(snapshot.cpus),
            memory_bytes: stated(snapshot.memory_bytes),
            max_cpus: stated(snapshot.max_cpus),
            max_memory_bytes: stated(snapshot.max_memory_bytes),
            qemu_version: snapshot.qemu_version,
            capture: snapshot.capture.map(CaptureView::from),
            warm: snapshot.warm,
            ready: snapshot.ready,
            replicas: snapshot.replicas,
            all_nodes: snapshot.all_nodes,
            copies_on_disk: snapshot.copies_on_disk,
            copies: snapshot.copies,
            scheduled: snapshot.scheduled,
        }
    }
}

impl From<v1::CaptureReport> for CaptureView {
    fn from(report: v1::CaptureReport) -> Self {
        let mode = report.mode().word();
        Self {
            pause_ms: Some(milliseconds(report.pause_ms)),
            agent_pause_ms: milliseconds(report.agent_pause_ms),
            ahead_ms: milliseconds(report.ahead_ms),
            stop_ms: milliseconds(report.stop_ms),
            disk_ms: milliseconds(report.disk_ms),
            devices_ms: milliseconds(report.devices_ms),
            scan_ms: milliseconds(report.scan_ms),
            copy_ms: milliseconds(report.copy_ms),
            cont_ms: milliseconds(report.cont_ms),
            write_ms: milliseconds(report.write_ms),
            rounds: report.rounds,
            ahead_bytes: report.ahead_bytes,
            paused_bytes: report.paused_bytes,
            new_base: report.new_base,
            mode,
            note: report.note,
        }
    }
}

impl SnapshotView {
    /// Returns the number of copies on disks, with the requested number if there is one.
    fn copies(&self) -> String {
        let store = if self.in_store { "+store" } else { "" };
        match self.replicas {
            0 => format!("{}{store}", self.copies_on_disk),
            replicas => format!("{}/{replicas}{store}", self.copies_on_disk),
        }
    }
}

impl Row for SnapshotView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |snapshot| snapshot.id.clone()),
        column("NAME", |snapshot| match snapshot.tags.first() {
            Some(tag) if snapshot.name.is_empty() => tag.clone(),
            _ => snapshot.name.clone(),
        }),
        column("VM", |snapshot| snapshot.vm_name.clone()),
        column("STATE", |snapshot| snapshot.state.to_owned()),
        column("SAFETY", |snapshot| snapshot.safety.to_owned()),
        column("COPIES", Self::copies),
        column("NODES", |snapshot| {
            holders(&snapshot.nodes, snapshot.in_store).join(",")
        }),
        column("DEPENDENTS", |snapshot| {
            snapshot.dependents.len().to_string()
        }),
        column("AGE", |snapshot| age(snapshot.created_at)),
        wide("BASE", |snapshot| show_size(snapshot.base_bytes)),
        wide("STREAM", |snapshot| show_size(snapshot.stream_bytes)),
        wide("LAYER", |snapshot| show_size(snapshot.layer_bytes)),
        wide("PAUSE", |snapshot| {
            let pause = snapshot
                .capture
                .as_ref()
                .and_then(|capture| capture.pause_ms);
            cell(&pause, |pause| format!("{pause:.1}ms"))
        }),
        wide("PARENT", |snapshot| snapshot.parent.clone()),
        wide("IMAGE", |snapshot| snapshot.image.clone()),
        wide("QEMU", |snapshot| snapshot.qemu_version.clone()),
        wide("WARM", |snapshot| snapshot.warm.to_string()),
        wide("KEPT", |snapshot| {
            kept(snapshot.expires_at, &snapshot.lease)
        }),
        column("ADDED", |snapshot| show_size(snapshot.added_bytes)),
        column("FREES", |snapshot| show_size(snapshot.freed_bytes)),
    ];
    const MINOR: &'static [&'static str] = &[
        "ID",
        "DEPENDENTS",
        "NODES",
        "SAFETY",
        "VM",
        "COPIES",
        "FREES",
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

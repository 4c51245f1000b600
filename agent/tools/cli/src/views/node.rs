//! Nodes, as they are printed.

use std::collections::BTreeMap;

use proto::v1;
use serde::Serialize;
use units::show_size;

use super::{TimeView, age, cell, labels_text, time};
use crate::output::{Column, Row, column, wide};

/// A node, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeView {
    pub id: u64,
    pub name: String,
    pub address: String,
    pub state: &'static str,
    pub schedulable: bool,
    pub role: &'static str,
    pub leader: bool,
    pub ephemeral: bool,
    pub labels: BTreeMap<String, String>,
    pub created_at: Option<TimeView>,
    pub vms: u32,
    pub capacity: Option<CapacityView>,
    pub room: Option<v1::NodeRoom>,
    pub queued_requests: u32,
    pub drain: Option<DrainView>,
}

/// The progress of draining a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainView {
    pub since: Option<TimeView>,
    pub moving: Vec<String>,
    pub stays: Vec<v1::StayingVm>,
    pub snapshots: Vec<String>,
    pub images: Vec<String>,
    pub copy_problem: String,
    pub volumes: Vec<String>,
    pub host_volumes: Vec<String>,
    pub volume_problem: String,
    pub done: bool,
    pub suspends: bool,
}

impl From<v1::NodeDrain> for DrainView {
    fn from(drain: v1::NodeDrain) -> Self {
        Self {
            since: time(drain.since),
            moving: drain.moving,
            stays: drain.stays,
            snapshots: drain.snapshots,
            images: drain.images,
            copy_problem: drain.copy_problem,
            volumes: drain.volumes,
            host_volumes: drain.host_volumes,
            volume_problem: drain.volume_problem,
            done: drain.done,
            suspends: drain.suspends,
        }
    }
}

impl DrainView {
    /// Returns the lines for table format: what is still on the node, and why.
    pub fn lines(&self, node: &str) -> Vec<String> {
        let mut lines = Vec::new();
        if self.done && self.stays.is_empty() && self.suspends {
            lines.push(format!(
                "{node} is ready to be restarted: no VM runs there. They resume when its agent is back."
            ));
        } else if self.done
            && self.stays.is_empty()
            && self.copy_problem.is_empty()
            && self.volume_problem.is_empty()
        {
            lines.push(format!("{node} is drained: no VM is left there."));
        }
        for v1::StayingVm { vm, reason } in &self.stays {
            lines.push(format!("  stays: VM {vm}: {reason}"));
        }
        for (kind, names) in [
            ("snapshots", &self.snapshots),
            ("images", &self.images),
            ("volumes", &self.volumes),
            (
                "volumes that are directories of the host:",
                &self.host_volumes,
            ),
        ] {
            if !names.is_empty() && !self.suspends {
                lines.push(format!("  only there: {kind} {}", names.join(", ")));
            }
        }
        lines
    }
}

/// Resources and versions of a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CapacityView {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub qemu_version: String,
    pub accelerators: Vec<String>,
    pub agent_version: String,
    pub newest_version: u32,
    pub processor: String,
    pub problems: Vec<String>,
}

impl From<v1::Node> for NodeView {
    fn from(node: v1::Node) -> Self {
        let state = node.state().word();
        let role = node.role().word();
        Self {
            id: node.id,
            name: node.name,
            address: node.address,
            state,
            schedulable: node.schedulable,
            role,
            leader: node.leader,
            ephemeral: node.ephemeral,
            labels: node.labels.into_iter().collect(),
            created_at: time(node.created_at),
            vms: node.vms,
            capacity: node.capacity.map(CapacityView::from),
            room: node.room,
            queued_requests: node.queued_requests,
            drain: node.drain.map(DrainView::from),
        }
    }
}

impl From<v1::NodeCapacity> for CapacityView {
    fn from(capacity: v1::NodeCapacity) -> Self {
        Self {
            cpus: capacity.cpus,
            memory_bytes: capacity.memory_bytes,
            qemu_version: capacity.qemu_version,
            accelerators: capacity.accelerators,
            agent_version: capacity.agent_version,
            newest_version: capacity.newest_version,
            processor: capacity.processor,
            problems: capacity.problems,
        }
    }
}

/// Returns the lines for table format: what was lost with the node.
pub fn removal_lines(removed: &v1::DeleteNodeResponse) -> Vec<String> {
    let mut lines = vec![format!("{} was removed from the cluster.", removed.name)];
    for (kind, names) in [
        ("VMs", &removed.vms),
        ("snapshots", &removed.snapshots),
        ("images", &removed.images),
        ("volumes", &removed.volumes),
    ] {
        if !names.is_empty() {
            lines.push(format!("  given up: {kind} {}", names.join(", ")));
        }
    }
    if !removed.rolled_back_vms.is_empty() {
        let names = removed.rolled_back_vms.join(", ");
        lines.push(format!(
            "  suspended in their last state that has a copy: VMs {names}"
        ));
    }
    lines
}

/// Returns the lines for table format: what has become of the objects of a node that has left.
pub fn leave_lines(left: &v1::LeaveNodeResponse) -> Vec<String> {
    let mut lines = Vec::from_iter(left.removed.iter().flat_map(removal_lines));
    for (fate, names) in [
        ("moved", &left.moved_vms),
        ("suspended", &left.suspended_vms),
        ("stopped", &left.stopped_vms),
    ] {
        if !names.is_empty() {
            lines.push(format!("  {fate}: VMs {}", names.join(", ")));
        }
    }
    lines
}

impl Row for NodeView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |node| node.name.clone()),
        column("STATE", |node| node.state.to_owned()),
        column("ROLE", |node| {
            if node.ephemeral {
                "ephemeral"
            } else {
                node.role
            }
            .to_owned()
        }),
        column("LEADER", |node| yes_or_no(node.leader)),
        column("SCHEDULABLE", |node| yes_or_no(node.schedulable)),
        column("VMS", |node| node.vms.to_string()),
        column("ADDRESS", |node| node.address.clone()),
        column("AGE", |node| age(node.created_at)),
        wide("ID", |node| node.id.to_string()),
        wide("CPUS", |node| {
            cell(&node.capacity, |host| host.cpus.to_string())
        }),
        wide("MEMORY", |node| {
            cell(&node.capacity, |host| show_size(host.memory_bytes))
        }),
        wide("PROMISED", |node| {
            cell(&node.room, |room| show_size(room.promised_memory_bytes))
        }),
        wide("FREE", |node| {
            cell(&node.room, |room| show_size(room.free_memory_bytes))
        }),
        wide("DISK FREE", |node| {
            cell(&node.room, |room| show_size(room.free_disk_bytes))
        }),
        wide("QEMU", |node| {
            cell(&node.capacity, |host| host.qemu_version.clone())
        }),
        wide("ACCELERATORS", |node| {
            cell(&node.capacity, |host| host.accelerators.join(","))
        }),
        wide("AGENT", |node| {
            cell(&node.capacity, |host| host.agent_version.clone())
        }),
        wide("LABELS", |node| labels_text(&node.labels)),
    ];
    const MINOR: &'static [&'static str] = &["AGE", "ADDRESS"];
}

fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

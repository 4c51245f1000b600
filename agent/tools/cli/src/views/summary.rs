//! What `show` prints on a terminal: the facts that people look for, in groups.

use units::show_size as size;

use super::{
    TimeView, age, holders, kept, labels_text, node::NodeView, resources::size_text,
    snapshot::SnapshotView, time_text, volume::VolumeView,
};
use crate::output::{Group, Summary};

pub(super) fn when(time: Option<TimeView>) -> String {
    format!("{} ago, {}", age(time), time_text(time))
}

pub(super) fn joined<T>(items: impl IntoIterator<Item = T>, text: impl Fn(T) -> String) -> String {
    items.into_iter().map(text).collect::<Vec<_>>().join(", ")
}

pub(super) fn only_if(is_shown: bool, text: String) -> String {
    if is_shown { text } else { String::new() }
}

pub(super) fn copies_text(nodes: &[String], in_store: bool, is_single: bool) -> String {
    let places = holders(nodes, in_store);
    let warning = match places.len() {
        0 => "none",
        1 if is_single => " (the only copy)",
        _ if is_single => " (its image has only one copy)",
        _ => "",
    };
    places.join(", ") + warning
}

impl Summary for SnapshotView {
    fn groups(&self) -> Vec<Group> {
        let overview = Group::new(
            format!(
                "Snapshot {}: {}",
                if self.name.is_empty() {
                    &self.id
                } else {
                    &self.name
                },
                self.state
            ),
            [
                ("reason", self.reason.clone()),
                ("id", self.id.clone()),
                ("tags", self.tags.join(", ")),
                ("owner", self.owner.clone()),
                ("created", when(self.created_at)),
                ("kept", kept(self.expires_at, &self.lease)),
            ],
        );

        let origin = Group::new(
            "Origin",
            [
                ("image", self.image.clone()),
                ("VM", self.vm_name.clone()),
                ("snapshot", self.parent.clone()),
            ],
        );

        let storage = Group::new(
            "Storage",
            [
                (
                    "nodes",
                    copies_text(&self.nodes, self.in_store, self.single_copy),
                ),
                ("safety", self.safety.to_owned()),
                ("added", size(self.added_bytes)),
                ("frees", size(self.freed_bytes)),
                (
                    "replicas",
                    only_if(
                        self.replicas > 0,
                        format!("{} of {}", self.copies_on_disk, self.replicas),
                    ),
                ),
                ("copied to", only_if(self.all_nodes, "all nodes".to_owned())),
            ],
        );

        let forks = Group::new(
            "Forks",
            [
                ("size", size_text(self.cpus, self.memory_bytes)),
                ("maxima", size_text(self.max_cpus, self.max_memory_bytes)),
                ("dependents", self.dependents.len().to_string()),
                (
                    "ready",
                    only_if(self.ready + self.warm > 0, self.ready.to_string()),
                ),
            ],
        );

        vec![overview, origin, storage, forks]
    }
}

impl Summary for NodeView {
    fn groups(&self) -> Vec<Group> {
        let overview = Group::new(
            format!("Node {}: {}", self.name, self.state),
            [
                ("address", self.address.clone()),
                (
                    "role",
                    if self.leader { "leader" } else { self.role }.to_owned(),
                ),
                ("joined", when(self.created_at)),
                ("labels", labels_text(&self.labels)),
                (
                    "VMs",
                    format!(
                        "{}{}",
                        self.vms,
                        if self.schedulable {
                            ""
                        } else {
                            ", takes no new ones"
                        }
                    ),
                ),
            ],
        );

        let host = Group::new(
            "Host",
            self.capacity.iter().flat_map(|host| {
                [
                    ("CPUs", format!("{} ({})", host.cpus, host.processor)),
                    ("memory", size(host.memory_bytes)),
                    (
                        "QEMU",
                        format!("{} ({})", host.qemu_version, host.accelerators.join(", ")),
                    ),
                    ("agent", host.agent_version.clone()),
                    ("problems", host.problems.join("; ")),
                ]
            }),
        );

        let free = Group::new(
            "Free",
            self.room.iter().flat_map(|room| {
                [
                    ("memory", size(room.free_memory_bytes)),
                    ("disk", size(room.free_disk_bytes)),
                ]
            }),
        );

        let drain = Group::new(
            "Drain",
            self.drain.iter().flat_map(|drain| {
                [
                    ("since", when(drain.since)),
                    ("moving", drain.moving.join(", ")),
                    (
                        "staying",
                        joined(&drain.stays, |one| format!("{} ({})", one.vm, one.reason)),
                    ),
                    (
                        "only here",
                        [&drain.images[..], &drain.snapshots].concat().join(", "),
                    ),
                    ("cannot copy", drain.copy_problem.clone()),
                    ("volumes", drain.volumes.join(", ")),
                    ("cannot move", drain.volume_problem.clone()),
                    ("host directories", drain.host_volumes.join(", ")),
                ]
            }),
        );

        vec![overview, host, free, drain]
    }
}

impl Summary for VolumeView {
    fn groups(&self) -> Vec<Group> {
        let overview = Group::new(
            format!("Volume {}: {}", self.name, self.access()),
            [
                ("id", self.id.clone()),
                ("owner", self.owner.clone()),
                ("sharing", self.sharing_text()),
                ("created", when(self.created_at)),
                ("labels", labels_text(&self.labels)),
                ("VMs", self.vms_text()),
            ],
        );

        let storage = Group::new(
            "Storage",
            [
                ("location", self.place()),
                ("used", self.used_text()),
                ("size", joined(self.limit_bytes, size)),
            ],
        );

        vec![overview, storage]
    }
}

impl Summary for super::image::ImageView {}
impl Summary for super::layer::LayerView {}
impl Summary for super::map::MapView {}

impl Summary for super::operation::OperationView {
    fn groups(&self) -> Vec<Group> {
        let phases = self.phases.iter().map(|phase| {
            let so_far = if phase.current { " so far" } else { "" };
            let colon = if phase.note.is_empty() { "" } else { ": " };
            (
                phase.name.as_str(),
                format!(
                    "{:>9.1} ms on {}{so_far}{colon}{}",
                    phase.duration_ms, phase.node, phase.note
                ),
            )
        });
        vec![
            Group::new(
                format!("Operation {}: {}, {}", self.id, self.kind, self.state),
                [
                    ("note", self.note()),
                    ("owner", self.owner.clone()),
                    ("node", self.node.clone()),
                    ("created", when(self.created_at)),
                    ("done", format!("{} of {}", self.done, self.total)),
                    ("source", self.source.clone()),
                    ("snapshot", self.snapshot.clone()),
                ],
            ),
            Group::new("Phases", phases),
        ]
    }
}

impl Summary for super::owner::QuotaView {}

//! VMs, as they are printed.

use std::collections::BTreeMap;

use proto::v1;
use serde::Serialize;
use units::show_size as size;

use super::{
    TimeView, age, cell,
    guest::{NetworkView, network_text},
    kept, labels_text,
    resources::{rates_text, size_text, stated},
    summary::{copies_text, joined, only_if, when},
    time, unless_zero,
    volume::mount_text,
};
use crate::output::{Column, Group, Row, Summary, column, wide};

/// A VM, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VmView {
    pub id: String,
    pub name: String,
    pub owner: String,
    /// Present only for its owner and for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<v1::Sharing>,
    pub parent_hidden: bool,
    pub node: String,
    pub state: &'static str,
    pub reason: String,
    pub image: String,
    pub parent: String,
    pub parent_name: String,
    pub snapshot: String,
    pub pid: u32,
    pub memory_bytes: u64,
    pub cpus: u32,
    pub disk_bytes: u64,
    /// Absent if the size is fixed, like `max_memory_bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_cpus: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rates: Option<v1::Rates>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<v1::CheckpointPolicy>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<v1::VolumeMount>,
    pub accelerator: &'static str,
    /// Absent if the agent is too old to tell, like `isolation` and `nested`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub emulated: Option<bool>,
    /// What keeps the guest from its host, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nested: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub screen: Option<v1::ScreenSize>,
    pub cpu_model: String,
    pub machine: String,
    pub labels: BTreeMap<String, String>,
    pub created_at: Option<TimeView>,
    pub expires_at: Option<TimeView>,
    pub lease: String,
    pub generation: u64,
    pub power: &'static str,
    pub warnings: Vec<String>,
    pub limits: v1::Limits,
    pub memory_use: Option<v1::MemoryUse>,
    pub restart: &'static str,
    pub ending: Option<v1::Ending>,
    pub restarts: u32,
    pub next_start_at: Option<TimeView>,
    pub network: NetworkView,
    pub publish: Vec<u32>,
    pub self_fork: u32,
    pub unready: &'static str,
    pub settings: BTreeMap<String, String>,
    pub index: u32,
    pub count: u32,
    pub failed_steps: Vec<String>,
    pub guest: Option<v1::GuestInfo>,
    pub ports: Vec<v1::PublishedPort>,
    pub family: String,
    pub by_guest: bool,
    pub snapshots: Option<v1::SnapshotSchedule>,
    pub group: String,
    pub group_number: u32,
    pub group_address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<v1::LayerMount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub wanted_devices: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sleep_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed: Vec<u32>,
    pub ha: &'static str,
    pub restore_point: String,
    pub restore_point_at: Option<TimeView>,
    pub restored: Option<v1::Restored>,
    /// Present only for a suspended VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<v1::SuspendedCopies>,
}

fn ha_word(ha: v1::OnHostLoss) -> &'static str {
    match ha {
        v1::OnHostLoss::Unspecified | v1::OnHostLoss::Stay => "off",
        v1::OnHostLoss::Arming => "arming",
        v1::OnHostLoss::Restore => "restore",
    }
}

impl From<v1::Vm> for VmView {
    fn from(vm: v1::Vm) -> Self {
        let state = vm.state().word();
        let power = vm.power().word();
        let accelerator = vm.accelerator().word();
        let restart = vm.restart().word();
        let unready = vm.unready().word();
        let ha = ha_word(vm.on_host_loss());

        Self {
            id: vm.id,
            name: vm.name,
            owner: vm.owner,
            sharing: vm.sharing,
            parent_hidden: vm.parent_hidden,
            node: vm.node,
            state,
            reason: vm.reason,
            image: vm.image,
            parent: vm.parent,
            parent_name: vm.parent_name,
            snapshot: vm.snapshot,
            pid: vm.pid,
            memory_bytes: vm.memory_bytes,
            cpus: vm.cpus,
            disk_bytes: vm.disk_bytes,
            max_cpus: stated(vm.max_cpus),
            max_memory_bytes: stated(vm.max_memory_bytes),
            rates: vm.rates,
            checkpoints: vm.checkpoints,
            volumes: vm.volumes,
            accelerator,
            emulated: vm.emulated,
            isolation: vm.emulated.map(isolation_text),
            nested: vm.nested,
            screen: vm.screen,
            cpu_model: vm.cpu_model,
            machine: vm.machine,
            labels: vm.labels,
            created_at: time(vm.created_at),
            expires_at: time(vm.expires_at),
            lease: vm.lease,
            generation: vm.generation,
            power,
            warnings: vm.warnings,
            limits: vm.limits.unwrap_or_default(),
            memory_use: vm.memory_use,
            restart,
            ending: vm.ending,
            restarts: vm.restarts,
            next_start_at: time(vm.next_start_at),
            network: vm.network.unwrap_or_default().into(),
            publish: vm.publish,
            self_fork: vm.self_fork,
            unready,
            settings: vm.settings,
            index: vm.index,
            count: vm.count,
            failed_steps: vm.failed_steps,
            guest: vm.guest,
            ports: vm.ports,
            family: vm.family,
            by_guest: vm.by_guest,
            ha,
            restore_point: vm.restore_point,
            restore_point_at: time(vm.restore_point_at),
            restored: vm.restored,
            snapshots: vm.snapshots,
            group: vm.group,
            group_number: vm.group_number,
            group_address: vm.group_address,
            layers: vm.layers,
            wanted_devices: vm.wanted_devices,
            devices: vm.devices,
            sleep_after_ms: Some(vm.sleep_after_ms).filter(|time| *time != 0),
            exposed: vm.exposed,
            copies: vm.copies,
        }
    }
}

impl VmView {
    /// Returns what happens when the host is lost, and what happened at the last loss, for a table.
    fn ha_text(&self) -> String {
        let policy = match (self.ha, self.restore_point_at) {
            ("restore", None) => "restore, no snapshot yet".to_owned(),
            ("restore", at) => format!("restore, from {} ago", age(at)),
            ("off", _) => String::new(),
            (other, _) => other.to_owned(),
        };
        let last_loss = self.restored.as_ref().map(|restored| {
            let seconds = restored.lost_ms / 1000;
            format!(
                "restored after the loss of {}; {seconds} s were lost",
                restored.from
            )
        });
        let parts = [Some(policy).filter(|text| !text.is_empty()), last_loss];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

impl Row for VmView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |vm| vm.name.clone()),
        column("STATE", |vm| vm.state.to_owned()),
        column("NODE", |vm| vm.node.clone()),
        column("IMAGE", |vm| vm.image.clone()),
        column("CPUS", |vm| vm.cpus.to_string()),
        column("MEMORY", |vm| units::show_size(vm.memory_bytes)),
        column("PARENT", |vm| vm.parent_name.clone()),
        column("AGE", |vm| age(vm.created_at)),
        wide("ID", |vm| vm.id.clone()),
        wide("PID", |vm| unless_zero(vm.pid, |n| n.to_string())),
        wide("DISK", |vm| unless_zero(vm.disk_bytes, units::show_size)),
        wide("SNAPSHOT", |vm| vm.snapshot.clone()),
        wide("LABELS", |vm| labels_text(&vm.labels)),
        wide("RESTART", |vm| vm.restart.to_owned()),
        wide("RESTARTS", |vm| unless_zero(vm.restarts, |n| n.to_string())),
        wide("LAST END", |vm| cell(&vm.ending, end_text)),
        wide("NETWORK", |vm| network_text(&vm.network, &vm.publish)),
        wide("SELF-FORK", |vm| {
            unless_zero(vm.self_fork, |n| n.to_string())
        }),
        wide("PLACE", |vm| {
            unless_zero(vm.count, |count| format!("{} of {count}", vm.index))
        }),
        wide("SETTINGS", |vm| labels_text(&vm.settings)),
        wide("FAILED STEPS", |vm| vm.failed_steps.join("; ")),
        wide("KEPT", |vm| kept(vm.expires_at, &vm.lease)),
        wide("GROUP", |vm| vm.group.clone()),
        wide("HA", Self::ha_text),
        wide("REASON", |vm| vm.reason.clone()),
    ];
    const MINOR: &'static [&'static str] = &["IMAGE", "CPUS", "PARENT"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

/// Returns the cause of an end, with the guest's exit code if there is one.
fn end_text(ending: &v1::Ending) -> String {
    match ending.exit_code {
        Some(code) => format!("{} {code}", ending.cause().word()),
        None => ending.cause().word().to_owned(),
    }
}

fn isolation_text(is_emulated: bool) -> &'static str {
    if is_emulated {
        "none: software emulation is no security boundary"
    } else {
        "kvm"
    }
}

impl Summary for VmView {
    fn groups(&self) -> Vec<Group> {
        let Self {
            name,
            state,
            node,
            cpus,
            accelerator,
            machine,
            guest,
            ..
        } = self;

        let overview = Group::new(
            format!("VM {name}: {state} on {node}"),
            [
                ("reason", self.reason.clone()),
                ("id", self.id.clone()),
                ("owner", self.owner.clone()),
                ("created", when(self.created_at)),
                ("kept", kept(self.expires_at, &self.lease)),
                ("labels", labels_text(&self.labels)),
                (
                    "copies",
                    joined(&self.copies, |copies| {
                        copies_text(&copies.nodes, copies.in_store, copies.single_copy)
                    }),
                ),
                (
                    "last end",
                    joined(&self.ending, |end| {
                        format!("{} {}", end.cause().word(), end.detail)
                    }),
                ),
            ],
        );

        let origin = Group::new(
            "Origin",
            [
                ("image", self.image.clone()),
                ("forked from", self.parent_name.clone()),
                ("snapshot", self.snapshot.clone()),
                ("restore point", self.restore_point.clone()),
            ],
        );

        let hardware = Group::new(
            "Machine",
            [
                ("CPUs", format!("{cpus} ({accelerator}, {machine})")),
                ("isolation", self.isolation.unwrap_or_default().to_owned()),
                (
                    "nested",
                    only_if(
                        self.nested == Some(true),
                        "virtualization and performance counters, if the host has them".to_owned(),
                    ),
                ),
                (
                    "screen",
                    joined(&self.screen, |size| {
                        format!("{}x{}", size.width, size.height)
                    }),
                ),
                ("memory", size(self.memory_bytes)),
                (
                    "on the host",
                    joined(&self.memory_use, |used| {
                        format!(
                            "{} private, {} shared",
                            size(used.private_bytes),
                            size(used.shared_bytes)
                        )
                    }),
                ),
                ("maxima", size_text(self.max_cpus, self.max_memory_bytes)),
                ("disk", size(self.disk_bytes)),
                ("rate limits", joined(&self.rates, rates_text)),
                ("volumes", joined(&self.volumes, mount_text)),
                ("layers", joined(&self.layers, |mount| mount.path.clone())),
                ("devices", self.devices.join(", ")),
                (
                    "system",
                    joined(guest, |guest| format!("{} {}", guest.os, guest.kernel)),
                ),
            ],
        );

        let network = Group::new(
            "Network",
            [
                ("access", network_text(&self.network, &[])),
                ("group", format!("{} {}", self.group, self.group_address)),
                (
                    "published",
                    joined(&self.ports, |port| {
                        format!("{} at {}:{}", port.guest_port, port.address, port.port)
                    }),
                ),
                ("public", joined(&self.exposed, u32::to_string)),
            ],
        );

        let warnings = Group::new(
            "Warnings",
            self.warnings
                .iter()
                .chain(&self.failed_steps)
                .map(|text| ("", text.clone())),
        );

        vec![overview, origin, hardware, network, warnings]
    }
}

//! Commands for VMs, their layers and their devices.

use std::{collections::BTreeMap, sync::Arc};

use super::fields::{Attach, Candidate, Constraints, MountRequest, PowerAction, VmReport};
use crate::{
    egress::PolicyChange,
    ids::{NodeId, VmId},
    layout::layouts,
    model::{
        FirstBoot, HostDevice, Labels, Life, Mount, RateSettings, Schedule, Serving, Size, VmSpec,
    },
};

/// Creates a VM. `node` is the user's choice; without one, the planner chooses the least loaded suitable node (see
/// `state::placement`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateVm {
    pub id: VmId,
    pub name: String,
    pub image: String,
    pub node: Option<String>,
    pub constraints: Constraints,
    pub candidates: Vec<Candidate>,
    /// The requested specification. `apply` sets its image and attachments, sorts its ports, and replaces a disk size
    /// of 0 by that of the image.
    pub spec: VmSpec,
    pub labels: Labels,
    pub life: Life,
    pub schedule: Option<Schedule>,
    /// Whether the VM is restored on another node if its node is lost.
    pub ha: bool,
    /// The group to join. Created if the owner has no group of this name.
    pub group: Option<String>,
    /// Host ports that the user chose for published ports, by guest port.
    pub node_ports: BTreeMap<u16, u16>,
    /// What the guest gets when it boots for the first time. Requires an image that boots from its disk.
    pub first_boot: Option<FirstBoot>,
    pub attach: Attach,
    /// When the VM sleeps, and whether it is a sandbox.
    pub serving: Arc<Serving>,
    /// Changes the egress policy that follows from `spec`.
    pub egress: Option<PolicyChange>,
}

/// Changes a VM's desired power state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetPower {
    pub vm: String,
    pub action: PowerAction,
}

/// Deletes a VM. A running VM is deleted only with `force`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteVm {
    pub vm: String,
    pub force: bool,
}

/// Changes a VM's size and its rate limits. Fields with their default value leave the VM as it is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResizeVm {
    pub vm: String,
    pub disk_bytes: u64,
    pub size: Size,
    /// Only for a stopped VM.
    pub maxima: Size,
    pub rates: RateSettings,
}

/// Reports whether a guest has taken the size of its specification. Ignored unless the VM still has this `generation`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportSize {
    pub vm: VmId,
    pub generation: u64,
    /// The memory that the guest has kept instead; 0 if it has the size.
    pub kept_bytes: u64,
}

/// Changes the layers of a running or stopped VM. Answered with `Response::Vm`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetLayers {
    pub vm: String,
    pub to: Vec<MountRequest>,
}

/// Reports the result of a change of layers, or that a guest no longer uses a replaced layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportLayers {
    pub vm: VmId,
    /// The VM's boot.
    pub boot: u64,
    /// What the guest was asked to mount.
    pub mounts: BTreeMap<String, Mount>,
    /// The slots that the guest may still read.
    pub used: Vec<u32>,
    /// Why mounting failed; empty on success.
    pub problem: String,
}

/// Reports all devices of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportDevices {
    pub node: NodeId,
    pub all: Vec<HostDevice>,
}

/// Lets VMs use a device, or changes its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseDevice {
    pub node: String,
    pub address: String,
    pub name: String,
}

/// Returns a device that no VM has to its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReclaimDevice {
    pub node: String,
    pub address: String,
}

/// Reports the host ports that forward to a VM's published ports, by guest port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportPorts {
    pub vm: VmId,
    pub ports: BTreeMap<u16, u16>,
}

/// Reports the states of VMs as their node sees them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportVms {
    pub node: NodeId,
    pub reports: Vec<VmReport>,
}

/// Reports all failed setup steps of a VM. Used when steps fail after the fork was answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportSteps {
    pub vm: VmId,
    /// The boot that the report is about. Ignored if it is not the current one.
    pub boot: u64,
    pub failed: Vec<String>,
}

impl CreateVm {
    /// Creates the command for a VM with default settings. No node is online until `candidates` is set.
    pub fn new(id: VmId, name: &str, image: &str) -> Self {
        Self {
            id,
            name: name.to_owned(),
            image: image.to_owned(),
            node: None,
            constraints: Constraints::default(),
            candidates: Vec::new(),
            spec: VmSpec::default(),
            labels: Labels::new(),
            life: Life::Unbounded,
            schedule: None,
            ha: false,
            group: None,
            node_ports: BTreeMap::new(),
            first_boot: None,
            attach: Attach::default(),
            serving: Arc::default(),
            egress: None,
        }
    }
}

layouts! {
    struct CreateVm {
        id, name, image, node, constraints, candidates, spec, labels, life, schedule, ha, group, node_ports, first_boot,
        attach, serving;
        1: egress in "egress",
    }
    struct SetPower { vm, action }
    struct DeleteVm { vm, force }
    struct ResizeVm { vm, disk_bytes; 1: size in "sizes", 2: maxima in "sizes", 3: rates in "rates" }
    struct ReportSize { vm, generation, kept_bytes }
    struct SetLayers { vm, to }
    struct ReportLayers { vm, boot, mounts, used, problem }
    struct ReportDevices { node, all }
    struct ReleaseDevice { node, address, name }
    struct ReclaimDevice { node, address }
    struct ReportPorts { vm, ports }
    struct ReportVms { node, reports }
    struct ReportSteps { vm, boot, failed }
}

//! The specification of a VM: what a user chooses when creating it, and what its forks inherit.

use std::sync::Arc;

use super::{
    AppLayers, CheckpointLimits, DeviceRequest, Nested, Rates, Screen, Size, VolumeMounts,
};
use crate::{
    egress::{Policy, Scope},
    estimates::{memory_of_boot, memory_of_fork},
    ids::ImageId,
    layout::layouts,
};

/// How guest code is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Accelerator {
    /// The best accelerator of the host.
    Auto,
    Kvm,
    /// TCG, QEMU's software emulation.
    Tcg,
}

/// The QEMU machine types in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineModel {
    /// `microvm`: virtio-mmio devices, direct kernel boot.
    Microvm,
    /// `q35`: PCI devices, direct kernel boot.
    Q35,
}

/// A VM's specification. A fork inherits its parent's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmSpec {
    /// The image that provides the initial disk and the kernel.
    pub image: ImageId,
    /// Number of virtual processors that the guest may use now.
    pub cpus: u32,
    /// Memory that the guest may use now, in bytes.
    pub memory_bytes: u64,
    /// The size of the virtual hardware, within which `cpus` and `memory_bytes` change without a boot. `None` for a VM
    /// of a fixed size.
    pub maxima: Option<Size>,
    /// Disk size in bytes; 0 for no disk.
    pub disk_bytes: u64,
    /// The machine type.
    pub machine: MachineModel,
    pub accelerator: Accelerator,
    /// QEMU's CPU model. `None` selects the accelerator's best model.
    pub cpu_model: Option<String>,
    /// Whether the processor has nested virtualization and a PMU.
    pub nested: Nested,
    /// `None` for a VM without a screen, keyboard and pointer.
    pub screen: Option<Screen>,
    /// Appended to the image's kernel command line.
    pub cmdline: String,
    /// Resource limits of the QEMU process.
    pub limits: Limits,
    /// The VM's own rate limits. Use [`crate::State::rates_of`], which adds those of its owner.
    pub rates: Rates,
    /// Whether the VM is restarted after an unrequested end.
    pub restart: RestartPolicy,
    pub network: Network,
    /// The egress policy, if `network` alone cannot state it. Use [`Self::egress_policy`].
    pub egress: Option<Arc<Policy>>,
    /// Guest TCP ports that the node forwards to. Sorted, without duplicates, never 0.
    pub publish: Vec<u16>,
    /// How many living VMs of the family may have been forked by guests. 0 forbids guests to fork.
    pub self_fork: u32,
    /// What happens to a fork when one of its setup steps fails.
    pub unready: Unready,
    /// Layers, devices and volumes.
    pub attachments: Attachments,
    /// Whether the VM gets a snapshot after each step.
    pub checkpoints: CheckpointLimits,
}

impl Default for VmSpec {
    /// What `vm create` chooses for an image with a kernel. The image itself is not set.
    fn default() -> Self {
        Self {
            image: ImageId(0),
            cpus: 1,
            memory_bytes: 256 << 20,
            maxima: None,
            disk_bytes: 0,
            machine: MachineModel::Microvm,
            accelerator: Accelerator::Auto,
            cpu_model: None,
            nested: Nested::Unstated,
            screen: None,
            cmdline: String::new(),
            limits: Limits::default(),
            rates: Rates::default(),
            restart: RestartPolicy::default(),
            network: Network::default(),
            egress: None,
            publish: Vec::new(),
            self_fork: 0,
            unready: Unready::default(),
            attachments: Attachments::default(),
            checkpoints: CheckpointLimits::default(),
        }
    }
}

impl VmSpec {
    /// The present processors and memory.
    pub fn size(&self) -> Size {
        Size {
            cpus: self.cpus,
            memory_bytes: self.memory_bytes,
        }
    }

    pub(crate) fn set_size(&mut self, size: Size) {
        self.cpus = size.cpus;
        self.memory_bytes = size.memory_bytes;
    }

    /// Number of processors of the virtual hardware.
    pub fn max_cpus(&self) -> u32 {
        self.maxima.map_or(self.cpus, |maxima| maxima.cpus)
    }

    /// Memory of the virtual hardware in bytes.
    pub fn max_memory_bytes(&self) -> u64 {
        self.maxima
            .map_or(self.memory_bytes, |maxima| maxima.memory_bytes)
    }

    /// True if a guest of this specification can take the size of `other` without a boot.
    pub(crate) fn can_take_size_of(&self, other: &Self) -> bool {
        self.maxima == other.maxima && (self.maxima.is_some() || self.size() == other.size())
    }

    pub fn has_volumes(&self) -> bool {
        !self.attachments.volumes.is_empty()
    }

    /// The mounts by their paths, without those whose volume is [missing](super::VolumeMount::is_missing).
    pub fn present_volumes(&self) -> impl Iterator<Item = (&String, &super::VolumeMount)> {
        let mounts = self.attachments.volumes.iter();
        mounts.filter(|(_, mount)| !mount.is_missing)
    }

    /// The image and all layers: a node needs their files to run the VM.
    pub fn images(&self) -> impl Iterator<Item = ImageId> {
        let layers = self.attachments.layers.slots.values().copied();
        std::iter::once(self.image).chain(layers)
    }

    /// What the guest may connect to, as far as its owner's limit allows.
    pub fn egress_policy(&self) -> Arc<Policy> {
        self.egress.clone().unwrap_or_else(|| match self.network {
            Network::User { egress: true } => Policy::of(Scope::All).into(),
            _ => Arc::default(),
        })
    }

    /// Sets the egress policy of a VM with a network. `all` and `none` without rules keep the form that all agents
    /// read.
    pub fn set_egress_policy(&mut self, policy: Arc<Policy>) {
        if let Network::User { egress } = &mut self.network {
            *egress = *policy != Policy::of(Scope::None);
            self.egress =
                Some(policy).filter(|policy| *egress && **policy != Policy::of(Scope::All));
        }
    }

    /// Removes header rules that name another owner's secrets. They would send the secrets of `owner` to hosts that the
    /// other owner chose.
    pub(crate) fn for_owner(mut self, owner: &str) -> Self {
        if let Some(mut policy) = self
            .egress
            .take_if(|policy| !policy.headers.is_empty() && policy.secrets_of != owner)
        {
            let own = Arc::make_mut(&mut policy);
            own.headers.clear();
            own.secrets_of.clear();
            self.set_egress_policy(policy);
        }
        self
    }

    /// True if the VM needs devices of its host.
    pub fn has_devices(&self) -> bool {
        !self.attachments.devices.wanted.is_empty()
    }

    /// Estimated private memory of a fork whose stream has `stream_bytes`. A device needs a copy of every page.
    pub fn memory_of_fork(&self, stream_bytes: u64) -> u64 {
        if self.has_devices() {
            memory_of_boot(self.memory_bytes)
        } else {
            memory_of_fork(self.memory_bytes, stream_bytes)
        }
    }
}

/// The part of a specification in which a fork can differ from its parent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attachments {
    /// Application layers.
    pub layers: AppLayers,
    /// Devices of the host.
    pub devices: DeviceRequest,
    /// The volumes that the guest mounts. [`crate::State::volume_access`] says whether it may still use them.
    pub volumes: VolumeMounts,
}

/// What a guest gets from cloud-init when it boots for the first time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FirstBoot {
    /// Public SSH keys of the system's default user.
    pub ssh_keys: Vec<String>,
    /// Password of the default user, hashed for crypt(3). Empty for none.
    pub password: String,
    /// The user's own data for cloud-init. Empty for none.
    pub user_data: String,
    /// Whether Forky Pig's agent is installed in the guest.
    pub installs_agent: bool,
    /// Changes to the program of a container image.
    pub container: Option<ContainerSettings>,
}

/// What a VM runs instead of the defaults of its container image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerSettings {
    /// Variables to add or replace, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// Replaces the image's entry point and removes its command.
    pub entrypoint: Option<String>,
    /// Replaces the image's command, unless it is empty.
    pub command: Vec<String>,
}

/// A VM's network. Networks are never shared between VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// No network.
    None,
    /// A user-mode network: one per VM, which ends in the node's egress proxy.
    User {
        /// False if the guest may open no connection at all.
        egress: bool,
    },
}

impl Default for Network {
    fn default() -> Self {
        Self::User { egress: true }
    }
}

/// What happens to a fork when one of its setup steps fails. Setup steps give a fork its own identity (hostname, clock,
/// keys) and run its hooks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Unready {
    /// The fork runs anyway.
    #[default]
    Run,
    /// The fork is held paused.
    Hold,
}

/// Whether a VM is restarted after an unrequested end. A reboot requested by the guest is always carried out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RestartPolicy {
    /// The VM stays stopped.
    #[default]
    Never,
    /// The VM boots from its disk again, unless the guest powered off.
    OnFailure,
    /// The VM boots from its disk again, even if the guest powered off.
    Always,
}

/// Resource limits of a QEMU process, guest and emulation together. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Processor time in percent of one processor.
    pub cpu_percent: Option<u32>,
    /// Private memory in bytes. Memory shared with the VM's lineage does not count.
    pub memory_bytes: Option<u64>,
    /// Number of threads.
    pub pids: Option<u32>,
}

layouts! {
    enum Accelerator { 0: Auto, 1: Kvm, 2: Tcg }
    enum MachineModel { 0: Microvm, 1: Q35 }
    struct VmSpec {
        image, cpus, memory_bytes, disk_bytes, machine, accelerator, cpu_model, cmdline, limits, restart, network,
        publish, self_fork, unready;
        1: attachments in base, 2: egress in "egress", 3: maxima in "sizes", 4: rates in "rates",
        5: nested in "isolation", 6: screen in "screens", 7: checkpoints in "checkpoints",
    }
    struct Attachments { layers, devices; 1: volumes in "volumes" }
    struct FirstBoot { ssh_keys, password, user_data, installs_agent; 1: container in "container-settings" }
    struct ContainerSettings { env, entrypoint, command }
    enum Network { 0: None, 1: User { egress } }
    enum Unready { 0: Run, 1: Hold }
    enum RestartPolicy { 0: Never, 1: OnFailure, 2: Always }
    struct Limits { cpu_percent, memory_bytes, pids }
}

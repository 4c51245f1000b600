//! Usage and quotas of owners. Usage is counted with each change, so that reading it takes the same time for any number
//! of objects. The exception is the disk space of images and volumes, which is computed when it is needed.

use crate::{
    layout::layouts,
    model::{Power, RateSettings, Rates, Vm},
    problem::{Problem, Resource},
};

/// Resources used by an owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// VMs in any state.
    pub vms: u64,
    /// Virtual processors of running and paused VMs.
    pub cpus: u64,
    /// Guest memory of running and paused VMs, in bytes.
    pub memory_bytes: u64,
    /// Guest disk sizes of all VMs, in bytes.
    pub disk_bytes: u64,
    /// Snapshots, including those made for forks and suspended VMs.
    pub snapshots: u64,
    pub images: u64,
}

impl Usage {
    /// Resources used by a VM in its current state.
    pub fn of_vm(vm: &Vm) -> Self {
        let running = if vm.counts_as_running() {
            Self::of_running(vm)
        } else {
            Self::default()
        };
        Self {
            vms: 1,
            disk_bytes: vm.spec.disk_bytes,
            ..running
        }
    }

    /// Additional resources that a VM uses while it runs.
    pub fn of_running(vm: &Vm) -> Self {
        let size = vm.counted_size();
        Self {
            cpus: u64::from(size.cpus),
            memory_bytes: size.memory_bytes,
            ..Self::default()
        }
    }

    /// Resources used by a snapshot.
    pub fn of_snapshot() -> Self {
        Self {
            snapshots: 1,
            ..Self::default()
        }
    }

    /// Resources used by an image.
    pub fn of_image() -> Self {
        Self {
            images: 1,
            ..Self::default()
        }
    }

    /// Adds `more`.
    pub fn plus(self, more: Self) -> Self {
        self.with(more, u64::saturating_add)
    }

    /// Subtracts `less`.
    pub fn minus(self, less: Self) -> Self {
        self.with(less, u64::saturating_sub)
    }

    /// Multiplies by `count`.
    pub fn times(self, count: u32) -> Self {
        let count = u64::from(count);
        self.with(self, |one, _| one.saturating_mul(count))
    }

    fn with(self, other: Self, f: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            vms: f(self.vms, other.vms),
            cpus: f(self.cpus, other.cpus),
            memory_bytes: f(self.memory_bytes, other.memory_bytes),
            disk_bytes: f(self.disk_bytes, other.disk_bytes),
            snapshots: f(self.snapshots, other.snapshots),
            images: f(self.images, other.images),
        }
    }
}

/// Limits of an owner. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    /// See [`Usage::vms`].
    pub vms: Option<u64>,
    /// See [`Usage::cpus`].
    pub cpus: Option<u64>,
    /// See [`Usage::memory_bytes`].
    pub memory_bytes: Option<u64>,
    /// See [`Usage::disk_bytes`].
    pub disk_bytes: Option<u64>,
    /// See [`Usage::snapshots`].
    pub snapshots: Option<u64>,
    /// See [`Usage::images`].
    pub images: Option<u64>,
    /// See [`State::snapshot_bytes_of`].
    pub snapshot_bytes: Option<u64>,
    /// See [`State::image_bytes_of`].
    pub image_bytes: Option<u64>,
    /// Number of volumes.
    pub volumes: Option<u64>,
    /// See [`State::volume_bytes_of`].
    pub volume_bytes: Option<u64>,
    /// The rate limits of each of the owner's VMs. A VM can only have lower ones.
    pub rates: RateSettings,
}

impl Quota {
    /// Replaces the limits that `limits` contains.
    pub fn with(self, limits: Self) -> Self {
        Self {
            vms: limits.vms.or(self.vms),
            cpus: limits.cpus.or(self.cpus),
            memory_bytes: limits.memory_bytes.or(self.memory_bytes),
            disk_bytes: limits.disk_bytes.or(self.disk_bytes),
            snapshots: limits.snapshots.or(self.snapshots),
            images: limits.images.or(self.images),
            snapshot_bytes: limits.snapshot_bytes.or(self.snapshot_bytes),
            image_bytes: limits.image_bytes.or(self.image_bytes),
            volumes: limits.volumes.or(self.volumes),
            volume_bytes: limits.volume_bytes.or(self.volume_bytes),
            rates: Rates::from(self.rates).with(limits.rates).into(),
        }
    }

    /// Describes each limit that `more` would exceed, one line each. Resources that the request does not need are not
    /// checked: an owner above a limit can still do everything that needs no more of that resource.
    pub(super) fn exceeded(&self, used: Usage, more: Usage) -> Vec<Problem> {
        let resources = [
            (Resource::Vms, self.vms, used.vms, more.vms),
            (Resource::Cpus, self.cpus, used.cpus, more.cpus),
            (
                Resource::Memory,
                self.memory_bytes,
                used.memory_bytes,
                more.memory_bytes,
            ),
            (
                Resource::Disks,
                self.disk_bytes,
                used.disk_bytes,
                more.disk_bytes,
            ),
            (
                Resource::Snapshots,
                self.snapshots,
                used.snapshots,
                more.snapshots,
            ),
            (Resource::Images, self.images, used.images, more.images),
        ];

        resources
            .into_iter()
            .filter_map(|(resource, allowed, used, more)| over_limit(resource, allowed, used, more))
            .collect()
    }
}

/// Describes a limit if `more` would exceed it.
pub(super) fn over_limit(
    resource: Resource,
    allowed: Option<u64>,
    used: u64,
    more: u64,
) -> Option<Problem> {
    let allowed = allowed?;
    let is_over = more > 0 && used.saturating_add(more) > allowed;
    is_over.then_some(Problem::OverLimit {
        resource,
        used,
        allowed,
        more,
    })
}

impl Vm {
    /// True if the VM's processors and memory count as used: it should have a process, or is being set to a snapshot
    /// and will have one.
    pub fn counts_as_running(&self) -> bool {
        self.is_going_back || matches!(self.power, Power::Running | Power::Paused)
    }
}

layouts! {
    struct Quota {
        vms, cpus, memory_bytes, disk_bytes, snapshots, images;
        1: snapshot_bytes in "memory-layers", 2: image_bytes in "eviction", 3: volumes in "volumes",
        4: volume_bytes in "volumes", 5: rates in "rates",
    }
}

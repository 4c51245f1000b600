//! Says which VMs have weak isolation, and what the limits of their owners allow.

use crate::{
    cpu_model,
    model::{
        Accelerator, Allowance, Capacity, IsolationLimit, Nested, State, Vm, VmSource, VmSpec,
    },
    owners::{EVERYONE, LOCAL_OWNER},
};

impl VmSpec {
    /// False if the processor certainly has neither nested virtualization nor a PMU.
    pub fn may_nest(&self) -> bool {
        let is_restricted = self
            .cpu_model
            .as_deref()
            .is_some_and(cpu_model::is_restricted);
        self.nested != Nested::Off && !is_restricted
    }
}

impl Capacity {
    /// True if the node would emulate a VM that asks for `requested`.
    pub fn emulates(&self, requested: Accelerator) -> bool {
        match requested {
            Accelerator::Auto => self.accelerators.first() == Some(&Accelerator::Tcg),
            Accelerator::Kvm => false,
            Accelerator::Tcg => true,
        }
    }
}

impl State {
    /// When the new VMs of `owner` get nested virtualization and a PMU.
    pub fn nested_allowance(&self, owner: &str) -> Allowance {
        self.allowance(owner, |limit| limit.nested)
    }

    /// When the VMs of `owner` run in software emulation.
    pub fn emulation_allowance(&self, owner: &str) -> Allowance {
        self.allowance(owner, |limit| limit.emulation)
    }

    fn allowance(
        &self,
        owner: &str,
        part: impl Fn(&IsolationLimit) -> Option<Allowance>,
    ) -> Allowance {
        if let Some(own) = self.isolation_limits.get(owner).and_then(&part) {
            return own;
        }

        let default = self.isolation_limits.get(EVERYONE).and_then(&part);
        let default = default.unwrap_or(Allowance::Always);
        if owner == LOCAL_OWNER {
            // As with egress limits, the default forbids nothing to administrators.
            return default.min(Allowance::OnRequest);
        }
        default
    }

    /// True if a node had KVM at its last report. A node counts also while it is offline, cordoned or full.
    pub fn has_kvm_node(&self) -> bool {
        self.nodes
            .values()
            .filter_map(|node| node.capacity.as_ref())
            .any(|capacity| capacity.accelerators.contains(&Accelerator::Kvm))
    }

    /// True if a VM of `owner` that asks for `requested` may be emulated on a node that its request does not name.
    pub fn allows_emulation(&self, owner: &str, requested: Accelerator) -> bool {
        match self.emulation_allowance(owner) {
            Allowance::Always => true,
            Allowance::OnRequest => requested == Accelerator::Tcg || !self.has_kvm_node(),
            Allowance::Never => false,
        }
    }

    /// True if an administrator has chosen `--emulation always` for `owner`. A cluster without any limit allows emulation
    /// too, but nobody has asked for it.
    pub fn has_asked_for_emulation(&self, owner: &str) -> bool {
        let stated = |owner| self.isolation_limits.get(owner)?.emulation;
        stated(owner).or_else(|| stated(EVERYONE)) == Some(Allowance::Always)
    }

    /// True if a VM runs in software emulation, or would at its next start. Only its node knows for certain: a process
    /// keeps its accelerator when the VM moves, or when its host gains or loses KVM.
    pub fn is_emulated(&self, vm: &Vm) -> bool {
        let is_loaded = vm.own_bytes < vm.spec.memory_bytes;
        if is_loaded
            && let VmSource::Snapshot(source) = vm.source
            && let Some(snapshot) = self.snapshots.get(&source)
            && let Some(content) = &snapshot.content
        {
            return content.accelerator == Accelerator::Tcg;
        }

        self.nodes
            .get(&vm.node)
            .and_then(|node| node.capacity.as_ref())
            .is_some_and(|capacity| capacity.emulates(vm.spec.accelerator))
    }
}

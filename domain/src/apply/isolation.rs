//! Applies the limits on nested virtualization and emulation to new VMs and to placements.
//!
//! Nothing here has an effect without a limit, a request or a node's offer. All three need the feature `isolation`, so
//! older agents in the cluster decide alike.

use super::fields::invalid;
use crate::{
    compatible::PORTABLE_CPU,
    ids::NodeId,
    kind::ObjectKind,
    model::{
        Accelerator, Allowance, IsolationLimit, Nested, NestedOffer, Node, Snapshot, State, Vm,
        VmSpec,
    },
    names,
    owners::{EVERYONE, Owned as _},
    placement::Ineligible,
    problem::Problem,
    response::{Outcome, Rejection, Response},
};

pub(super) fn set_limit(state: &mut State, owner: &str, limit: IsolationLimit) -> Outcome {
    if owner != EVERYONE {
        names::check_owner("owner", owner)?;
    }
    if limit == IsolationLimit::default() {
        return remove_limit(state, owner);
    }

    let stored = state.isolation_limits.entry(owner.to_owned()).or_default();
    *stored = limit.or(*stored);
    Ok(Response::Done)
}

fn remove_limit(state: &mut State, owner: &str) -> Outcome {
    // Without a default, all owners would get the weakest isolation.
    if owner == EVERYONE {
        return Err(invalid("owner", Problem::DefaultIsolationStays));
    }
    state.isolation_limits.remove(owner);
    Ok(Response::Done)
}

/// Refuses a request for nested virtualization that cannot be met.
pub(super) fn check_request(state: &State, owner: &str, spec: &VmSpec) -> Result<(), Rejection> {
    if spec.nested != Nested::On {
        return Ok(());
    }
    if state.nested_allowance(owner) == Allowance::Never {
        let owner = owner.to_owned();
        return Err(invalid("nested", Problem::NestedForbidden { owner }));
    }
    if is_portable(spec) {
        return Err(invalid("nested", Problem::NestedNotPortable));
    }
    Ok(())
}

fn is_portable(spec: &VmSpec) -> bool {
    spec.cpu_model.as_deref() == Some(PORTABLE_CPU)
}

/// Decides about the processor of a VM that `owner` creates on `node`. The VM keeps it for all its boots.
pub(super) fn nested_of_new(state: &State, owner: &str, spec: &VmSpec, node: NodeId) -> Nested {
    if spec.nested != Nested::Unstated {
        return spec.nested;
    }

    let is_offered = state
        .nodes
        .get(&node)
        .is_some_and(|node| offer_of(node) == NestedOffer::Always);
    match state.nested_allowance(owner) {
        Allowance::Always => Nested::Unstated,
        Allowance::OnRequest if is_offered && !is_portable(spec) => Nested::On,
        Allowance::OnRequest | Allowance::Never => Nested::Off,
    }
}

fn offer_of(node: &Node) -> NestedOffer {
    let capacity = node.capacity.as_ref();
    capacity.map(|capacity| capacity.nested).unwrap_or_default()
}

/// Refuses to load a guest with the processor of `source` for an owner who may not have it. A running guest cannot lose
/// a feature of its processor.
pub(super) fn check_inherited(
    state: &State,
    owner: &str,
    source: &VmSpec,
) -> Result<(), Rejection> {
    if source.may_nest() && state.nested_allowance(owner) == Allowance::Never {
        let owner = owner.to_owned();
        return Err(invalid("source", Problem::InheritsNested { owner }));
    }
    Ok(())
}

/// Restricts the processor of a fork that boots its disk, if its owner may not have it.
pub(super) fn restrict_for_boot(state: &State, owner: &str, spec: &mut VmSpec) {
    if spec.may_nest() && state.nested_allowance(owner) == Allowance::Never {
        spec.nested = Nested::Off;
    }
}

/// Refuses a reset that would weaken a VM's isolation: the VM takes over the machine of the snapshot.
pub(super) fn check_reset(
    state: &State,
    vm: &Vm,
    snapshot: &Snapshot,
    boots_disk: bool,
) -> Result<(), Rejection> {
    let owner = &vm.ownership.owner;
    if !vm.spec.may_nest() {
        check_inherited(state, owner, &snapshot.spec)?;
    }

    let accelerator = match &snapshot.content {
        Some(content) if !boots_disk => content.accelerator,
        _ => snapshot.spec.accelerator,
    };
    if accelerator == Accelerator::Tcg
        && !state.is_emulated(vm)
        && !state.allows_emulation(owner, snapshot.spec.accelerator)
    {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Snapshot,
            name: snapshot.shown_name(),
            problem: Problem::ResetWouldEmulate,
        });
    }
    Ok(())
}

/// What the VMs of one request need of a node's isolation.
pub(super) struct IsolationDemand {
    /// The accelerator of the snapshot that the VMs load, or else the one that they ask for.
    accelerator: Accelerator,
    emulation: Emulation,
    needs_nested: bool,
}

/// Where the VMs of a request may be emulated.
#[derive(Clone, Copy)]
enum Emulation {
    Anywhere,
    /// On the node that the request names, if that node has no KVM.
    OnNamedNode,
    NotRequested,
    Forbidden,
}

impl IsolationDemand {
    /// For VMs of `owner` that boot. `names_node` is true if the user has chosen the node.
    pub(super) fn of_boot(state: &State, owner: &str, spec: &VmSpec, names_node: bool) -> Self {
        let emulation = if state.allows_emulation(owner, spec.accelerator) {
            Emulation::Anywhere
        } else if state.emulation_allowance(owner) == Allowance::Never {
            Emulation::Forbidden
        } else if names_node {
            Emulation::OnNamedNode
        } else {
            Emulation::NotRequested
        };
        Self {
            accelerator: spec.accelerator,
            emulation,
            needs_nested: spec.nested == Nested::On,
        }
    }

    /// For VMs that continue from memory that was captured under `accelerator`.
    pub(super) fn loading(self, accelerator: Accelerator) -> Self {
        Self {
            accelerator,
            ..self
        }
    }

    /// Why `node` must not take the VMs.
    pub(super) fn ineligible(&self, node: &Node) -> Option<Ineligible<'static>> {
        let capacity = node.capacity.as_ref()?;
        if !capacity.emulates(self.accelerator) {
            let lacks_nested = self.needs_nested && capacity.nested == NestedOffer::Unavailable;
            return lacks_nested.then_some(Ineligible::NoNested);
        }

        let has_kvm = !capacity.emulates(Accelerator::Auto);
        match self.emulation {
            Emulation::Anywhere => None,
            Emulation::Forbidden => Some(Ineligible::EmulationForbidden),
            // Whoever names a node with KVM expects KVM.
            Emulation::OnNamedNode | Emulation::NotRequested if has_kvm => {
                Some(Ineligible::EmulatedMemory)
            }
            Emulation::OnNamedNode => None,
            Emulation::NotRequested => Some(Ineligible::Emulates),
        }
    }
}

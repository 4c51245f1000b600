//! The source of a fork: a VM, which is captured first, or a snapshot.

use std::{collections::BTreeSet, sync::Arc};

use super::{placement, preconditions};
use crate::{
    CpuFeatures, Holding, Nested,
    command::{Candidate, ForkSource, Placing},
    copies,
    cpu_model::restricted_features,
    features::{RELEASE_0_8, SECOND_COPIES},
    ids::{NodeId, OperationId, SnapshotId, VmId},
    model::{Accelerator, Content, MachineModel, Millis, Snapshot, State, Vm, VmSource, VmSpec},
    names,
    owners::{Actor, Captured},
    problem::Problem,
    quotas::Usage,
    response::Rejection,
};

/// Name prefix for forks of an unnamed snapshot whose VM the user may not see.
const NAMELESS: &str = "fork";

/// The source of a fork's children.
pub(super) struct Origin {
    /// The VM to capture first. `None` if a snapshot is forked.
    pub(super) captured: Option<Arc<Vm>>,
    /// The snapshot that is forked. `None` if a VM is captured first.
    pub(super) existing: Option<SnapshotId>,
    parent: Captured,
    /// Default prefix for the children's names.
    pub(super) prefix: String,
    /// The children's specification.
    pub(super) spec: VmSpec,
    /// The memory of the guest that the children load.
    captured_memory_bytes: u64,
    family: Option<VmId>,
    lineage: VmId,
    /// The VM's node, or one of the nodes that hold the snapshot.
    pub(super) node: NodeId,
    /// All nodes that hold the source.
    holders: BTreeSet<NodeId>,
    /// The snapshot's content. `None` if the source is a VM.
    content: Option<Content>,
    /// True if the bucket has the snapshot, and no holder takes forks. `node` then means nothing.
    pub(super) is_from_bucket: bool,
}

impl Origin {
    /// A VM as the source. It is captured first.
    pub(super) fn of_vm(vm: Arc<Vm>) -> Self {
        Self {
            prefix: vm.name.clone(),
            existing: None,
            parent: Captured::of(&vm),
            spec: vm.spec.clone(),
            captured_memory_bytes: vm.spec.memory_bytes,
            family: vm.family,
            lineage: vm.lineage,
            node: vm.node,
            holders: BTreeSet::from([vm.node]),
            content: None,
            captured: Some(vm),
            is_from_bucket: false,
        }
    }

    /// The owners who have had a say in the source: that of the captured VM, and that of its snapshot.
    pub(super) fn owners(&self, state: &State) -> Vec<String> {
        let snapshot = self.existing.and_then(|id| state.snapshots.get(&id));
        let of_snapshot = snapshot.map(|snapshot| &snapshot.ownership.owner);
        [&self.parent.owner]
            .into_iter()
            .chain(of_snapshot)
            .cloned()
            .collect()
    }

    /// A VM that continues on another node: from `content`, or from a capture that is still to come.
    pub(super) fn of_moved(vm: Arc<Vm>, content: Option<&Content>) -> Self {
        Self {
            content: content.cloned(),
            ..Self::of_vm(vm)
        }
    }

    /// Lets the children load a [resized snapshot](crate::resized) of their size, if the user has one. They inherit
    /// everything else from the template.
    pub(super) fn prefer_resized(
        self,
        state: &State,
        by: &Actor,
        candidates: &[Candidate],
    ) -> Result<Self, Rejection> {
        let template = self.existing.and_then(|id| state.snapshots.get(&id));
        let Some(resized) = template.and_then(|template| {
            state.resized_for(template, &by.owner, self.spec.size(), candidates)
        }) else {
            return Ok(self);
        };

        Ok(Self {
            parent: self.parent,
            prefix: self.prefix,
            spec: self.spec,
            ..of_snapshot(state, by, resized, candidates)?
        })
    }

    /// True if the source outlives `node`.
    pub(super) fn exists_without(&self, state: &State, node: NodeId) -> bool {
        match self.existing {
            None => self.node != node,
            Some(id) => !state.is_stranded(Holding::Snapshot(id), |holder| holder != node),
        }
    }

    /// The snapshot that the children of `operation` load.
    pub(super) fn snapshot(&self, operation: OperationId) -> SnapshotId {
        self.existing.unwrap_or(operation.snapshot())
    }

    /// Forks cannot stay with a source that is only in the bucket.
    pub(super) fn placing<'a>(&self, requested: &'a Placing) -> &'a Placing {
        match requested {
            Placing::WithSource if self.is_from_bucket => &Placing::Near,
            other => other,
        }
    }

    /// Resources that `count` forks add to an owner's usage.
    pub(super) fn usage(&self, count: u32) -> Usage {
        let kept = match self.captured {
            Some(_) => Usage::of_snapshot(),
            None => Usage::default(),
        };
        let each = Usage {
            vms: 1,
            cpus: u64::from(self.spec.cpus),
            memory_bytes: self.spec.memory_bytes,
            disk_bytes: self.spec.disk_bytes,
            ..Usage::default()
        };
        each.times(count).plus(kept)
    }

    /// The template for the children: the first child, with the properties that all share.
    pub(super) fn first_child(&self, operation: OperationId, owner: &str, now: Millis) -> Vm {
        let id = operation.child(0);
        let name = self.prefix.clone();
        let source = VmSource::Snapshot(self.snapshot(operation));
        // A fork by another owner starts a new family. The original family's `self_fork` limit belongs to its owner.
        let family = match self.family {
            Some(_) if self.parent.owner != owner => Some(id),
            family => family,
        };
        Vm {
            parent: Some(self.parent.clone()),
            operation: Some(operation),
            family,
            lineage: self.lineage,
            ..Vm::new(
                id,
                name,
                owner,
                self.node,
                self.spec.clone().for_owner(owner),
                source,
                now,
            )
        }
    }

    /// The requirements for restoring the source. For a VM, they follow from how its node runs it.
    pub(super) fn moment(&self, state: &State) -> placement::SourceSnapshot<'_> {
        let capacity = state
            .nodes
            .get(&self.node)
            .and_then(|node| node.capacity.as_ref());
        let accelerator = match (self.spec.accelerator, capacity) {
            (Accelerator::Auto, Some(capacity)) => capacity.accelerators.first().copied(),
            (requested, _) => Some(requested),
        };
        let (accelerator, processor, qemu_version) = match (&self.content, capacity) {
            (Some(content), _) => (
                content.accelerator,
                content.processor.clone(),
                content.qemu_version.clone(),
            ),
            (None, Some(capacity)) => (
                accelerator.unwrap_or(Accelerator::Auto),
                capacity.processor.clone(),
                capacity.qemu_version.clone(),
            ),
            (None, None) => (Accelerator::Auto, String::new(), String::new()),
        };

        let cpu_features = match (&self.content, capacity) {
            (Some(content), _) => content.cpu_features.clone(),
            (None, Some(host)) if self.spec.nested == Nested::Off => {
                restricted_features(&host.cpu_features)
            }
            (None, Some(host)) => host.cpu_features.clone(),
            (None, None) => CpuFeatures::default(),
        };

        placement::SourceSnapshot {
            node: self.node,
            holders: &self.holders,
            lineage: self.lineage,
            spec: &self.spec,
            captured_memory_bytes: self.captured_memory_bytes,
            content: self.content.as_ref(),
            accelerator,
            processor,
            cpu_features,
            qemu_version,
            machine: match (&self.content, self.spec.machine) {
                (Some(content), _) => &content.machine,
                (None, MachineModel::Microvm) => "microvm",
                (None, MachineModel::Q35) => "pc-q35-",
            },
            version: state.version,
            cpu_model: placement::deciding_cpu_model(state, &self.spec),
        }
    }
}

/// Finds the source that a user has named.
pub(super) fn find(
    state: &State,
    by: &Actor,
    source: &ForkSource,
    candidates: &[Candidate],
) -> Result<Origin, Rejection> {
    match source {
        ForkSource::Vm(vm) => {
            let vm = Arc::clone(names::vm(state, by, vm)?);
            preconditions::check_capturable(state, &vm)?;
            Ok(Origin::of_vm(vm))
        }
        ForkSource::Snapshot { snapshot, vm } => {
            let snapshot = match vm {
                Some(vm) => names::snapshot_of(state, by, snapshot, Some(vm))?,
                None => names::snapshot(state, by, snapshot)?,
            };
            of_snapshot(state, by, snapshot, candidates)
        }
    }
}

/// The origin of forks of an existing snapshot. Refuses a snapshot that is incomplete or lost.
pub(super) fn of_snapshot(
    state: &State,
    by: &Actor,
    snapshot: &Snapshot,
    candidates: &[Candidate],
) -> Result<Origin, Rejection> {
    let Some(content) = &snapshot.content else {
        return Err(preconditions::wrong_snapshot_state(
            snapshot,
            Problem::CaptureIncomplete,
        ));
    };

    if snapshot.is_lost() {
        let reason = snapshot.lost.clone();
        return Err(preconditions::wrong_snapshot_state(
            snapshot,
            Problem::SnapshotLost { reason },
        ));
    }

    let mut online = snapshot
        .nodes
        .iter()
        .filter(|node| candidates.iter().any(|one| one.node == **node));
    // A second copy must not draw forks away from the node on which their relatives already have the memory.
    let lacks_relatives = |node: &&NodeId| {
        state.has_feature(RELEASE_0_8)
            && !(state.vms).has_line(**node, snapshot.lineage, snapshot.spec.memory_bytes)
    };
    let suitable = if state.has_feature(SECOND_COPIES) {
        online
            .clone()
            .filter(|node| takes_forks(state, **node, content))
            .min_by_key(lacks_relatives)
    } else {
        None
    };
    let node = suitable.or(online.next()).or(snapshot.nodes.first());

    // Use the VM's name only if the user may see the VM.
    let prefix = match (snapshot.vm.is_seen_by(state, by), &snapshot.name) {
        (true, _) => &snapshot.vm.name,
        (false, Some(name)) => name,
        (false, None) => NAMELESS,
    };
    Ok(Origin {
        prefix: prefix.to_owned(),
        captured: None,
        existing: Some(snapshot.id),
        parent: snapshot.vm.clone(),
        spec: snapshot.spec.clone(),
        captured_memory_bytes: snapshot.spec.memory_bytes,
        family: snapshot.family,
        lineage: snapshot.lineage,
        node: node.copied().unwrap_or_default(),
        is_from_bucket: snapshot.is_in_bucket && suitable.is_none(),
        holders: snapshot.nodes.clone(),
        content: Some(content.clone()),
    })
}

fn takes_forks(state: &State, node: NodeId, content: &Content) -> bool {
    state.nodes.get(&node).is_some_and(|node| {
        node.schedulable && copies::could_run(state.version, node, Some(content))
    })
}

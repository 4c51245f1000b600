//! Forks VMs and snapshots.

use std::sync::Arc;

use super::{
    boot_disk, capture, devices, egress, expiry,
    fields::{check_labels, invalid},
    isolation, layers,
    new_operation::{self, NewOperation, Target},
    origin::{self, Origin},
    placement::{self, PlacementRequest},
    rates, reassignment, resized, serving, settings, size, thinning, volume_mounts,
};
use crate::{
    MAX_CHILDREN, Tentative,
    auxiliary::TEMPORARY,
    command::{Fork, ForkSource, Placing},
    features::RELEASE_0_8,
    ids::{NodeId, OperationId},
    kind::ObjectKind,
    memory_of_boot,
    model::{
        CheckpointLimits, Content, Millis, OperationKind, OperationPurpose, Place, Power, Size,
        State, Trail, Vm,
    },
    names,
    owners::Actor,
    problem::{Problem, Resource},
    response::{Outcome, Rejection},
    version::SECOND,
};

/// A diff captures at most its two sides.
const DIFF_CAPTURES: u64 = 2;

pub(super) fn fork(state: &mut State, by: &Actor, now: Millis, command: &Fork) -> Outcome {
    let &Fork {
        operation, count, ..
    } = command;
    check_fields(state, by, now, command)?;
    let (mut origin, owner) = resolve_origin(state, by, command)?;

    let source = origin.moment(state);
    let demand = PlacementRequest {
        by,
        owner: &owner,
        labels: &command.labels,
        constraints: &command.constraints,
        candidates: &command.candidates,
        count,
    };
    let placing = origin.placing(&command.placing);
    let places = if command.boots_disk {
        boot_disk::place_booting(state, &origin, command.paused, placing, &demand)?
    } else {
        boot_disk::place_loading(state, &origin, placing, &demand)?
    };
    let warm = origin
        .existing
        .and_then(|id| state.warm_copy_for(command, id, &owner, &places));
    let names = child_names(
        state,
        &owner,
        command.name.as_deref(),
        &origin.prefix,
        count,
    )?;

    let template = Vm {
        own_bytes: source.own_bytes(),
        node_labels: placement::lasting_labels(state, &command.constraints),
        ..origin.first_child(operation, &owner, now)
    };
    let template = with_options(state, template, now, command)?;
    let purpose = match command.settings.get(TEMPORARY).map(String::as_str) {
        Some("diff") => Some(OperationPurpose::Diff),
        other => other.map(|_| OperationPurpose::Test),
    };
    match state.check_quota(&owner, origin.usage(count)) {
        Err(refusal) if purpose == Some(OperationPurpose::Diff) && may_exceed(state, &refusal) => {}
        checked => checked?,
    }

    let children = names.into_iter().zip(places);
    let children = children.map(|(name, node)| Vm {
        name,
        node,
        ..template.clone()
    });
    let mut children = Vec::from_iter(children);
    mark_tentative(state, by, command, &origin, &mut children);
    if let Some(warm) = warm {
        origin.existing = Some(warm);
        for child in &mut children {
            resized::change_source(child, warm);
        }
    }
    // Otherwise the first holder would have a part in every fork of a template.
    let source = origin.existing.and_then(|id| state.snapshots.get(&id));
    if state.has_feature(RELEASE_0_8)
        && source.is_some_and(|source| source.nodes.contains(&children[0].node))
    {
        origin.node = children[0].node;
    }

    let new = NewOperation {
        kind: OperationKind::Fork,
        owner,
        mode: command.mode,
        count,
        paused: command.paused,
        to: None,
        expires_at: command.expires_at,
        group: None,
    };
    let response = create_children(state, now, operation, &origin, children, new)?;
    if command.boots_disk {
        boot_disk::mark(state, operation);
    }
    if let Some(purpose) = purpose {
        new_operation::set_purpose(state, operation, purpose);
    }
    resized::note_use(state, now, origin.snapshot(operation));
    Ok(response)
}

/// True if only the number of snapshots stands in the way of a diff. Checkpoints fill that quota, and looking at a VM must not
/// thin them out, so the diff's captures may exceed it a little.
fn may_exceed(state: &State, refusal: &Rejection) -> bool {
    let is_slight = |problem: &Problem| matches!(*problem, Problem::OverLimit { resource: Resource::Snapshots, used, allowed, .. } if used < allowed.saturating_add(DIFF_CAPTURES));
    state.has_feature(RELEASE_0_8)
        && matches!(refusal, Rejection::OverQuota { exceeded, .. } if exceeded.iter().all(is_slight))
}

/// Lets other nodes take over children, unless the request names their node.
fn mark_tentative(state: &State, by: &Actor, command: &Fork, origin: &Origin, children: &mut [Vm]) {
    if matches!(command.placing, Placing::On(_)) {
        return;
    }

    let request = Arc::new(Tentative {
        by: by.clone(),
        apart_from: command.constraints.apart_from.clone(),
        spreads: command.placing == Placing::Spread,
    });
    for child in children {
        let has_files_elsewhere = origin.exists_without(state, child.node);
        child.tentative = reassignment::tentative(state, child, &request, has_files_elsewhere);
    }
}

/// Validates the fields of a fork that do not depend on its source.
fn check_fields(state: &State, by: &Actor, now: Millis, command: &Fork) -> Result<(), Rejection> {
    check_count(command.count)?;
    new_operation::check_id(state, command.operation, command.count)?;
    check_labels(&command.labels)?;
    placement::check(&command.constraints)?;
    settings::check(&command.settings)?;
    expiry::check(state, by, &by.owner, now, command.life)?;
    names::check_owner("owner", &by.owner)?;
    layers::check(&command.attach.mounts)?;
    devices::check(&command.attach)
}

/// Refuses a number of children that one fork cannot have.
pub(super) fn check_count(count: u32) -> Result<(), Rejection> {
    if !(1..=MAX_CHILDREN).contains(&count) {
        let problem = Problem::OutOfRange {
            min: 1,
            max: MAX_CHILDREN,
        };
        return Err(invalid("count", problem));
    }
    Ok(())
}

/// Finds the source, and applies the requested size, attachments, rates and egress policy to the children's specification.
/// Also returns the owner of the children.
fn resolve_origin(
    state: &State,
    by: &Actor,
    command: &Fork,
) -> Result<(Origin, String), Rejection> {
    let Fork {
        source,
        count,
        by_guest,
        attach,
        serving,
        egress: policy,
        candidates,
        ..
    } = command;

    let mut origin = origin::find(state, by, source, candidates)?;
    let source_owners = origin.owners(state);
    origin.spec.attachments.layers = layers::changed(state, by, &origin.spec, &attach.mounts)?;
    devices::request(&mut origin.spec, attach)?;

    size::check_resizable(state, &origin.spec)?;
    size::change_live(&mut origin.spec, command.size)?;
    if !command.boots_disk {
        origin = origin.prefer_resized(state, by, candidates)?;
    }
    if command.disk_bytes != 0 {
        size::grow_disk(&mut origin.spec, command.disk_bytes)?;
    }

    if *by_guest {
        check_guest_may_fork(state, &origin, *count)?;
    }
    // A fork requested by a guest belongs to the owner of the guest's VM.
    let owner = match (by_guest, &origin.captured) {
        (true, Some(vm)) => vm.ownership.owner.clone(),
        _ => by.owner.clone(),
    };

    if *by_guest && policy.is_some() {
        return Err(invalid("egress", Problem::GuestSetsEgress));
    }
    if *by_guest && (attach.volumes != Default::default() || command.rates != Default::default()) {
        return Err(invalid("source", Problem::GuestSetsRights));
    }

    if command.boots_disk {
        isolation::restrict_for_boot(state, &owner, &mut origin.spec);
    }
    isolation::check_inherited(state, &owner, &origin.spec)?;

    origin.spec = origin.spec.for_owner(&owner);
    if source_owners.iter().any(|other| *other != owner) {
        egress::narrow_foreign(state, &mut origin.spec);
        volume_mounts::restrict_foreign(state, &mut origin.spec);
    }
    origin.spec.rates = rates::changed(state, &owner, origin.spec.rates, command.rates)?;
    let inherited = origin.spec.attachments.volumes.clone();
    volume_mounts::choose(state, by, &owner, &mut origin.spec, &attach.volumes)?;
    if serving.sandbox.is_some() && attach.volumes.drops_inherited {
        volume_mounts::keep_paths(state, &mut origin.spec, inherited);
    }
    egress::choose(state, &owner, &mut origin.spec, policy.as_ref(), serving)?;
    Ok((origin, owner))
}

/// Applies and validates the options that all children of a fork have in common.
fn with_options(state: &State, child: Vm, now: Millis, command: &Fork) -> Result<Vm, Rejection> {
    let mut child = Vm {
        serving: Arc::clone(&command.serving),
        labels: command.labels.clone(),
        power: if command.paused {
            Power::Paused
        } else {
            Power::Running
        },
        settings: command.settings.clone(),
        by_guest: command.by_guest,
        has_secrets: command.has_secrets,
        secrets: Arc::clone(&command.secrets),
        life: command.life,
        is_resizing_fork: command.resizes_template,
        ..child
    };
    if let Some(limits) = command.checkpoints {
        thinning::check(limits)?;
        child.spec.checkpoints = limits;
    }
    if child.spec.checkpoints.is_on() && !command.boots_disk {
        child.trail = Some(Trail::to(child.source.snapshot()).into());
    }

    serving::check(&command.serving, &child)?;
    serving::begin(&mut child, now);
    resized::isolate(state, &mut child);
    Ok(child)
}

/// Refuses a fork requested by a guest unless it forks its own VM, is allowed to, and stays within the family's limit.
fn check_guest_may_fork(state: &State, origin: &Origin, count: u32) -> Result<(), Rejection> {
    let Some(vm) = &origin.captured else {
        return Err(invalid("source", Problem::NotOwnVm));
    };
    let Some(family) = vm.family else {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Vm,
            name: vm.name.clone(),
            problem: Problem::SelfForkForbidden,
        });
    };
    let alive = state
        .vms
        .values()
        .filter(|member| member.family == Some(family) && member.takes_a_place())
        .count();
    let most = vm.spec.self_fork;
    if alive as u64 + u64::from(count) > u64::from(most) {
        let room = u64::from(most).saturating_sub(alive as u64);
        return Err(Rejection::NoCapacity {
            short: count - (room as u32).min(count),
            wanted: count,
            reasons: vec![Problem::FamilyFull {
                vm: vm.name.clone(),
                max: most,
                alive,
                count,
            }],
        });
    }
    Ok(())
}

/// Starts a validated fork. `children` are the VMs to create, in order. Their ids and places are assigned here.
pub(super) fn create_children(
    state: &mut State,
    now: Millis,
    operation: OperationId,
    origin: &Origin,
    children: Vec<Vm>,
    new: NewOperation,
) -> Outcome {
    if let Some(vm) = &origin.captured {
        capture::add_snapshot(state, now, operation, vm, &new.owner, None);
    }
    let node = match children.first() {
        Some(child) if origin.is_from_bucket => child.node,
        _ => origin.node,
    };
    let count = children.len() as u32;
    for (index, child) in (0..count).zip(children) {
        let id = operation.child(index);
        let place = Some(Place { index, count });
        state.vms.insert(id, Arc::new(Vm { id, place, ..child }));
    }
    let target = Target {
        vm: origin.captured.as_ref().map(|vm| vm.id),
        snapshot: origin.snapshot(operation),
        node,
    };
    new_operation::begin(state, now, operation, target, new)
}

/// Names for a fork's children. A single child gets the requested name; several get it as a prefix, with numbers.
/// Without a requested name, the prefix is the parent's name, followed by the next free numbers.
fn child_names(
    state: &State,
    owner: &str,
    requested: Option<&str>,
    parent: &str,
    count: u32,
) -> Result<Vec<String>, Rejection> {
    let names = match requested {
        Some(name) => requested_names(state, owner, name, count)?,
        None => next_free_names(state, owner, parent, count),
    };
    check_names(&names)?;
    Ok(names)
}

/// `name` for one child, or `name-1` to `name-COUNT`. Refuses if one of these is taken.
fn requested_names(
    state: &State,
    owner: &str,
    name: &str,
    count: u32,
) -> Result<Vec<String>, Rejection> {
    names::check_name("name", name)?;
    let names: Vec<String> = match count {
        1 => vec![name.to_owned()],
        _ => (1..=count)
            .map(|number| format!("{name}-{number}"))
            .collect(),
    };
    if let Some(name) = names
        .iter()
        .find(|name| state.vms.named(owner, name).is_some())
    {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Vm,
            name: name.clone(),
        });
    }
    Ok(names)
}

/// The parent's name with the lowest `count` numbers that are free.
fn next_free_names(state: &State, owner: &str, parent: &str, count: u32) -> Vec<String> {
    let parent = match state.version {
        ..SECOND => parent,
        _ => shorten(parent),
    };
    let mut taken = state.vms.numbers_of(owner, parent).peekable();
    (1u32..)
        .filter(|number| taken.next_if_eq(number).is_none())
        .map(|number| format!("{parent}-{number}"))
        .take(count as usize)
        .collect()
}

/// Truncates a parent's name to leave room for a child's number.
fn shorten(parent: &str) -> &str {
    const LONGEST: usize = names::MAX_NAME - "-99999".len();
    // Names are ASCII, so every index is a character boundary.
    parent.get(..LONGEST).unwrap_or(parent)
}

/// Refuses generated names that are too long.
pub(super) fn check_names(all: &[String]) -> Result<(), Rejection> {
    if let Some(name) = all.iter().find(|name| !names::is_valid(name)) {
        let problem = Problem::GeneratedNameTooLong {
            name: name.clone(),
            max: names::MAX_NAME,
        };
        return Err(invalid("name", problem));
    }
    Ok(())
}

/// Predicts on which nodes the children of a fork would be placed now. Later forks may be placed elsewhere.
pub fn places_of_fork(
    state: &State,
    source: &ForkSource,
    size: Size,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let mut origin = origin::find(state, demand.by, source, demand.candidates)?;
    size::change_live(&mut origin.spec, size)?;
    let origin = origin.prefer_resized(state, demand.by, demand.candidates)?;
    boot_disk::place_loading(state, &origin, origin.placing(placing), demand)
}

/// The private memory that placement counts for all children of a fork, in bytes.
pub fn memory_of_children(state: &State, by: &Actor, command: &Fork) -> Result<u64, Rejection> {
    let mut origin = origin::find(state, by, &command.source, &[])?;
    size::change_live(&mut origin.spec, command.size)?;

    let each = if command.boots_disk {
        memory_of_boot(origin.spec.memory_bytes)
    } else {
        origin.moment(state).own_bytes()
    };
    Ok(each.saturating_mul(command.count.into()))
}

impl State {
    /// The limits for checkpoints that forks of `source` inherit. The default if there is no such source.
    pub fn inherited_checkpoints(&self, by: &Actor, source: &ForkSource) -> CheckpointLimits {
        let origin = origin::find(self, by, source, &[]);
        origin.map_or_else(|_| Default::default(), |origin| origin.spec.checkpoints)
    }
}

/// Nodes among the candidates where a VM can continue, best first. `content` is the snapshot that it continues from, or
/// `None` if it will be captured first.
pub(super) fn place_of_moved(
    state: &State,
    vm: &Arc<Vm>,
    content: Option<&Content>,
    placing: &Placing,
    demand: &PlacementRequest<'_>,
) -> Result<Vec<NodeId>, Rejection> {
    let origin = Origin::of_moved(Arc::clone(vm), content);
    placement::of_forks(state, &origin.moment(state), placing, demand)
}

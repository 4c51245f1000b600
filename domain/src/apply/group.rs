//! Groups: VMs that share a network and are forked together, at the same instant.
//!
//! A group exists only through its members ([`InGroup`]): it starts with the first and ends with the last. Forking a
//! group creates one operation for each member. One log entry starts all of them, one reports all captures and one
//! reports all children; if one operation fails, all fail.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    egress, expiry,
    fields::invalid,
    fork,
    group_places::{check_together, members},
    isolation,
    new_operation::{self, NewOperation},
    operation::{self, others},
    origin::Origin,
    placement::{self, PlacementRequest},
    preconditions, schedule, vm, volume_mounts,
};
use crate::{
    MAX_MEMBERS,
    command::{Constraints, ForkGroup, Placing},
    features::GROUP_HISTORY,
    ids::{NodeId, OperationId, VmId},
    kind::ObjectKind,
    model::{
        ChildResult, Content, Image, InGroup, Labels, Millis, OperationKind, Phase, Power, State,
        Trail, Vm, VmSpec,
    },
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

impl State {
    /// True for a member of a group, if its [incarnation](Vm::incarnation) is counted.
    pub fn is_counted_member(&self, vm: VmId) -> bool {
        self.has_feature(GROUP_HISTORY) && self.vms.get(&vm).is_some_and(|vm| vm.group.is_some())
    }
}

/// The membership of a new VM.
pub(super) struct Joined {
    pub(super) group: InGroup,
    /// The node of the other members. `None` for the first member.
    pub(super) node: Option<NodeId>,
}

/// Adds a VM to the owner's group `name`. If there is none, the VM starts the group.
pub(super) fn join(state: &State, by: &Actor, name: &str, vm: VmId) -> Result<Joined, Rejection> {
    let members = members(state, &by.owner, name);
    let taken: BTreeSet<u32> = members.iter().map(|(group, _)| group.number).collect();
    let free = (1..=MAX_MEMBERS).find(|number| !taken.contains(number));
    let number = free.ok_or_else(|| Rejection::WrongState {
        kind: ObjectKind::Group,
        name: name.to_owned(),
        problem: Problem::GroupFull { max: MAX_MEMBERS },
    })?;
    let first = members.first();
    if let Some((_, member)) = first {
        check_together(state, member)?;
    }
    Ok(Joined {
        group: InGroup {
            id: first.map_or(vm, |(group, _)| group.id),
            name: name.to_owned(),
            number,
        },
        node: first.map(|(_, vm)| vm.node),
    })
}

/// Checks that a new member can be placed on `with`, the node of the other members, and returns that node.
pub(super) fn beside(
    state: &State,
    demand: &PlacementRequest<'_>,
    requested_node: Option<&str>,
    with: NodeId,
    spec: &VmSpec,
    image: &Image,
) -> Result<NodeId, Rejection> {
    let node = state.nodes.get(&with);
    let name = node.map_or_else(|| with.to_string(), |node| node.name.clone());
    if let Some(requested_node) = requested_node
        && names::node(state, requested_node)?.id != with
    {
        let problem = Problem::GroupOnOtherNode { node: name };
        return Err(invalid("node", problem));
    }
    match requested_node {
        Some(_) => placement::of_vm(state, demand, Some(&name), spec, image),
        None => placement::of_bound_vm(state, demand, &name, spec, image),
    }
}

pub(super) fn fork(state: &mut State, by: &Actor, now: Millis, command: &ForkGroup) -> Outcome {
    let ForkGroup {
        group, count, name, ..
    } = command;
    fork::check_count(*count)?;
    if let Some(name) = name {
        names::check_name("name", name)?;
    }
    names::check_owner("owner", &by.owner)?;
    expiry::check(state, by, &by.owner, now, command.life)?;

    let members: Vec<Arc<Vm>> = names::group(state, by, group)?
        .into_iter()
        .map(Arc::clone)
        .collect();
    let found = members.first().and_then(|vm| vm.group.clone());
    let group = found.ok_or_else(|| names::not_found(ObjectKind::Group, group))?;
    let copies = copies(state, &by.owner, &group, &members, name.as_deref(), *count)?;

    // The check for a single member would count the copies of the others as used.
    if state.has_feature(GROUP_HISTORY) {
        let usages = members
            .iter()
            .map(|member| Origin::of_vm(Arc::clone(member)).usage(*count));
        state.check_quota(&by.owner, usages.fold(Usage::default(), Usage::plus))?;
    }

    // Works on a copy of the state, for two reasons: each member sees the resources taken by the members before it, and
    // a refusal leaves the state unchanged.
    let mut next = state.clone();
    for (part, member) in (0..).zip(&members) {
        let id = command.operation.part(part);
        fork_member(&mut next, by, now, command, id, member, &copies)?;
    }
    *state = next;
    Ok(Response::Operation(command.operation))
}

/// Starts the operation `id`, which forks one member into each copy of the group.
fn fork_member(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &ForkGroup,
    id: OperationId,
    member: &Arc<Vm>,
    copies: &[CopyOf],
) -> Outcome {
    let ForkGroup {
        operation,
        count,
        mode,
        candidates,
        expires_at,
        ..
    } = command;
    new_operation::check_id(state, id, *count)?;
    preconditions::check_capturable(state, member)?;
    isolation::check_inherited(state, &by.owner, &member.spec)?;

    let mut origin = Origin::of_vm(Arc::clone(member));
    if member.ownership.owner != by.owner {
        egress::narrow_foreign(state, &mut origin.spec);
        volume_mounts::restrict_foreign(state, &mut origin.spec);
    }
    volume_mounts::inherit(state, &by.owner, &mut origin.spec.attachments.volumes);
    let source = origin.moment(state);
    let demand = PlacementRequest {
        by,
        owner: &by.owner,
        labels: &Labels::new(),
        constraints: &Constraints::default(),
        candidates,
        count: *count,
    };
    let places = placement::of_forks(state, &source, &Placing::WithSource, &demand)?;

    let mut template = Vm {
        life: command.life,
        own_bytes: source.own_bytes(),
        power: match member.power {
            Power::Paused => Power::Paused,
            Power::Running | Power::Stopped { .. } | Power::Suspended => Power::Running,
        },
        ..origin.first_child(id, &by.owner, now)
    };
    if state.has_feature(GROUP_HISTORY) {
        // The copy continues its source's incarnation, so its guest notices a reset that the source had yet to learn of.
        template.rollbacks = member.incarnation() - 1;
        if template.spec.checkpoints.is_on() {
            template.trail = Some(Trail::to(template.source.snapshot()).into());
        }
    }
    state.check_quota(&by.owner, origin.usage(*count))?;

    let children = (0..*count).zip(places).zip(copies);
    let children = children.map(|((index, node), copy)| Vm {
        name: copy.member(member),
        node,
        group: member.group.as_ref().map(|of| InGroup {
            id: operation.child(index),
            name: copy.name.clone(),
            number: of.number,
        }),
        ..template.clone()
    });
    let new = NewOperation {
        kind: OperationKind::Fork,
        owner: by.owner.clone(),
        mode: *mode,
        count: *count,
        paused: false,
        to: None,
        expires_at: *expires_at,
        group: Some(*operation),
    };
    fork::create_children(state, now, id, &origin, children.collect(), new)
}

/// A copy of a group that is to be created.
struct CopyOf {
    name: String,
    /// How the names of its members are formed.
    how: Naming,
}

/// How the members of a copy are named.
enum Naming {
    /// `MEMBER-NUMBER`.
    Numbered(u32),
    /// `COPY-MEMBER`.
    Prefixed,
}

impl CopyOf {
    fn member(&self, vm: &Vm) -> String {
        match self.how {
            Naming::Numbered(number) => format!("{}-{number}", vm.name),
            Naming::Prefixed => format!("{}-{}", self.name, vm.name),
        }
    }
}

/// Names for the copies of a group. With `requested_name`, a single copy gets this name and several get it with
/// numbers; members' names start with the copy's name. Without it, the group's name and the members' names get numbers
/// that are free for all of them.
fn copies(
    state: &State,
    owner: &str,
    group: &InGroup,
    members: &[Arc<Vm>],
    requested_name: Option<&str>,
    count: u32,
) -> Result<Vec<CopyOf>, Rejection> {
    let groups: BTreeSet<&str> = state
        .vms
        .values()
        .filter(|vm| vm.ownership.owner == owner)
        .filter_map(|vm| Some(vm.group.as_ref()?.name.as_str()))
        .collect();
    let conflict = |copy: &CopyOf| name_conflict(state, owner, &groups, members, copy);

    let copies: Vec<CopyOf> = match requested_name {
        Some(name) => {
            let named = (1..=count).map(|number| CopyOf {
                name: match count {
                    1 => name.to_owned(),
                    _ => format!("{name}-{number}"),
                },
                how: Naming::Prefixed,
            });
            let named: Vec<CopyOf> = named.collect();
            if let Some((kind, name)) = named.iter().find_map(conflict) {
                return Err(Rejection::NameTaken { kind, name });
            }
            named
        }
        None => {
            let numbered = (1u32..).map(|number| CopyOf {
                name: format!("{}-{number}", group.name),
                how: Naming::Numbered(number),
            });
            let free = numbered.filter(|copy| conflict(copy).is_none());
            free.take(count as usize).collect()
        }
    };

    check_new_names(members, &copies)?;
    Ok(copies)
}

/// The group or VM that already has a name which `copy` needs.
fn name_conflict(
    state: &State,
    owner: &str,
    groups: &BTreeSet<&str>,
    members: &[Arc<Vm>],
    copy: &CopyOf,
) -> Option<(ObjectKind, String)> {
    if groups.contains(copy.name.as_str()) {
        return Some((ObjectKind::Group, copy.name.clone()));
    }
    let mut names = members.iter().map(|vm| copy.member(vm));
    let vm = names.find(|name| state.vms.named(owner, name).is_some())?;
    Some((ObjectKind::Vm, vm))
}

/// Refuses copies whose names, or whose members' names, are too long or not distinct.
fn check_new_names(members: &[Arc<Vm>], copies: &[CopyOf]) -> Result<(), Rejection> {
    let mut all: Vec<String> = copies
        .iter()
        .flat_map(|copy| members.iter().map(|vm| copy.member(vm)))
        .collect();
    all.sort();
    // Different copies can lead to the same member name, for example if a member's name already ends with a number.
    if let Some(twice) = all.windows(2).find(|pair| pair[0] == pair[1]) {
        let problem = Problem::MemberNameTwice {
            name: twice[0].clone(),
        };
        return Err(invalid("name", problem));
    }
    all.extend(copies.iter().map(|copy| copy.name.clone()));
    fork::check_names(&all)
}

impl State {
    /// All operations of the group fork that starts with `first`. Empty for `None`.
    pub fn parts_of_group(&self, first: Option<OperationId>) -> Vec<OperationId> {
        let Some(first) = first else {
            return Vec::new();
        };
        let all = self.operations.range(first..first.part(MAX_MEMBERS));
        let of_it = all.filter(|(_, one)| one.group == Some(first));
        of_it.map(|(id, _)| *id).collect()
    }
}

/// Records the captures of all members of a group. Accepted only as a whole.
pub(super) fn captured(
    state: &mut State,
    now: Millis,
    captured: &[(OperationId, Content)],
) -> Outcome {
    let Some((first, _)) = captured.first() else {
        return Err(invalid("captured", Problem::NoCaptures));
    };
    let mut expected = others(state, *first);
    expected.push(*first);
    let reported: BTreeSet<OperationId> = captured.iter().map(|(id, _)| *id).collect();
    if reported != expected.into_iter().collect() || reported.len() != captured.len() {
        return Err(invalid("captured", Problem::NotOneGroup));
    }
    let mut next = state.clone();
    for (id, content) in captured {
        operation::ready(&mut next, now, *id, content, true)?;
    }
    *state = next;
    Ok(Response::Done)
}

/// Never refused: the operations may have ended.
pub(super) fn report(
    state: &mut State,
    now: Millis,
    results: &[(OperationId, Vec<(u32, ChildResult)>)],
) -> Outcome {
    for (id, results) in results {
        operation::report_children(state, now, *id, results)?;
    }
    Ok(Response::Done)
}

pub(super) fn delete(
    state: &mut State,
    by: &Actor,
    now: Millis,
    group: &str,
    force: bool,
) -> Outcome {
    let members: Vec<Arc<Vm>> = names::group(state, by, group)?
        .into_iter()
        .map(Arc::clone)
        .collect();
    for member in &members {
        member.check_ruled_by(by)?;
        let ended = matches!(member.phase, Phase::Stopped | Phase::Failed);
        if !force && !ended && matches!(member.power, Power::Running | Power::Paused) {
            return Err(Rejection::WrongState {
                kind: ObjectKind::Group,
                name: group.to_owned(),
                problem: Problem::MemberRunning {
                    vm: member.name.clone(),
                },
            });
        }
    }
    for member in members {
        schedule::forget(state, now, member.id);
        vm::remove(state, now, member.id);
    }
    Ok(Response::Done)
}

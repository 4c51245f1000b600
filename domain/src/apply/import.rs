//! Records imported snapshots.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    capture,
    fields::{check_line, check_note, invalid},
    image, layers, new_operation, new_vm,
};
use crate::{
    MAX_MEMBERS,
    command::{ImportSnapshot, MountRequest},
    compatible,
    history::MAX_IMPORTED_STEPS,
    kind::ObjectKind,
    model::{Accelerator, Capacity, Content, Life, MAX_LAYERS, Millis, Snapshot, State},
    names,
    owners::{Actor, Captured, Ownership},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

const MAX_DEVICES: usize = 32;

pub(super) fn import(
    state: &mut State,
    by: &Actor,
    now: Millis,
    command: &ImportSnapshot,
) -> Outcome {
    check_fields(command)?;
    let ImportSnapshot {
        operation,
        name,
        spec,
        member,
        content,
        images,
        note,
        history,
        node,
    } = command.clone();
    new_operation::check_id(state, operation, 1)?;
    capture::check_name(state, &name, &by.owner, None)?;
    check_fit(state, &name, &content)?;
    state.check_quota(&by.owner, Usage::of_snapshot())?;
    if let Some(allowed) = state
        .quotas
        .get(&by.owner)
        .and_then(|quota| quota.snapshot_bytes)
    {
        let used = state
            .snapshot_bytes_of(&by.owner)
            .saturating_add(content.files.added_bytes);
        if used > allowed {
            return Err(Rejection::OverQuota {
                owner: by.owner.clone(),
                exceeded: vec![Problem::NoSnapshotSpace { used, allowed }],
            });
        }
    }
    // A copy, so that a refusal leaves none of the images.
    let mut changed = state.clone();
    for image in &images {
        image::import(&mut changed, by, now, image)?;
    }
    for id in spec.images() {
        names::image(&changed, by, &id.to_string())?;
    }
    let mount = |(path, mount): (&String, &crate::model::Mount)| MountRequest {
        path: path.clone(),
        layers: mount.layers.iter().map(ToString::to_string).collect(),
        is_read_only: mount.is_read_only,
    };
    let mounts: Vec<_> = spec.attachments.layers.mounts.iter().map(mount).collect();
    layers::check(&mounts)?;
    layers::changed(&changed, by, &spec, &mounts)?;
    let (id, lineage) = (operation.snapshot(), operation.child(0));
    let snapshot = Snapshot {
        id,
        // Forks are named after the captured VM, with a number.
        vm: Captured {
            vm: lineage,
            name: format!("{name:.50}"),
            owner: by.owner.clone(),
        },
        name: Some(name),
        ownership: Ownership::of(by.owner.as_str()),
        parent: None,
        nodes: BTreeSet::from([names::node(state, &node.to_string())?.id]),
        spec,
        family: None,
        member,
        lineage,
        operation,
        content: Some(content),
        lost: String::new(),
        warm: 0,
        replicas: 0,
        copies: BTreeSet::new(),
        is_scheduled: false,
        life: Life::Unbounded,
        created_at: now,
        template: Default::default(),
        note,
        boot: None,
        imported: history.into(),
    };
    changed.snapshots.insert(id, Arc::new(snapshot));
    *state = changed;
    Ok(Response::Snapshot(id))
}

fn check_fields(command: &ImportSnapshot) -> Result<(), Rejection> {
    let ImportSnapshot {
        spec,
        content,
        history,
        ..
    } = command;
    new_vm::check_size(spec)?;
    new_vm::check_cpu_model(&content.cpu_model)?;
    for (field, count, max) in [
        ("devices", content.devices.len(), MAX_DEVICES),
        ("history", history.len(), MAX_IMPORTED_STEPS),
    ] {
        if count > max {
            return Err(invalid(field, Problem::AtMost { max }));
        }
    }
    let texts = [
        &spec.cmdline,
        &content.processor,
        &content.qemu_version,
        &content.machine,
    ];
    texts
        .into_iter()
        .chain(&content.devices)
        .try_for_each(|text| check_line("machine", text))?;
    history
        .iter()
        .try_for_each(|step| check_line("history", &step.name).and(check_note(&step.note)))?;
    if command.member.is_some_and(|number| number > MAX_MEMBERS) {
        return Err(invalid(
            "member",
            Problem::AtMost {
                max: MAX_MEMBERS as usize,
            },
        ));
    }
    let layers = &spec.attachments.layers;
    match layers
        .slots
        .keys()
        .all(|slot| (1..=MAX_LAYERS).contains(slot))
        && layers.mounts.values().all(|mount| !mount.layers.is_empty())
    {
        true => Ok(()),
        false => Err(invalid(
            "layer",
            Problem::OutOfRange {
                min: 1,
                max: MAX_LAYERS,
            },
        )),
    }
}

/// Refuses a snapshot that no node can run.
fn check_fit(state: &State, name: &str, content: &Content) -> Result<(), Rejection> {
    let reported = state
        .nodes
        .values()
        .filter_map(|node| Some((node, node.capacity.as_ref()?)));
    let problems = reported.map(|(node, capacity)| {
        misfit(capacity, content).map(|(needs, has)| Problem::ImportDoesNotFit {
            needs,
            node: node.name.clone(),
            has,
        })
    });
    match problems.reduce(|first, next| next.and(first)).flatten() {
        Some(problem) => Err(Rejection::WrongState {
            kind: ObjectKind::Snapshot,
            name: name.to_owned(),
            problem,
        }),
        None => Ok(()),
    }
}

/// Returns what the snapshot needs, and what the node has instead.
fn misfit(node: &Capacity, content: &Content) -> Option<(String, String)> {
    let accelerator = |one: &Accelerator| {
        if *one == Accelerator::Kvm {
            "KVM"
        } else {
            "TCG"
        }
    };
    if !compatible::loads(&node.qemu_version, &content.qemu_version, &content.machine) {
        Some((
            format!("QEMU {}", content.qemu_version),
            format!("QEMU {}", node.qemu_version),
        ))
    } else if !node.accelerators.contains(&content.accelerator) {
        Some((
            accelerator(&content.accelerator).into(),
            node.accelerators.iter().map(accelerator).collect(),
        ))
    } else {
        let is_other = content.accelerator == Accelerator::Kvm
            && !compatible::runs_on(&content.cpu_model, &content.processor, &node.processor);
        is_other.then(|| (content.processor.clone(), node.processor.clone()))
    }
}

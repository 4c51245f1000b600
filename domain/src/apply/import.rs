//! Records imported snapshots.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    capture,
    fields::{check_line, check_note, invalid},
    image, layers, new_operation, new_vm, size, volume_mounts,
};
use crate::{
    MAX_MEMBERS,
    command::{ImportSnapshot, MountRequest},
    compatible::{self, Misfit},
    features::RELEASE_0_8,
    history::MAX_IMPORTED_STEPS,
    kind::ObjectKind,
    model::{
        Accelerator, Capacity, Content, Life, MAX_APP_LAYERS, Millis, Snapshot, State, VmSpec,
    },
    names,
    owners::{Actor, Captured, Ownership},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

const MAX_DEVICES: usize = 32;
const MAX_CPU_FEATURES: usize = 1024;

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
    check_space(state, by, &content)?;

    // A copy, so that a refusal leaves none of the images.
    let mut changed = state.clone();
    for image in &images {
        image::import(&mut changed, by, now, image)?;
    }
    check_images(&changed, by, &spec)?;
    size::check_resizable(&changed, &spec)?;
    if state.has_feature(RELEASE_0_8) {
        volume_mounts::check_imported(&spec)?;
    }

    let id = operation.snapshot();
    let lineage = operation.child(0);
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
        nodes: BTreeSet::from([names::node_with_id(state, node)?.id]),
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
        is_in_bucket: false,
        is_scheduled: false,
        trail: None,
        checkpoint: None,
        life: Life::Unbounded,
        created_at: now,
        template: Default::default(),
        note,
        boot: None,
        imported: history.into(),
        unsynced: None,
        last_reset: None,
        was_sandbox: state
            .has_feature(crate::features::SECOND_COPIES)
            .then_some(false),
    };
    changed.snapshots.insert(id, Arc::new(snapshot));
    *state = changed;
    Ok(Response::Snapshot(id))
}

/// Refuses a snapshot whose files would exceed the owner's quota of bytes.
fn check_space(state: &State, by: &Actor, content: &Content) -> Result<(), Rejection> {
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
    Ok(())
}

/// Refuses a specification with images that the caller cannot see, or layers that cannot be mounted.
fn check_images(state: &State, by: &Actor, spec: &VmSpec) -> Result<(), Rejection> {
    for id in spec.images() {
        names::image(state, by, &id.to_string())?;
    }

    let mounts: Vec<_> = spec
        .attachments
        .layers
        .mounts
        .iter()
        .map(|(path, mount)| MountRequest {
            path: path.clone(),
            layers: mount.layers.iter().map(ToString::to_string).collect(),
            is_read_only: mount.is_read_only,
        })
        .collect();
    layers::check(&mounts)?;
    layers::changed(state, by, spec, &mounts)?;
    Ok(())
}

fn check_fields(command: &ImportSnapshot) -> Result<(), Rejection> {
    let ImportSnapshot {
        spec,
        content,
        history,
        ..
    } = command;

    size::check(spec.size(), spec.maxima)?;
    new_vm::check_cpu_model(&content.cpu_model)?;
    new_vm::check_screen(spec)?;
    for (field, count, max) in [
        ("devices", content.devices.len(), MAX_DEVICES),
        (
            "cpuFeatures",
            content.cpu_features.names().count(),
            MAX_CPU_FEATURES,
        ),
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
    content
        .cpu_features
        .names()
        .try_for_each(|name| check_line("cpuFeatures", name))?;
    for step in history {
        check_line("history", &step.name)?;
        check_note(&step.note)?;
        check_line("history", &step.command)?;
    }

    if command.member.is_some_and(|number| number > MAX_MEMBERS) {
        return Err(invalid(
            "member",
            Problem::AtMost {
                max: MAX_MEMBERS as usize,
            },
        ));
    }

    let layers = &spec.attachments.layers;
    let are_slots_valid = layers
        .slots
        .keys()
        .all(|slot| (1..=MAX_APP_LAYERS).contains(slot));
    if !are_slots_valid || layers.mounts.values().any(|mount| mount.layers.is_empty()) {
        let problem = Problem::OutOfRange {
            min: 1,
            max: MAX_APP_LAYERS,
        };
        return Err(invalid("layer", problem));
    }
    Ok(())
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
    if !compatible::loads(&node.qemu_version, &content.qemu_version, &content.machine) {
        Some((
            format!("QEMU {}", content.qemu_version),
            format!("QEMU {}", node.qemu_version),
        ))
    } else if !node.accelerators.contains(&content.accelerator) {
        Some((
            accelerator_name(&content.accelerator).into(),
            node.accelerators.iter().map(accelerator_name).collect(),
        ))
    } else {
        Some(
            match compatible::processor_misfit(content, &node.processor, &node.cpu_features)? {
                Misfit::Lacks(features) => (
                    format!("a processor with {features}"),
                    "one without".to_owned(),
                ),
                Misfit::OtherProcessor => (content.processor.clone(), node.processor.clone()),
            },
        )
    }
}

fn accelerator_name(accelerator: &Accelerator) -> &'static str {
    if *accelerator == Accelerator::Kvm {
        "KVM"
    } else {
        "TCG"
    }
}

//! Commands for images.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    fields::{check_line, invalid},
    removal,
};
use crate::{
    command::ImportImage,
    ids::{ImageId, NodeId},
    kind::ObjectKind,
    model::{GuestAgent, Image, MAX_DISK_LAYERS, Millis, ObjectId, PlainHardware, State},
    names,
    owners::{Actor, Owned as _, Ownership},
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

/// Maximum boot timeout in milliseconds.
const MAX_BOOT_TIMEOUT_MS: u64 = 24 * 60 * 60 * 1000;

impl State {
    /// The nodes that hold some image with this file.
    pub fn holders_of_blob(&self, sha256: &[u8; 32]) -> BTreeSet<NodeId> {
        self.images
            .holders_of(crate::holders::HeldFile::Blob(*sha256))
    }
}

pub(super) fn import(state: &mut State, by: &Actor, now: Millis, command: &ImportImage) -> Outcome {
    let ImportImage {
        id,
        name,
        kernel,
        initrd,
        disk,
        cmdline,
        ready_line,
        boot_timeout_ms,
        guest_agent,
        firmware,
        is_layer,
        hardware,
        node,
    } = command;

    check_fields(by, command)?;
    let node = names::node_with_id(state, *node)?.id;
    let namesake = state
        .images
        .values()
        .find(|image| image.name == *name && image.ownership.owner == by.owner);
    if let Some(other) = namesake {
        return Err(Rejection::NameTaken {
            kind: kind_of(other),
            name: name.clone(),
        });
    }
    if state.images.contains_key(id) || state.tombstones.contains_key(&ObjectId::Image(*id)) {
        return Err(removal::id_taken(ObjectKind::Image, id));
    }
    state.check_quota(&by.owner, Usage::of_image())?;

    let image = Image {
        id: *id,
        name: name.clone(),
        ownership: Ownership::of(by.owner.as_str()),
        kernel: kernel.clone(),
        initrd: initrd.clone(),
        disk: disk.clone(),
        cmdline: cmdline.clone(),
        ready_line: ready_line.clone(),
        boot_timeout_ms: *boot_timeout_ms,
        guest_agent: *guest_agent,
        nodes: BTreeSet::from([node]),
        is_in_bucket: false,
        copies: BTreeSet::new(),
        created_at: now,
        firmware: if kernel.is_none() { *firmware } else { None },
        is_layer: *is_layer,
        hardware: hardware.clone(),
    };
    state.check_image_space(&image)?;
    state.images.insert(*id, Arc::new(image));

    Ok(Response::Image(*id))
}

/// Validates the fields that do not depend on the state.
fn check_fields(by: &Actor, command: &ImportImage) -> Result<(), Rejection> {
    let ImportImage {
        name,
        kernel,
        initrd,
        disk,
        cmdline,
        ready_line,
        boot_timeout_ms,
        ..
    } = command;
    names::check_name("name", name)?;
    names::check_owner("owner", &by.owner)?;

    if kernel.is_none() && disk.is_none() {
        return Err(invalid("image", Problem::NoKernelOrDisk));
    }
    if initrd.is_some() && kernel.is_none() {
        return Err(invalid("initrd", Problem::InitrdWithoutKernel));
    }
    if !command.hardware.is_empty() && (kernel.is_some() || command.is_layer) {
        return Err(invalid("hardware", Problem::HardwareWithKernel));
    }
    if command.hardware.contains(&PlainHardware::Cdrom) && command.guest_agent != GuestAgent::None {
        return Err(invalid("guestAgent", Problem::AgentOnCd));
    }
    if disk.as_ref().is_some_and(|disk| disk.virtual_bytes == 0) {
        return Err(invalid("disk", Problem::EmptyDisk));
    }
    if disk
        .as_ref()
        .is_some_and(|disk| disk.lower.len() > MAX_DISK_LAYERS)
    {
        let max = MAX_DISK_LAYERS;
        return Err(invalid("diskLayers", Problem::AtMost { max }));
    }

    check_line("cmdline", cmdline)?;
    if let Some(line) = ready_line {
        check_line("readyLine", line)?;
        if line.is_empty() {
            return Err(invalid("readyLine", Problem::Empty));
        }
    }
    if *boot_timeout_ms > MAX_BOOT_TIMEOUT_MS {
        return Err(invalid("bootTimeout", Problem::BootTimeoutTooLong));
    }
    Ok(())
}

fn kind_of(image: &Image) -> ObjectKind {
    if image.is_layer {
        ObjectKind::Layer
    } else {
        ObjectKind::Image
    }
}

/// Never refused: the image may have been deleted.
pub(super) fn report(state: &mut State, image: ImageId, node: NodeId) -> Outcome {
    if !state.nodes.contains_key(&node) {
        return Ok(Response::Done);
    }
    if let Some(image) = state.images.get_mut(&image) {
        Arc::make_mut(image).nodes.insert(node);
    } else if let Some(tombstone) = state.tombstones.get_mut(&ObjectId::Image(image)) {
        // The image was deleted while this node fetched it. The node must delete its files too.
        tombstone.nodes.insert(node);
    }
    Ok(Response::Done)
}

pub(super) fn delete(state: &mut State, by: &Actor, now: Millis, image: &str) -> Outcome {
    let image = Arc::clone(names::image(state, by, image)?);
    image.check_ruled_by(by)?;
    let dependents = removal::dependents_of_image(state, by, image.id);
    removal::refuse_dependents(kind_of(&image), &image.name, dependents)?;
    state.images.remove(&image.id);

    removal::bury(
        state,
        now,
        ObjectId::Image(image.id),
        &image.name,
        &image.nodes,
    );
    Ok(Response::Done)
}

pub(super) fn set_boot_timeout(
    state: &mut State,
    by: &Actor,
    image: &str,
    boot_timeout_ms: u64,
) -> Outcome {
    let image = names::image(state, by, image)?;
    image.check_ruled_by(by)?;
    if boot_timeout_ms == 0 {
        return Err(invalid("bootTimeoutMs", Problem::Zero));
    }
    let id = image.id;
    if let Some(image) = state.images.get_mut(&id) {
        Arc::make_mut(image).boot_timeout_ms = boot_timeout_ms;
    }
    Ok(Response::Image(id))
}

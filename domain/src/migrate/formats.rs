//! Reads formats 1 and 2 where they differ from the fixed parts of the layouts. Logs and backups from 0.1.0 have these
//! formats, and so do the first entries of every log that a release up to 0.7.0 has begun.
//!
//! Version 1 consists of the fixed parts alone. Version 2 appends its further fields to the whole proposal or state: to
//! the state as side tables, by the id of the object that each entry describes.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Attachments, Command, CreateVm, HostDevice, ImageId, NodeId, Proposal, Released, Serving,
    State, VmId,
    layout::{LayoutError, Reader, Variants as _},
    version::SECOND,
};

/// The number of `CreateVm`, whose fields are mixed with those of its specification.
const CREATE_VM: u32 = 24;
/// The number under which version 2 has both `CreateKey` and `SetServing`, followed by 0 or 1.
const GATEWAY: u32 = 80;

pub(crate) fn read_proposal(reader: &mut Reader<'_>) -> Result<Proposal, LayoutError> {
    let request = reader.read()?;
    let by = reader.read()?;
    let now = reader.read()?;

    let mut command = match reader.read()? {
        CREATE_VM => read_create_vm(reader)?.into(),
        GATEWAY => match reader.read()? {
            0 => Command::CreateKey(reader.read()?),
            1 => Command::SetServing(reader.read()?),
            number => return Err(LayoutError::unknown_variant("Command", number)),
        },
        number @ ..GATEWAY => Command::read_variant(number, reader)?,
        number => return Err(LayoutError::unknown_variant("Command", number)),
    };
    if reader.version == SECOND {
        read_appendix(&mut command, reader)?;
    }

    Ok(Proposal {
        request,
        by,
        now,
        command,
    })
}

fn read_create_vm(reader: &mut Reader<'_>) -> Result<CreateVm, LayoutError> {
    let mut create = CreateVm::new(VmId(0), "", "");
    macro_rules! read {
        ($($($field:ident).+),*) => { $(create.$($field).+ = reader.read()?;)* };
    }
    read! {
        id, name, image, node, constraints, candidates, spec.cpus, spec.memory_bytes, spec.disk_bytes, spec.machine,
        spec.accelerator, spec.cpu_model, spec.cmdline, spec.limits, spec.restart, labels, spec.network, spec.publish,
        spec.self_fork, spec.unready, life, schedule, ha, group
    }
    Ok(create)
}

/// Reads the fields that version 2 added to commands of version 1: an optional number, then the fields.
fn read_appendix(command: &mut Command, reader: &mut Reader<'_>) -> Result<(), LayoutError> {
    match (reader.read::<Option<u32>>()?, command) {
        (None, _) => {}
        (Some(0), Command::CreateVm(create)) => {
            (create.node_ports, create.first_boot) = reader.read()?;
            (create.attach, create.serving) = reader.read()?;
        }
        (Some(1), Command::ImportImage(import)) => {
            (import.firmware, import.is_layer) = reader.read()?;
        }
        (Some(2), Command::Fork(fork)) => (fork.attach, fork.serving) = reader.read()?,
        _ => return Err(LayoutError::Invalid("a command has fields of another one")),
    }
    Ok(())
}

/// Reads the side tables of version 2 into the objects. Drops the entries of objects that do not exist: version 2 kept
/// those of images that were lost with their node.
pub(crate) fn read_side_tables(
    state: &mut State,
    reader: &mut Reader<'_>,
) -> Result<(), LayoutError> {
    if reader.version != SECOND {
        return Ok(());
    }

    for (id, ports) in reader.read::<Vec<(VmId, BTreeMap<_, _>)>>()? {
        state.vms.change(&id, |vm| vm.ports = ports);
    }
    for (id, firmware) in reader.read::<Vec<_>>()? {
        change(state.images.get_mut(&id), |image| {
            image.firmware = Some(firmware);
        });
    }
    for (id, first_boot) in reader.read::<Vec<_>>()? {
        state.vms.change(&id, |vm| vm.first_boot = Some(first_boot));
    }

    for id in reader.read::<Vec<ImageId>>()? {
        change(state.images.get_mut(&id), |image| image.is_layer = true);
    }
    for (id, devices) in reader.read::<Vec<(NodeId, Arc<Vec<HostDevice>>)>>()? {
        change(state.nodes.get_mut(&id), |node| {
            node.devices = Some(devices)
        });
    }
    for ((id, address), device) in reader.read::<Vec<((NodeId, String), Arc<Released>)>>()? {
        change(state.nodes.get_mut(&id), |node| {
            node.released.insert(address, device);
        });
    }

    for (id, attachments) in reader.read::<Vec<(VmId, Attachments)>>()? {
        // Devices are indexed, so the VM is inserted again.
        if let Some(mut vm) = state.vms.remove(&id) {
            Arc::make_mut(&mut vm).spec.attachments = attachments;
            state.vms.insert(id, vm);
        }
    }
    for (id, attachments) in reader.read::<Vec<_>>()? {
        change(state.snapshots.get_mut(&id), |snapshot| {
            snapshot.spec.attachments = attachments;
        });
    }

    for (id, hash) in reader.read::<Vec<_>>()? {
        if let Some(certificate) = state.certificates.get_mut(&id) {
            certificate.key_hash = Some(hash);
        }
    }
    for (id, serving) in reader.read::<Vec<(VmId, Arc<Serving>)>>()? {
        state.vms.change(&id, |vm| vm.serving = serving);
    }
    Ok(())
}

fn change<T: Clone>(object: Option<&mut Arc<T>>, change: impl FnOnce(&mut T)) {
    if let Some(object) = object {
        change(Arc::make_mut(object));
    }
}

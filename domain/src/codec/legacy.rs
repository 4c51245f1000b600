//! Where versions 1 and 2 differ from the fixed parts of the layouts. These formats are released and never change.
//!
//! Version 1 consists of the fixed parts alone. Version 2 appends its further fields to the whole proposal or state: to
//! the state as side tables, by the id of the object that each entry describes.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    Attachments, Command, CreateVm, HostDevice, ImageId, NodeId, Proposal, Released, Serving,
    State, VmId,
    layout::{LayoutError, Reader, Stored, Variants as _, Writer},
    version::SECOND,
};

/// The number of `CreateVm`, whose fields are mixed with those of its specification.
const CREATE_VM: u32 = 24;
/// The number under which version 2 has both `CreateKey` and `SetServing`, followed by 0 or 1.
const GATEWAY: u32 = 80;

pub(super) fn write_proposal(proposal: &Proposal, writer: &mut Writer) {
    proposal.request.write(writer);
    proposal.by.write(writer);
    proposal.now.write(writer);
    match &proposal.command {
        Command::CreateVm(create) => {
            CREATE_VM.write(writer);
            write_create_vm(create, writer);
        }
        Command::CreateKey(create) => {
            (GATEWAY, 0_u32).write(writer);
            create.write(writer);
        }
        Command::SetServing(set) => {
            (GATEWAY, 1_u32).write(writer);
            set.write(writer);
        }
        command => command.write(writer),
    }
    if writer.version == SECOND {
        write_appendix(&proposal.command, writer);
    }
}

pub(super) fn read_proposal(reader: &mut Reader<'_>) -> Result<Proposal, LayoutError> {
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

/// Defines both directions for `CreateVm` from one list of its fields.
macro_rules! create_vm {
    ($($($field:ident).+),*) => {
        fn write_create_vm(create: &CreateVm, writer: &mut Writer) {
            $(create.$($field).+.write(writer);)*
        }

        fn read_create_vm(reader: &mut Reader<'_>) -> Result<CreateVm, LayoutError> {
            let mut create = CreateVm::new(VmId(0), "", "");
            $(create.$($field).+ = reader.read()?;)*
            Ok(create)
        }
    };
}

create_vm! {
    id, name, image, node, constraints, candidates, spec.cpus, spec.memory_bytes, spec.disk_bytes, spec.machine,
    spec.accelerator, spec.cpu_model, spec.cmdline, spec.limits, spec.restart, labels, spec.network, spec.publish,
    spec.self_fork, spec.unready, life, schedule, ha, group
}

/// Writes the fields that version 2 added to commands of version 1: an optional number, then the fields.
fn write_appendix(command: &Command, writer: &mut Writer) {
    match command {
        Command::CreateVm(create) => {
            Some(0_u32).write(writer);
            create.node_ports.write(writer);
            create.first_boot.write(writer);
            create.attach.write(writer);
            create.serving.write(writer);
        }
        Command::ImportImage(import) => {
            Some(1_u32).write(writer);
            (import.firmware, import.is_layer).write(writer);
        }
        Command::Fork(fork) => {
            Some(2_u32).write(writer);
            fork.attach.write(writer);
            fork.serving.write(writer);
        }
        _ => None::<u32>.write(writer),
    }
}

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

/// Writes a table with the value of each object that has one.
fn write_table<'a, I: Stored + Copy + 'a, O: 'a, V: Stored>(
    writer: &mut Writer,
    objects: impl IntoIterator<Item = (&'a I, &'a O)>,
    value: impl Fn(&O) -> Option<V>,
) {
    let table: Vec<_> = objects
        .into_iter()
        .filter_map(|(id, object)| Some((*id, value(object)?)))
        .collect();
    table.write(writer);
}

fn unless_default<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    (*value != T::default()).then(|| value.clone())
}

/// Writes the side tables of version 2. Other versions have none.
pub(super) fn write_side_tables(state: &State, writer: &mut Writer) {
    if writer.version != SECOND {
        return;
    }

    let layers = state.images.values().filter(|image| image.is_layer);
    let released = state.nodes.values().flat_map(|node| {
        let all = node.released.iter();
        all.map(|(address, device)| ((node.id, address.clone()), Arc::clone(device)))
    });

    write_table(writer, state.vms.iter(), |vm| unless_default(&vm.ports));
    write_table(writer, &state.images, |image| image.firmware);
    write_table(writer, state.vms.iter(), |vm| vm.first_boot.clone());
    Vec::from_iter(layers.map(|image| image.id)).write(writer);
    write_table(writer, &state.nodes, |node| node.devices.clone());
    Vec::from_iter(released).write(writer);
    write_table(writer, state.vms.iter(), |vm| {
        unless_default(&vm.spec.attachments)
    });
    write_table(writer, &state.snapshots, |one| {
        unless_default(&one.spec.attachments)
    });
    write_table(writer, &state.certificates, |one| one.key_hash);
    write_table(writer, state.vms.iter(), |vm| unless_default(&vm.serving));
}

/// Reads the side tables of version 2 into the objects. Drops the entries of objects that do not exist: version 2 kept
/// those of images that were lost with their node.
pub(super) fn read_side_tables(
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

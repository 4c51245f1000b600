//! Creates VMs from images.

use std::sync::Arc;

use super::{
    devices, egress, expiry,
    fields::{SECTOR, check_labels, check_line, invalid},
    group, ha as on_loss, isolation, layers, placement, published, rates, reassignment, removal,
    schedule as schedules, serving,
    size::{self, MAX_CPUS},
    thinning, volume_mounts,
};
use crate::{
    Holding, Tentative,
    command::{Attach, CreateVm},
    ids::NodeId,
    kind::ObjectKind,
    model::{
        Attachments, FirstBoot, GuestAgent, Ha, Image, InGroup, Limits, MachineModel, Millis,
        ObjectId, State, Vm, VmSource, VmSpec,
    },
    names,
    owners::Actor,
    problem::Problem,
    quotas::Usage,
    response::{Outcome, Rejection, Response},
};

/// Minimum memory limit of a QEMU process in bytes. QEMU itself needs half of it.
const MIN_MEMORY_LIMIT: u64 = 64 << 20;
/// Minimum thread limit. QEMU needs threads of its own, one for each virtual processor, and some for disk I/O.
const MIN_PIDS: u32 = 16;
/// Maximum thread limit: Linux's own maximum.
const MAX_PIDS: u32 = 4_194_304;
/// Maximum `self_fork` limit of a family.
const MAX_SELF_FORK: u32 = 1_000;
/// Default size of the empty disk of a VM that boots a CD, bytes.
const EMPTY_DISK: u64 = 16 << 30;
/// Maximum size of what a guest gets when it boots for the first time, bytes.
const MAX_FIRST_BOOT: usize = 64 << 10;

pub(super) fn create(state: &mut State, by: &Actor, now: Millis, command: &CreateVm) -> Outcome {
    let CreateVm { id, name, .. } = command;
    let publish = check_fields(state, by, now, command)?;
    let image = names::image(state, by, &command.image)?;
    check_image(image, command)?;
    thinning::check(command.spec.checkpoints)?;
    let mut spec = resolve_spec(state, by, command, image, publish)?;
    check_unique(state, by, command)?;

    let (node, group) = place(state, by, command, image, &mut spec)?;
    spec.nested = isolation::nested_of_new(state, &by.owner, &spec, node);
    let ports = published::chosen(state, node, &spec.publish, &command.node_ports)?;
    if let Some(schedule) = &command.schedule {
        schedules::check(state, schedule, node, &command.candidates)?;
    }

    let mut vm = Vm {
        labels: command.labels.clone(),
        node_labels: placement::lasting_labels(state, &command.constraints),
        family: (spec.self_fork > 0).then_some(*id),
        life: command.life,
        schedule: command.schedule,
        // No confirmation by the node is needed: it sees the setting before it starts the VM for the first time.
        ha: if command.ha { Ha::Restore } else { Ha::Off },
        group,
        ports,
        first_boot: command.first_boot.clone().map(Arc::new),
        serving: Arc::clone(&command.serving),
        ..Vm::new(
            *id,
            name.clone(),
            &by.owner,
            node,
            spec,
            VmSource::Image,
            now,
        )
    };
    if command.ha {
        on_loss::check_alone(&vm)?;
    }
    state.check_quota(&by.owner, Usage::of_vm(&vm))?;
    serving::check(&command.serving, &vm)?;

    serving::begin(&mut vm, now);
    mark_tentative(state, by, command, &mut vm);
    state.vms.insert(*id, Arc::new(vm));
    schedules::provide_for_restore(state, now, *id);
    Ok(Response::Vm(*id))
}

/// Lets another node take over a VM, unless the request names its node.
fn mark_tentative(state: &State, by: &Actor, command: &CreateVm, vm: &mut Vm) {
    if command.node.is_some() {
        return;
    }

    let request = Arc::new(Tentative {
        by: by.clone(),
        apart_from: command.constraints.apart_from.clone(),
        spreads: true,
    });
    let has_files_elsewhere =
        !state.is_stranded(Holding::Image(vm.spec.image), |holder| holder != vm.node);
    vm.tentative = reassignment::tentative(state, vm, &request, has_files_elsewhere);
}

/// Validates the fields that do not depend on the image. Returns the ports to publish, in order.
fn check_fields(
    state: &State,
    by: &Actor,
    now: Millis,
    command: &CreateVm,
) -> Result<Vec<u16>, Rejection> {
    let CreateVm {
        name,
        constraints,
        spec,
        labels,
        group,
        first_boot,
        attach,
        ..
    } = command;

    names::check_name("name", name)?;
    names::check_owner("owner", &by.owner)?;
    size::check(spec.size(), spec.maxima)?;
    if let Some(group) = group {
        names::check_name("group", group)?;
    }
    check_line("cmdline", &spec.cmdline)?;
    if let Some(model) = &spec.cpu_model {
        check_cpu_model(model)?;
    }
    isolation::check_request(state, &by.owner, spec)?;
    check_limits(&spec.limits)?;
    check_screen(spec)?;
    check_labels(labels)?;
    expiry::check(state, by, &by.owner, now, command.life)?;
    placement::check(constraints)?;
    let publish = published::check(&spec.publish, spec.network)?;
    if spec.self_fork > MAX_SELF_FORK {
        return Err(invalid(
            "selfFork",
            Problem::AtMost {
                max: MAX_SELF_FORK as usize,
            },
        ));
    }
    check_attach(attach, group.is_some(), first_boot.as_ref())?;
    Ok(publish)
}

/// Refuses an image that this VM cannot boot from.
fn check_image(image: &Image, command: &CreateVm) -> Result<(), Rejection> {
    if image.is_layer {
        return Err(invalid(
            "image",
            Problem::ImageIsLayer {
                name: image.name.clone(),
            },
        ));
    }
    check_start(image, command.spec.machine, command.first_boot.as_ref())?;
    if image.is_lost() {
        return Err(Rejection::WrongState {
            kind: ObjectKind::Image,
            name: image.name.clone(),
            problem: Problem::ImageLost,
        });
    }
    Ok(())
}

/// Completes the requested specification with its image, disk size, attachments and egress policy.
fn resolve_spec(
    state: &State,
    by: &Actor,
    command: &CreateVm,
    image: &Image,
    publish: Vec<u16>,
) -> Result<VmSpec, Rejection> {
    let CreateVm {
        spec,
        attach,
        serving,
        egress: policy,
        ..
    } = command;

    let mut spec = VmSpec {
        image: image.id,
        disk_bytes: disk_size(image, spec.disk_bytes)?,
        publish,
        attachments: Attachments::default(),
        rates: rates::changed(state, &by.owner, Default::default(), spec.rates.into())?,
        ..spec.clone()
    };
    spec.attachments.layers = layers::changed(state, by, &spec, &attach.mounts)?;
    devices::request(&mut spec, attach)?;
    size::check_resizable(state, &spec)?;
    volume_mounts::choose(state, by, &by.owner, &mut spec, &attach.volumes)?;
    egress::choose(state, &by.owner, &mut spec, policy.as_ref(), serving)?;
    Ok(spec)
}

/// Refuses a name or an id that is taken.
fn check_unique(state: &State, by: &Actor, command: &CreateVm) -> Result<(), Rejection> {
    let CreateVm { id, name, .. } = command;
    if state.vms.named(&by.owner, name).is_some() {
        return Err(Rejection::NameTaken {
            kind: ObjectKind::Vm,
            name: name.clone(),
        });
    }
    if state.vms.contains_key(id) || state.tombstones.contains_key(&ObjectId::Vm(*id)) {
        return Err(removal::id_taken(ObjectKind::Vm, id));
    }
    Ok(())
}

/// Chooses the VM's node, and its place in its group. For a VM that waits for devices, also records in `spec` on which
/// nodes it may start.
fn place(
    state: &State,
    by: &Actor,
    command: &CreateVm,
    image: &Image,
    spec: &mut VmSpec,
) -> Result<(NodeId, Option<InGroup>), Rejection> {
    let CreateVm {
        id,
        node,
        constraints,
        candidates,
        labels,
        group,
        node_ports,
        ..
    } = command;
    let demand = placement::PlacementRequest {
        by,
        owner: &by.owner,
        labels,
        constraints,
        candidates,
        count: 1,
    };

    // Ports that the user chose are checked for one node only.
    if spec.attachments.devices.waits && node_ports.is_empty() {
        spec.attachments.devices.nodes = placement::allowed(state, &demand, node.as_deref(), spec)?;
    }

    let joined = match group {
        Some(group) => Some(group::join(state, by, group, *id)?),
        None => None,
    };
    let node = match joined.as_ref().and_then(|joined| joined.node) {
        Some(group_node) => {
            group::beside(state, &demand, node.as_deref(), group_node, spec, image)?
        }
        None => placement::of_vm(state, &demand, node.as_deref(), spec, image)?,
    };
    Ok((node, joined.map(|joined| joined.group)))
}

/// Refuses attachments that are invalid, or do not go with other options.
fn check_attach(
    attach: &Attach,
    is_member: bool,
    first_boot: Option<&FirstBoot>,
) -> Result<(), Rejection> {
    let lacks_agent = first_boot.is_some_and(|first| !first.installs_agent);
    if lacks_agent && !attach.mounts.is_empty() {
        return Err(layers::no_agent());
    }
    if lacks_agent && !attach.volumes.mounts.is_empty() {
        return Err(volume_mounts::no_agent());
    }

    if is_member && attach.devices.as_ref().is_some_and(|all| !all.is_empty()) {
        return Err(invalid("device", Problem::DevicesInGroup));
    }
    layers::check(&attach.mounts)?;
    devices::check(attach)
}

/// Refuses VMs that could not be started.
fn check_start(
    image: &Image,
    machine: MachineModel,
    first_boot: Option<&FirstBoot>,
) -> Result<(), Rejection> {
    let name = &image.name;
    match (image.kernel.is_some(), image.firmware) {
        (false, None) => {
            return Err(invalid("image", Problem::NoKernel { name: name.clone() }));
        }
        (false, Some(_)) if machine == MachineModel::Microvm => {
            return Err(invalid("machine", Problem::NeedsQ35 { name: name.clone() }));
        }
        _ => {}
    }

    let Some(first_boot) = first_boot else {
        return Ok(());
    };
    if image.is_black_box() && *first_boot != FirstBoot::default() {
        return Err(invalid(
            "firstBoot",
            Problem::NoSettings { name: name.clone() },
        ));
    }

    let has_agent = first_boot.installs_agent && image.guest_agent == GuestAgent::ForkyPig;
    let is_script = first_boot.user_data.is_empty() || first_boot.user_data.starts_with("#!");
    if image.kernel.is_some() && !(has_agent && is_script) {
        return Err(invalid(
            "firstBoot",
            Problem::NoCloudInit { name: name.clone() },
        ));
    }

    let keys: usize = first_boot.ssh_keys.iter().map(String::len).sum();
    if keys + first_boot.user_data.len() + first_boot.password.len() > MAX_FIRST_BOOT {
        return Err(invalid(
            "firstBoot",
            Problem::FirstBootTooLarge {
                max: MAX_FIRST_BOOT,
            },
        ));
    }
    for line in first_boot.ssh_keys.iter().chain([&first_boot.password]) {
        check_line("firstBoot", line)?;
    }
    Ok(())
}

pub(super) fn check_screen(spec: &VmSpec) -> Result<(), Rejection> {
    match spec.screen {
        Some(screen) if !screen.is_supported() => Err(invalid("screen", Problem::BadScreen)),
        Some(_) if spec.machine != MachineModel::Q35 => {
            Err(invalid("machine", Problem::ScreenNeedsQ35))
        }
        _ => Ok(()),
    }
}

/// Refuses limits that QEMU cannot work with.
fn check_limits(limits: &Limits) -> Result<(), Rejection> {
    if limits
        .cpu_percent
        .is_some_and(|percent| !(1..=MAX_CPUS * 100).contains(&percent))
    {
        return Err(invalid(
            "limits.cpu",
            Problem::BadCpuLimit { max: MAX_CPUS },
        ));
    }
    if limits
        .memory_bytes
        .is_some_and(|bytes| !(MIN_MEMORY_LIMIT..=i64::MAX as u64).contains(&bytes))
    {
        return Err(invalid("limits.memory", Problem::MemoryLimitTooLow));
    }
    if limits
        .pids
        .is_some_and(|pids| !(MIN_PIDS..=MAX_PIDS).contains(&pids))
    {
        return Err(invalid(
            "limits.pids",
            Problem::OutOfRange {
                min: MIN_PIDS,
                max: MAX_PIDS,
            },
        ));
    }
    Ok(())
}

pub(super) fn check_cpu_model(model: &str) -> Result<(), Rejection> {
    check_line("cpuModel", model)?;
    let is_plain = model
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"_.,=+-".contains(&b));
    if model.is_empty() || !is_plain {
        return Err(invalid("cpuModel", Problem::BadCpuModel));
    }
    Ok(())
}

/// The disk's size in bytes; 0 for no disk.
fn disk_size(image: &Image, requested_bytes: u64) -> Result<u64, Rejection> {
    let image_bytes = image.root_disk().map_or(0, |disk| disk.virtual_bytes);
    if requested_bytes == 0 {
        return Ok(if image.is_cdrom() {
            EMPTY_DISK
        } else {
            image_bytes
        });
    }
    if requested_bytes < image_bytes {
        return Err(invalid(
            "disk",
            Problem::DiskSmallerThanImage { bytes: image_bytes },
        ));
    }
    if !requested_bytes.is_multiple_of(SECTOR) {
        return Err(invalid("disk", Problem::UnalignedDisk { sector: SECTOR }));
    }
    Ok(requested_bytes)
}

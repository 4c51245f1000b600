//! Commands for VMs, and reports about them.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    check_labels, check_line, group, ha as on_loss, invalid, life, moving, operation, placement,
    published, removal, reset, schedule as schedules,
};
use crate::state::{
    command::{Command, PowerAction, VmReport},
    ids::{NodeId, VmId},
    model::{
        Firmware, FirstBoot, GuestAgent, Ha, Image, Limits, Machine, Millis, ObjectId, Phase,
        Power, Source, State, Vm, VmSpec,
    },
    names,
    owners::{Actor, Owned as _},
    quotas::Usage,
    response::{Kind, Outcome, Rejection, Response},
    sizes::size,
};

/// Memory sizes are multiples of this, in bytes: the size of a huge page.
const MEMORY_UNIT: u64 = 2 << 20;
/// Minimum memory of a VM in bytes.
const MIN_MEMORY: u64 = 32 << 20;
/// Maximum number of virtual processors.
const MAX_CPUS: u32 = 255;
/// Minimum memory limit of a QEMU process in bytes. QEMU itself needs half of it.
const MIN_MEMORY_LIMIT: u64 = 64 << 20;
/// Minimum thread limit. QEMU needs threads of its own, one for each virtual processor, and some for disk I/O.
const MIN_PIDS: u32 = 16;
/// Maximum thread limit: Linux's own maximum.
const MAX_PIDS: u32 = 4_194_304;
/// Maximum `self_fork` limit of a family.
const MAX_SELF_FORK: u32 = 1_000;
/// Maximum size of what a guest gets when it boots for the first time, bytes.
const MAX_FIRST_BOOT: usize = 64 << 10;
/// Disk sizes are multiples of this, in bytes.
pub(super) const SECTOR: u64 = 512;

pub(super) fn create(state: &mut State, by: &Actor, now: Millis, command: &Command) -> Outcome {
    let Command::CreateVm {
        id,
        name,
        image,
        node,
        constraints,
        candidates,
        cpus,
        memory_bytes,
        disk_bytes,
        machine,
        accelerator,
        cpu_model,
        cmdline,
        limits,
        restart,
        labels,
        network,
        publish,
        self_fork,
        unready,
        life: how_long,
        schedule,
        ha,
        group,
        node_ports,
        first_boot,
    } = command
    else {
        unreachable!("called for this command only");
    };
    names::check_name("name", name)?;
    names::check_owner("owner", &by.owner)?;
    if !(1..=MAX_CPUS).contains(cpus) {
        return Err(invalid("cpus", format!("must be 1 to {MAX_CPUS}")));
    }
    if *memory_bytes < MIN_MEMORY || !memory_bytes.is_multiple_of(MEMORY_UNIT) {
        return Err(invalid(
            "memory",
            "must be a multiple of 2 MiB and at least 32 MiB",
        ));
    }
    if let Some(group) = group {
        names::check_name("group", group)?;
    }
    check_line("cmdline", cmdline)?;
    if let Some(model) = cpu_model {
        check_cpu_model(model)?;
    }
    check_limits(limits)?;
    check_labels(labels)?;
    life::check(state, by, &by.owner, now, *how_long)?;
    placement::check(constraints)?;
    let publish = published::check(publish, *network)?;
    if *self_fork > MAX_SELF_FORK {
        return Err(invalid(
            "selfFork",
            format!("must be at most {MAX_SELF_FORK}"),
        ));
    }
    let image = names::image(state, by, image)?;
    let firmware = state.firmware.get(&image.id).copied();
    check_start(image, firmware, *machine, first_boot.as_ref())?;
    if image.nodes.is_empty() {
        return Err(Rejection::WrongState {
            kind: Kind::Image,
            name: image.name.clone(),
            problem: "is lost: the only node that held it was removed; delete and import it again"
                .to_owned(),
        });
    }
    let spec = VmSpec {
        image: image.id,
        cpus: *cpus,
        memory_bytes: *memory_bytes,
        disk_bytes: disk_size(state.version, image, *disk_bytes)?,
        machine: *machine,
        accelerator: *accelerator,
        cpu_model: cpu_model.clone(),
        cmdline: cmdline.clone(),
        limits: *limits,
        restart: *restart,
        network: *network,
        publish,
        self_fork: *self_fork,
        unready: *unready,
    };
    if state.vms.named(&by.owner, name).is_some() {
        return Err(Rejection::NameTaken {
            kind: Kind::Vm,
            name: name.clone(),
        });
    }
    if state.vms.contains_key(id) || state.tombstones.contains_key(&ObjectId::Vm(*id)) {
        return Err(removal::id_taken(Kind::Vm, id));
    }
    let wanted = placement::Wanted {
        by,
        labels,
        constraints,
        candidates,
        count: 1,
    };
    let joined = match group {
        Some(group) => Some(group::join(state, by, group, *id)?),
        None => None,
    };
    let node = match joined.as_ref().and_then(|joined| joined.node) {
        Some(with) => group::beside(state, &wanted, node.as_deref(), with, &spec, image)?,
        None => placement::of_vm(state, &wanted, node.as_deref(), &spec, image)?,
    };
    let node_ports = published::chosen(state, node, &spec.publish, node_ports)?;
    if let Some(schedule) = schedule {
        schedules::check(state, schedule, node, candidates)?;
    }
    let vm = Vm {
        labels: labels.clone(),
        family: (*self_fork > 0).then_some(*id),
        life: *how_long,
        schedule: *schedule,
        // No confirmation by the node is needed: it sees the setting before it starts the VM for the first time.
        ha: if *ha { Ha::Restore } else { Ha::Off },
        group: joined.map(|joined| joined.group),
        ..Vm::new(*id, name.clone(), &by.owner, node, spec, Source::Image, now)
    };
    if *ha {
        on_loss::check_alone(&vm)?;
    }
    state.check_quota(&by.owner, Usage::of_vm(&vm))?;
    state.vms.insert(*id, Arc::new(vm));
    if !node_ports.is_empty() {
        state.ports.insert(*id, node_ports);
    }
    if let Some(first_boot) = first_boot {
        state.first_boots.insert(*id, Arc::new(first_boot.clone()));
    }
    Ok(Response::Vm(*id))
}

/// Refuses VMs that could not be started.
fn check_start(
    image: &Image,
    firmware: Option<Firmware>,
    machine: Machine,
    first_boot: Option<&FirstBoot>,
) -> Result<(), Rejection> {
    let name = &image.name;
    match (image.kernel.is_some(), firmware) {
        (false, None) => {
            return Err(invalid(
                "image",
                format!("{name:?} has no kernel, which a VM is started from"),
            ));
        }
        (false, Some(_)) if machine == Machine::Microvm => {
            return Err(invalid(
                "machine",
                format!("{name:?} boots from its disk, which needs the machine q35"),
            ));
        }
        _ => {}
    }
    let Some(first_boot) = first_boot else {
        return Ok(());
    };
    let has_agent = first_boot.installs_agent && image.guest_agent == GuestAgent::ForkyPig;
    let is_script = first_boot.user_data.is_empty() || first_boot.user_data.starts_with("#!");
    if image.kernel.is_some() && !(has_agent && is_script) {
        let problem = "settings need Forky Pig's agent, and user data must begin with #!";
        return Err(invalid(
            "firstBoot",
            format!("{name:?} boots without cloud-init: {problem}"),
        ));
    }
    let keys: usize = first_boot.ssh_keys.iter().map(String::len).sum();
    if keys + first_boot.user_data.len() + first_boot.password.len() > MAX_FIRST_BOOT {
        return Err(invalid(
            "firstBoot",
            format!("must have at most {} KiB", MAX_FIRST_BOOT >> 10),
        ));
    }
    for line in first_boot.ssh_keys.iter().chain([&first_boot.password]) {
        check_line("firstBoot", line)?;
    }
    Ok(())
}

/// Refuses limits that QEMU cannot work with.
fn check_limits(limits: &Limits) -> Result<(), Rejection> {
    if limits
        .cpu_percent
        .is_some_and(|percent| !(1..=MAX_CPUS * 100).contains(&percent))
    {
        return Err(invalid(
            "limits.cpu",
            format!("must be 1% to {MAX_CPUS} processors"),
        ));
    }
    if limits
        .memory_bytes
        .is_some_and(|bytes| !(MIN_MEMORY_LIMIT..=i64::MAX as u64).contains(&bytes))
    {
        return Err(invalid("limits.memory", "must be at least 64 MiB"));
    }
    if limits
        .pids
        .is_some_and(|pids| !(MIN_PIDS..=MAX_PIDS).contains(&pids))
    {
        return Err(invalid(
            "limits.pids",
            format!("must be {MIN_PIDS} to {MAX_PIDS}"),
        ));
    }
    Ok(())
}

fn check_cpu_model(model: &str) -> Result<(), Rejection> {
    check_line("cpuModel", model)?;
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"_.,=+-".contains(&b);
    if model.is_empty() || !model.bytes().all(allowed) {
        return Err(invalid(
            "cpuModel",
            "may hold letters, digits and _.,=+- only",
        ));
    }
    Ok(())
}

/// The disk's size in bytes; 0 for no disk.
fn disk_size(version: u32, image: &Image, asked: u64) -> Result<u64, Rejection> {
    let least = image.disk.as_ref().map_or(0, |disk| disk.virtual_bytes);
    if asked == 0 {
        return Ok(least);
    }
    if asked < least {
        return Err(invalid(
            "disk",
            format!("must be at least the image's {}", size(version, least)),
        ));
    }
    if !asked.is_multiple_of(SECTOR) {
        return Err(invalid(
            "disk",
            format!("must be a multiple of {SECTOR} bytes"),
        ));
    }
    Ok(asked)
}

pub(super) fn set_power(
    state: &mut State,
    by: &Actor,
    now: Millis,
    vm: &str,
    action: PowerAction,
) -> Outcome {
    let found = names::vm(state, by, vm)?;
    found.check_ruled_by(by)?;
    reset::check_free(state, found)?;
    let vm = Arc::clone(found);
    let id = vm.id;
    let Wanted { power, boots } = wanted_power(&vm, action)?;
    if !vm.counts_as_running() && matches!(power, Power::Running | Power::Paused) {
        state.check_quota(&vm.ownership.owner, Usage::of_running(&vm))?;
    }
    if power != vm.power || boots {
        state.vms.change(&id, |vm| {
            vm.power = power;
            vm.rests_from = None;
            vm.generation += 1;
            if boots {
                vm.boot += 1;
                vm.boots();
                vm.phase = Phase::Pending;
                vm.reason.clear();
                vm.restarts = 0;
                vm.failed_steps.clear();
            }
            if boots || is_stopped(power) {
                vm.next_start = None;
            }
        });
    }
    if vm.power == Power::Suspended {
        reset::forget_moment(state, now, id);
    }
    Ok(Response::Vm(id))
}

fn is_stopped(power: Power) -> bool {
    matches!(power, Power::Stopped { .. })
}

/// The effect of a power action.
struct Wanted {
    power: Power,
    /// Whether the VM boots again.
    boots: bool,
}

fn wanted_power(vm: &Vm, action: PowerAction) -> Result<Wanted, Rejection> {
    let ended = matches!(vm.phase, Phase::Failed | Phase::Stopped);
    let refuse = |problem: &str| {
        Err(Rejection::WrongState {
            kind: Kind::Vm,
            name: vm.name.clone(),
            problem: problem.to_owned(),
        })
    };
    let (power, boots) = match (action, vm.power) {
        (PowerAction::Stop | PowerAction::ForceStop, Power::Suspended) => {
            (Power::Stopped { force: true }, false)
        }
        (_, Power::Suspended) => {
            return refuse("is suspended: resume it, or stop it first to start it from its disk");
        }
        (PowerAction::Start, Power::Stopped { .. }) => (Power::Running, true),
        (PowerAction::Start, Power::Running | Power::Paused)
            if ended || vm.next_start.is_some() =>
        {
            (Power::Running, true)
        }
        (PowerAction::Start, Power::Running) => (Power::Running, false),
        (PowerAction::Start, Power::Paused) => return refuse("is paused: resume it"),

        (PowerAction::Stop, Power::Stopped { force }) => (Power::Stopped { force }, false),
        (PowerAction::Stop, Power::Running | Power::Paused) => {
            (Power::Stopped { force: false }, false)
        }
        (PowerAction::ForceStop, _) => (Power::Stopped { force: true }, false),

        (PowerAction::Pause | PowerAction::Resume, Power::Stopped { .. }) => {
            return refuse("is stopped or being stopped: start it");
        }
        (PowerAction::Pause | PowerAction::Resume, Power::Running | Power::Paused) if ended => {
            return refuse("is not running: start it");
        }
        (PowerAction::Pause, Power::Running | Power::Paused) => (Power::Paused, false),
        (PowerAction::Resume, Power::Running | Power::Paused) => (Power::Running, false),

        (PowerAction::Restart, Power::Stopped { .. }) => {
            return refuse("is stopped or being stopped: start it");
        }
        (PowerAction::Restart, Power::Running | Power::Paused) => (Power::Running, true),
    };
    Ok(Wanted { power, boots })
}

pub(super) fn delete(state: &mut State, by: &Actor, now: Millis, vm: &str, force: bool) -> Outcome {
    let vm = names::vm(state, by, vm)?;
    vm.check_ruled_by(by)?;
    let ended = matches!(vm.phase, Phase::Stopped | Phase::Failed);
    if !force && !ended && matches!(vm.power, Power::Running | Power::Paused) {
        return Err(Rejection::WrongState {
            kind: Kind::Vm,
            name: vm.name.clone(),
            problem: "is running: stop it first, or use --force".to_owned(),
        });
    }
    let id = vm.id;
    schedules::forget(state, now, id);
    remove(state, now, id);
    Ok(Response::DeletedVm(id))
}

/// Removes a VM. Also deletes snapshots that only this VM needed.
pub(super) fn remove(state: &mut State, now: Millis, id: VmId) {
    let Some(vm) = state.vms.remove(&id) else {
        return;
    };
    state.ports.remove(&id);
    state.first_boots.remove(&id);
    moving::forget_stay(state, vm.node, id);
    removal::bury(
        state,
        now,
        ObjectId::Vm(id),
        &vm.name,
        &BTreeSet::from([vm.node]),
    );
    match vm.source {
        Source::Image => {}
        Source::Snapshot(snapshot) => removal::collect(state, now, Some(snapshot)),
    }
}

/// Never refused: VMs may be gone, moved or restarted since the report.
pub(super) fn report(state: &mut State, node: NodeId, reports: &[VmReport]) -> Outcome {
    for report in reports {
        let Some(vm) = state.vms.get(&report.vm) else {
            continue;
        };
        if vm.node != node || report.boot != vm.boot {
            continue;
        }
        // The report is from before the VM was suspended or resumed.
        if (vm.power == Power::Suspended) != (report.phase == Phase::Suspended) {
            continue;
        }
        state.vms.change(&report.vm, |vm| note(vm, report));
        if report.phase == Phase::Running {
            state.first_boots.remove(&report.vm);
        }
    }
    Ok(Response::Done)
}

fn note(vm: &mut Vm, report: &VmReport) {
    vm.phase = report.phase;
    vm.reason.clone_from(&report.reason);
    vm.reported_boot = report.boot;
    if matches!(report.phase, Phase::Running | Phase::Paused) {
        // The node now has its own record of the disk layers.
        vm.disk = None;
    }
    if report.ending.is_some() {
        vm.ending.clone_from(&report.ending);
    }
    vm.restarts = report.restarts;
    if vm.restarts > 0 {
        vm.boots();
    }
    // A VM that was stopped in the meantime is not restarted.
    let waits = report.phase == Phase::Restarting && !is_stopped(vm.power);
    vm.next_start = report.next_start.filter(|_| waits);
    // The guest powered off. The VM stays off until a user starts it.
    if report.phase == Phase::Stopped && !is_stopped(vm.power) {
        vm.power = Power::Stopped { force: false };
        vm.generation += 1;
    }
}

/// Never refused: the VM may be gone or restarted.
pub(super) fn report_steps(state: &mut State, vm: VmId, boot: u64, failed: &[String]) -> Outcome {
    let is_news = |vm: &&Arc<Vm>| vm.boot == boot && vm.failed_steps != failed;
    if state.vms.get(&vm).filter(is_news).is_some() {
        state.vms.change(&vm, |vm| {
            vm.failed_steps = failed.to_vec();
            operation::hold_if_unready(vm);
        });
    }
    Ok(Response::Done)
}

//! Holds the guest of a machine with maxima to its size: the preloaded library protects the memory beyond the guest's
//! [`Grant`], and a control group limits its processor time.

use super::{
    errors::{MachineError, NotReady, in_thread, system},
    instance::Instance,
    launch::Launch,
};
use crate::{
    hardware::Accelerator,
    memory_slots::{Grant, GuestSize, MemorySlots},
    preload::Library,
    spec::Start,
};

const CANNOT_LIMIT: &str = "cannot limit the guest's memory";
/// Processor time for QEMU's own threads, percent of one processor.
const QEMU_PERCENT: u32 = 25;

/// Returns the slots and the size, if `launch` boots a kernel on a machine with maxima.
pub(super) fn at_boot(launch: &Launch) -> Option<(MemorySlots, GuestSize)> {
    if !launch.start.boots() {
        return None;
    }
    MemorySlots::of(&launch.hardware).zip(launch.boot_size)
}

/// Tells a kernel the size with which it boots.
pub(super) fn add_kernel_words(launch: &mut Launch) {
    if let Some((slots, size)) = at_boot(launch)
        && let Start::Boot { cmdline, .. } = &mut launch.start
    {
        // In front, because the line may end with arguments for the first process.
        *cmdline = format!("{} {cmdline}", slots.kernel_words(size));
    }
}

/// Enforces the grant that is in the guest's memory, and returns it.
pub(super) async fn load_grant(vm: &Instance) -> Result<Grant, MachineError> {
    let slots = slots(vm)?;
    let library = vm.library();
    let words = in_thread(CANNOT_LIMIT, move || {
        library.load_limit(slots.firmware_pages())
    });
    Ok(slots.decode(words.await?))
}

/// Stores and enforces a grant. The guest loses the content of the slots beyond it.
pub(super) async fn set_grant(
    library: Library,
    slots: MemorySlots,
    grant: Grant,
) -> Result<(), MachineError> {
    in_thread(CANNOT_LIMIT, move || {
        library.set_limit(slots.firmware_pages(), slots.encode(grant))
    })
    .await
}

pub(super) fn slots(vm: &Instance) -> Result<MemorySlots, NotReady> {
    MemorySlots::of(&vm.record.hardware).ok_or(NotReady::NoMaxima)
}

/// Weighs a new process. A fork with maxima gets its weight with its limit, because only its stream knows its size.
pub(super) fn weigh_at_start(vm: &Instance, launch: &Launch) {
    match (MemorySlots::of(&launch.hardware), launch.boot_size) {
        (None, _) => weigh(vm, launch.hardware.cpus),
        (Some(_), Some(size)) => weigh(vm, size.cpus),
        (Some(_), None) => {}
    }
}

/// Gives the process a share of a full host that follows its number of processors.
fn weigh(vm: &Instance, cpus: u32) {
    if let (Accelerator::Kvm, Some(group)) = (vm.record.hardware.accelerator, &vm.cgroup) {
        vm.engine.priorities.weigh(vm.process.id(), group, cpus);
    }
}

/// Limits the process to the time of `cpus` processors, or to `own_percent` if that is less. Returns whether a guest
/// gains nothing by starting further processors.
pub(super) fn limit_cpus(
    vm: &Instance,
    cpus: u32,
    own_percent: Option<u32>,
) -> Result<bool, MachineError> {
    let hardware = &vm.record.hardware;
    if hardware.accelerator == Accelerator::Tcg {
        // All emulated processors share one thread.
        return Ok(true);
    }

    weigh(vm, cpus);

    let of_size = (cpus < hardware.cpus).then_some(cpus * 100 + QEMU_PERCENT);
    let percent = of_size.into_iter().chain(own_percent).min();
    let limited = vm
        .cgroup
        .as_deref()
        .map(|group| os::cgroups::set_cpu_limit(group, percent));
    let is_limited = limited
        .transpose()
        .map_err(system("cannot limit the CPU time"))?;
    Ok(is_limited == Some(true) || of_size.is_none())
}

//! The rules for the processors, memory and disk of a VM. They are the same for new VMs, forks and resizes.

use super::fields::{SECTOR, invalid};
use crate::{
    model::{MAX_RESIZABLE_MEMORY, Size, State, VmSpec},
    problem::Problem,
    response::Rejection,
};

/// Memory sizes are multiples of this, in bytes: the size of a huge page.
const MEMORY_UNIT: u64 = 2 << 20;
/// Minimum memory of a VM in bytes.
const MIN_MEMORY: u64 = 32 << 20;
/// Maximum number of virtual processors.
pub(super) const MAX_CPUS: u32 = 255;
/// Largest size to which a disk can grow, in bytes. A size that QEMU refuses would prevent all later boots.
pub(super) const MAX_DISK: u64 = 64 << 40;

/// Refuses a size that no VM can have, or that does not go with the maxima.
pub(super) fn check(size: Size, maxima: Option<Size>) -> Result<(), Rejection> {
    check_cpus("cpus", size.cpus)?;
    check_memory("memory", size.memory_bytes)?;
    let Some(maxima) = maxima else {
        return Ok(());
    };

    check_cpus("maxCpus", maxima.cpus)?;
    check_memory("maxMemory", maxima.memory_bytes)?;
    if maxima.memory_bytes > MAX_RESIZABLE_MEMORY {
        return Err(invalid(
            "maxMemory",
            Problem::SizeOutOfRange {
                min: MIN_MEMORY,
                max: MAX_RESIZABLE_MEMORY,
            },
        ));
    }

    if size.cpus > maxima.cpus {
        return Err(invalid("cpus", Problem::BeyondMaxCpus { max: maxima.cpus }));
    }
    if size.memory_bytes > maxima.memory_bytes {
        return Err(invalid(
            "memory",
            Problem::BeyondMaxMemory {
                max: maxima.memory_bytes,
            },
        ));
    }
    Ok(())
}

fn check_cpus(field: &str, cpus: u32) -> Result<(), Rejection> {
    if !(1..=MAX_CPUS).contains(&cpus) {
        return Err(invalid(
            field,
            Problem::OutOfRange {
                min: 1,
                max: MAX_CPUS,
            },
        ));
    }
    Ok(())
}

fn check_memory(field: &str, bytes: u64) -> Result<(), Rejection> {
    if bytes < MIN_MEMORY || !bytes.is_multiple_of(MEMORY_UNIT) {
        return Err(invalid(field, Problem::BadMemory));
    }
    Ok(())
}

/// Refuses maxima for a VM whose size cannot change while it runs.
pub(super) fn check_resizable(state: &State, spec: &VmSpec) -> Result<(), Rejection> {
    if spec.maxima.is_none() {
        return Ok(());
    }

    if state
        .images
        .get(&spec.image)
        .is_some_and(|image| !image.allows_maxima())
    {
        return Err(invalid("maxMemory", Problem::ImageWithoutMaxima));
    }
    if spec.has_devices() {
        return Err(invalid("device", Problem::DevicesWithMaxima));
    }
    Ok(())
}

/// Sets the processors and memory of a guest that does not boot for it.
pub(super) fn change_live(spec: &mut VmSpec, requested: Size) -> Result<(), Rejection> {
    let size = requested.or(spec.size());
    if size == spec.size() {
        return Ok(());
    }

    if spec.maxima.is_none() {
        let field = if size.cpus == spec.cpus {
            "memory"
        } else {
            "cpus"
        };
        return Err(invalid(
            field,
            Problem::FixedSize {
                cpus: spec.cpus,
                memory_bytes: spec.memory_bytes,
            },
        ));
    }
    check(size, spec.maxima)?;

    spec.set_size(size);
    Ok(())
}

pub(super) fn grow_disk(spec: &mut VmSpec, disk_bytes: u64) -> Result<(), Rejection> {
    if spec.disk_bytes == 0 {
        return Err(invalid("disk", Problem::NoDiskToGrow));
    }
    if disk_bytes < spec.disk_bytes {
        return Err(invalid(
            "disk",
            Problem::DiskShrinks {
                bytes: spec.disk_bytes,
            },
        ));
    }
    if disk_bytes > MAX_DISK || !disk_bytes.is_multiple_of(SECTOR) {
        return Err(invalid(
            "disk",
            Problem::BadDiskSize {
                sector: SECTOR,
                max: MAX_DISK,
            },
        ));
    }

    spec.disk_bytes = disk_bytes;
    Ok(())
}

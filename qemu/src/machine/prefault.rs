//! Takes page faults for a fork before its guest starts: those that an earlier fork of the snapshot took. Under KVM,
//! each of them would leave the guest.

use std::{ops::Range, os::fd::AsFd, sync::Arc};

use super::{
    errors::{MachineError, in_thread, system},
    instance::Instance,
};
use crate::{
    memory_map::MemoryMap, page_set::split, preload::Access, sys::descriptors, working_set::Faults,
};

/// Pages in a GiB.
const GIB: u32 = 1 << 18;
/// The library checks after this many pages whether it reads from the disk.
const PIECE_PAGES: u32 = 64;

/// Which pages to map ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// For a fork that somebody waits for. Written pages are known exactly, and most of them would fault twice.
    Written,
    /// For a ready fork. A guest reads only a quarter of the pages that Linux maps around its faults.
    All,
}

/// Maps pages of a loaded process. Does nothing while files of its memory are still arriving.
pub(super) async fn run(
    vm: &Instance,
    faults: Arc<Faults>,
    scope: Scope,
) -> Result<(), MachineError> {
    let engine = &vm.engine;
    let mut files = vm.record.mapped.iter().flat_map(MemoryMap::files);
    if files.any(|file| engine.layout.base(file).is_symlink() && !engine.bases.is_in_memory(file)) {
        return Ok(());
    }

    // All processors use the same tables. Without CAP_SYS_PTRACE none is found, and only the host's tables are filled.
    let vcpu = descriptors::find(vm.pid(), vm.process.pidfd(), "anon_inode:kvm-vcpu:0")
        .map_err(system("cannot open a CPU of KVM"))?;
    let low_pages = vm
        .record
        .hardware
        .machine
        .low_pages(vm.record.memory_pages());
    let library = vm.library();

    in_thread("cannot map pages ahead", move || {
        let vcpu = vcpu.as_ref().map(AsFd::as_fd);
        library.populate(Access::Write, &physical(&faults.written, low_pages), vcpu)?;
        if scope == Scope::All {
            library.populate(Access::Read, &physical(&faults.read, low_pages), vcpu)?;
        }
        Ok(())
    })
    .await
}

/// Cuts runs into pieces, each with its first physical page in the guest.
fn physical(runs: &[Range<u32>], low_pages: u32) -> Vec<(Range<u32>, u32)> {
    let mut placed = Vec::new();
    for piece in split(runs, PIECE_PAGES) {
        if piece.start < low_pages {
            placed.push((piece.start..piece.end.min(low_pages), piece.start));
        }
        if piece.end > low_pages {
            let start = piece.start.max(low_pages);
            placed.push((start..piece.end, 4 * GIB + (start - low_pages)));
        }
    }
    placed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::MachineType;

    #[test]
    fn memory_continues_above_the_addresses_of_devices() {
        let low = MachineType::Microvm.low_pages(4 * GIB);
        assert_eq!(
            physical(&[1..2, low - 1..low + 2], low),
            [
                (1..2, 1),
                (low - 1..low, 3 * GIB - 1),
                (low..low + 2, 4 * GIB)
            ]
        );
    }
}

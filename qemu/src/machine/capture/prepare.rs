//! The first part of a capture: opens the disk's next overlay, flushes the disk, and copies memory once while the guest
//! runs.

use std::{fs::File, os::unix::fs::fchown};

use os::{failpoint, files::remove_if_there};
use tokio::time::Instant;

use super::{
    copier::{CopyRound, copy},
    draft::{Draft, Target},
    errors::{CaptureError, write},
    flush::flush,
    guest_memory::{GuestMemory, read_other_blocks},
    prepared::{Prepared, Round},
    report::Report,
    request::{Mode, PrepareRequest},
    seal::{self, MemoryPlan},
    tasks::unless_cancelled,
};
use crate::{
    layout,
    loan::{self, Loan},
    machine::{chain::DiskChain, instance::Instance},
    memory::Changes,
    memory_map::MemoryMap,
    names::BaseName,
};

/// Does the work that can be done long before the pause. `early_map` describes an early base that is still unused.
pub(super) async fn begin(
    vm: &mut Instance,
    disk: &mut DiskChain,
    guest: &mut GuestMemory,
    early_map: Option<MemoryMap>,
    request: PrepareRequest,
) -> Result<Prepared, CaptureError> {
    let PrepareRequest {
        stream,
        layer,
        mode,
        cancel,
    } = request;

    let begun = Instant::now();
    let is_tracked = guest.open(vm).await?.lock().is_tracked();
    if mode == Mode::Live && !is_tracked {
        return Err(CaptureError::NotTracked);
    }

    vm.learn_cpu_features().await;
    disk.open_next_overlay(vm, &layer).await?;
    unless_cancelled(&cancel, flush(vm)).await?;
    failpoint::reached("capture.flushed");

    let (draft, plan) = begin_draft(vm, guest, early_map, BaseName(stream.0.clone())).await?;
    let mut prepared = Prepared {
        stream,
        cancel,
        draft,
        plan,
        unread: Changes::default(),
        unsifted: Vec::new(),
        last_round: Round::default(),
        other_blocks: Vec::new(),
        report: Report {
            live: is_tracked && mode != Mode::Paused,
            ..Report::default()
        },
    };

    // Most of the time for copying a screen's memory goes to page faults, so this takes them before the pause.
    if vm.record.hardware.has_screen() {
        prepared.other_blocks = read_other_blocks(guest.opened()?, Vec::new()).await?;
    }
    if prepared.copies_ahead() {
        guest.remove_many_marks(vm).await?;
        prepared = copy(guest.opened()?, prepared, CopyRound::Begin).await?;
    }
    failpoint::reached_by("capture.prepared", vm.pid());

    prepared.report.ahead = begun.elapsed();
    Ok(prepared)
}

/// Creates the file for the state of the devices. Lends it to QEMU, and also the writable layer, which QEMU opens again
/// for reading when the disk switches to the next one.
pub(super) async fn lend_files_for_pause(vm: &Instance) -> Result<(), CaptureError> {
    // Remove the file instead of overwriting it: a file system writes a file to disk on close if its old content was
    // replaced.
    let devices = vm.dir.device_state();
    let path = vm.engine.layout.root().join(&devices);
    remove_if_there(&path).map_err(write("devices' state"))?;

    let (uid, gid) = vm.record.user.unzip();
    File::create_new(&path)
        .and_then(|file| fchown(file, uid, gid))
        .map_err(write("devices' state"))?;

    let top = vm.record.layers.first();
    let top = top.map(|top| Loan::once(layout::layer(top), loan::Mode::Read));
    let devices = Loan::once(devices, loan::Mode::Write);
    Ok(vm.lend(top.into_iter().chain([devices]).collect()).await?)
}

/// Begins the memory of a snapshot. `name` is the name for its new file.
async fn begin_draft(
    vm: &mut Instance,
    guest: &mut GuestMemory,
    early_map: Option<MemoryMap>,
    name: BaseName,
) -> Result<(Draft, MemoryPlan), CaptureError> {
    let target = Target {
        layout: vm.engine.layout.clone(),
        bases: vm.engine.bases.clone(),
        name,
        lineage: vm.record.lineage(),
    };

    let (map, plan) = match early_map.or_else(|| vm.record.builds_on()) {
        Some(map) => (map, MemoryPlan::Copy),
        None if vm.record.has_shared_memory => seal::begin(vm, guest, &target.name).await?,
        None => (MemoryMap::zeros(vm.record.memory_pages()), MemoryPlan::Copy),
    };
    Ok((Draft::new(target, map), plan))
}

//! Turns a process into a VM: gives it the VM's name, claims it, and starts its guest.
//!
//! An agent can die at any line here, and the next one must know whether the guest has run. If it has not, the process can
//! be killed and loaded again. If it has, that would run the guest twice from one snapshot: its writes would be lost, and
//! what it has told the world would be said again.
//!
//! ```text
//! write claim.json --> cont --> save vm.json with Stage::Running
//! ```
//!
//! So the claim is written before `cont`. A crash between the two leaves a paused VM, which the reconciler continues. In the
//! other order, it would leave a running guest that looks unused. The claim is a file of its own because it is quicker to
//! write than the record, and the user waits for it. It is not synced: the process does not survive the host either.
//!
//! This claim is local. A VM that another node could take over has first been claimed in the cluster
//! (`control::operations::claim`).

use std::{
    fs,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use os::{failpoint, oom, sys::spawn::set_oom_score};
use tokio::time::Instant;

use super::{
    errors::{MachineError, in_thread, system},
    instance::Instance,
};
use crate::{
    names::VmName,
    record::{Claim, Stage},
};

/// How long a guest that moved here keeps its raised priority after it has started.
pub(super) const ARRIVAL: Duration = Duration::from_millis(300);

/// Renames the VM's folder. The QEMU process is not affected, since it does not use the folder's path: it received its
/// sockets as open descriptors.
pub(super) fn rename(vm: &mut Instance, name: &VmName) -> Result<(), MachineError> {
    let dir = vm.engine.layout.vm(name);
    let _no_listing = vm.engine.naming.write();
    fs::rename(vm.dir.path(), dir.path()).map_err(system("cannot rename a VM's directory"))?;
    failpoint::reached("restore.folder-renamed");
    vm.dir = dir;
    Ok(())
}

/// Makes the process the VM unless it is that already, and lets the guest run. Returns the time at which it started.
pub(super) async fn claim_and_resume(vm: &mut Instance) -> Result<Instant, MachineError> {
    let begun = Instant::now();
    vm.loaded_clock = None;
    let claim = new_claim(vm);
    if let Some(claim) = &claim {
        claim.write(&vm.dir)?;
        failpoint::reached_by("restore.claimed", vm.pid());
    }

    let claimed = Instant::now();
    let resumed = vm.cont().await;
    let started_at = Instant::now();
    vm.explained(resumed, "cont").await?;
    failpoint::reached("restore.resumed");
    tracing::debug!(
        dir = %vm.dir.path().display(), claim = ?claimed - begun, cont = ?started_at - claimed,
        "started the guest"
    );

    let stayed_paused = std::mem::take(&mut vm.record.stays_paused);
    if let Some(claim) = claim {
        record_claim(vm, &claim)?;
        failpoint::reached("restore.recorded");
    } else if stayed_paused {
        vm.save_record()?;
    }
    debug_assert_eq!(
        vm.record.stage,
        Stage::Running,
        "a process whose guest has run is the VM"
    );
    Ok(started_at)
}

/// Makes the process the VM without starting its guest.
pub(super) async fn claim(vm: &mut Instance) -> Result<(), MachineError> {
    // From now on the guest can be captured, although it has not run.
    if let Some(clock) = vm.loaded_clock.take() {
        let library = vm.library();
        in_thread("cannot keep the guest's clock", move || {
            library.freeze_clock(clock)
        })
        .await?;
    }

    match new_claim(vm) {
        Some(claim) => record_claim(vm, &claim),
        None => Ok(()),
    }
}

/// Returns the claim for a process that is not the VM yet, otherwise `None`.
fn new_claim(vm: &Instance) -> Option<Claim> {
    (vm.record.stage != Stage::Running).then(|| Claim {
        process: vm.process.id(),
        boot: vm.record.boot,
        at: now_ms(),
    })
}

fn record_claim(vm: &mut Instance, claim: &Claim) -> Result<(), MachineError> {
    vm.record.apply_claim(claim);
    vm.save_record()?;

    let score = if vm.record.base.is_none() || vm.has_starter {
        oom::BOOTED
    } else {
        oom::FORK
    };
    set_oom_score(claim.process.pid, score)
        .map_err(system("cannot set the out-of-memory score of QEMU"))
}

/// Current time, milliseconds since the epoch.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock before the epoch counts as 0.
    since.map_or(0, |since| since.as_millis() as u64)
}

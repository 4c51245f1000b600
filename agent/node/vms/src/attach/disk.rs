//! Grows the root file system of a running guest, and the disk of a fork that is larger than its snapshot's.

use std::time::Duration;

use client::failure::chain;
use domain::{State, Vm, VmSource};
use guest::channel::{
    message::{Answer, Grow, request::What},
    mux::Broken,
};
use tokio::time::{Instant, timeout_at};

use crate::{
    VmHandle,
    command::{CommandError, VmCommand},
    guest::{Contact, Guest, GuestUnreachable, shown},
};

/// Maximum length of a guest's error, in characters.
const MAX_PROBLEM: usize = 400;
/// A guest may see less of a disk than it has, by less than this many bytes.
const ROUNDING: u64 = 1 << 20;
/// How long a fork waits for its file system.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);

/// True if a guest that continues from a snapshot may remember a smaller disk than its VM has, as after a fork or an undo.
pub(super) fn is_behind(state: &State, vm: &Vm, guest: &Guest) -> bool {
    let VmSource::Snapshot(source) = vm.source else {
        return false;
    };
    state.snapshots.get(&source).is_some_and(|source| {
        source.spec.disk_bytes < vm.spec.disk_bytes
            || was_captured_behind(guest, source.spec.disk_bytes)
    })
}

/// True if a guest has never learned the size that its snapshot states. A paused guest cannot, and may be captured so.
pub fn was_captured_behind(guest: &Guest, snapshot_bytes: u64) -> bool {
    let known = guest
        .session()
        .map_or(0, |session| session.welcome.disk_bytes);
    known != 0 && known.saturating_add(ROUNDING) <= snapshot_bytes
}

/// True if [`grow_fork`] can succeed, and has not been called.
pub(super) fn is_due(handle: &VmHandle) -> bool {
    let guest = handle.guest();
    (guest.answers() || guest.is_absent())
        && handle
            .attached
            .size
            .fork_disk
            .try_lock()
            .is_ok_and(|result| result.is_none())
}

/// Grows the disk and the file system of a fork, once. Returns why the file system keeps its size.
pub async fn grow_fork(handle: &VmHandle, disk_bytes: u64) -> Result<(), String> {
    let mut known = handle.attached.size.fork_disk.lock().await;
    if let Some(result) = &*known {
        return result.clone();
    }

    let result = match handle
        .ask(|done| VmCommand::GrowDisk { disk_bytes, done })
        .await
    {
        Ok(Ok(())) => grow_root(handle.guest(), disk_bytes, Instant::now() + FORK_TIMEOUT).await,
        // The VM has just been paused, and gets its disk when it continues.
        Ok(Err(error @ CommandError::NotRunning)) => return Err(chain(&error)),
        Ok(Err(error)) => Err(chain(&error)),
        Err(gone) => Err(gone.to_string()),
    };
    known.insert(result).clone()
}

/// Asks the guest's agent to grow the root partition and file system. Returns why they keep their size.
pub async fn grow_root(guest: &Guest, disk_bytes: u64, deadline: Instant) -> Result<(), String> {
    let problem = match timeout_at(deadline, ask(guest, disk_bytes)).await {
        Ok(Ok(answer)) if answer.error.is_empty() => return Ok(()),
        Ok(Ok(answer)) => answer.error,
        Ok(Err(problem)) => problem.to_string(),
        Err(_) => "the guest has not finished in time, and continues".to_owned(),
    };
    Err(shown(&problem, MAX_PROBLEM))
}

async fn ask(guest: &Guest, disk_bytes: u64) -> Result<Answer, GuestUnreachable> {
    if matches!(guest.contact(), Contact::Qemu(_)) {
        return Err(GuestUnreachable::Unable("growing a file system"));
    }
    let stream = guest.open(What::Grow(Grow { disk_bytes }))?;
    Ok(stream.hear().await?.ok_or(Broken::Closed)?)
}

//! What all commands must do for the machines of `fpagent dev`: renew their lifetimes, and save what requests have
//! stored before a step. They find a worktree's state by its machine's name, from any directory.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use builder::machine::{RunningVm, tool};
use client::{ask, change, failure::Failure, reach::Reach};
use domain::WORKTREE_LABEL;
use guest::{container::BUSYBOX, steps::LABEL};
use proto::v1::{GetVmRequest, Keep, Reason, keep::HowLong, set_keep_request::Object};
use ulid::Ulid;

use super::apply::records;
use crate::{context::Context, project::Identity};

/// A file in the worktree's state. Each running command has a shared lock on it.
pub(super) const COMMANDS: &str = "commands.lock";
/// A file in the worktree's state. It exists if a port has got a request since the last step.
const REQUESTS: &str = "requests";
/// How long a machine stays after its last command. Its node then deletes it, unless it has work that has not come back.
pub(super) const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Most commands renew nothing, which saves them a round trip.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// Has a link to the state of each worktree, named after its machine.
fn links() -> Result<PathBuf, Failure> {
    Ok(records()?.with_file_name("machines"))
}

fn state_of(vm: &str) -> Option<PathBuf> {
    let link = links().ok()?.join(vm);
    (vm.starts_with("dev-") && link.exists()).then_some(link)
}

/// Lets other commands find the state of a worktree.
pub(super) fn register(identity: &Identity) -> Result<(), Failure> {
    let link = links()?.join(&identity.vm);
    if link.read_link().is_ok_and(|state| state == identity.state) {
        return Ok(());
    }
    let new = link.with_extension(Ulid::generate().to_string());
    fs::create_dir_all(links()?)?;
    symlink(&identity.state, &new)?;
    Ok(fs::rename(new, link)?)
}

/// If `vm` is the machine of a worktree, renews its lifetime. Syncs know of a running command until the result is dropped.
pub(super) async fn hold(context: &Context, vm: &str) -> Result<Option<File>, Failure> {
    let may_be_id = Ulid::from_string(vm).is_ok() && links().is_ok_and(|links| links.exists());
    if !vm.starts_with("dev-") && !may_be_id {
        return Ok(None);
    }

    let reach = context.reach()?;
    let mut vm = vm.to_owned();
    if state_of(&vm).is_none() {
        // The command itself reports a VM that cannot be found.
        match ask!(reach, vms.get_vm, GetVmRequest { vm: vm.clone() }) {
            Ok(found) if found.labels.get(WORKTREE_LABEL) == Some(&found.name) => vm = found.name,
            _ => return Ok(None),
        }
    }

    let lock = state_of(&vm)
        .map(|state| File::create(state.join(COMMANDS)))
        .transpose()?;
    lock.as_ref().map_or(Ok(()), File::lock_shared)?;
    renew_lifetime(&reach, &vm).await?;
    save_requests(&reach, &vm).await?;
    Ok(lock)
}

/// Like [`hold`], for a command that runs no program.
pub(super) async fn renew(context: &Context, vm: &str) -> Result<(), Failure> {
    match state_of(vm) {
        Some(_) => renew_lifetime(&context.reach()?, vm).await,
        None => Ok(()),
    }
}

/// Returns a function that must be called with each piece of data that goes to a port of `vm`.
pub(super) fn request_marker(vm: &str) -> impl Fn(&[u8]) + use<> {
    let marker = state_of(vm).map(|state| state.join(REQUESTS));
    move |data| {
        if let Some(marker) = marker.as_ref().filter(|_| !data.is_empty()) {
            let _the_worktree_may_be_gone = File::create(marker);
        }
    }
}

/// Makes the requests to the ports a step of their own, so that an undo of the next command keeps what they have stored.
pub(super) async fn save_requests(reach: &Reach, vm: &str) -> Result<(), Failure> {
    let marker = state_of(vm).map(|state| state.join(REQUESTS));
    let Some(marker) = marker.filter(|marker| marker.exists()) else {
        return Ok(());
    };

    // A request during the step creates the marker again.
    let _another_command_was_first = fs::remove_file(&marker);
    let mut start = tool(&[BUSYBOX, "true"]);
    start
        .env
        .push(format!("{LABEL}=(requests to the ports)").into());
    let saved = RunningVm::new(reach, vm.to_owned()).run(start).await;
    if saved.is_err() {
        File::create(marker)?;
    }
    saved
}

/// Never shortens a lifetime that the user has set. Does nothing if the VM is missing.
pub(super) async fn renew_lifetime(reach: &Reach, vm: &str) -> Result<(), Failure> {
    let end = match ask!(reach, vms.get_vm, GetVmRequest { vm: vm.to_owned() }) {
        Err(failure) if failure.reason == Reason::NotFound => None,
        found => found?.expires_at,
    };
    let end = end.and_then(|end| SystemTime::try_from(end).ok());
    if end.is_none_or(|end| end > SystemTime::now() + LIFETIME - RENEWAL_INTERVAL) {
        return Ok(());
    }
    set_lifetime(reach, vm, LIFETIME).await
}

/// Does nothing if the VM is missing.
pub(super) async fn set_lifetime(reach: &Reach, vm: &str, time: Duration) -> Result<(), Failure> {
    let object = Some(Object::Vm(vm.to_owned()));
    match change!(
        reach,
        leases.set_keep,
        SetKeepRequest {
            object: object,
            keep: Some(ttl(time))
        }
    ) {
        Err(failure) if failure.reason == Reason::NotFound => Ok(()),
        set => set.map(drop),
    }
}

pub(super) fn ttl(time: Duration) -> Keep {
    Keep {
        how_long: Some(HowLong::TtlMs(units::millis(time))),
    }
}

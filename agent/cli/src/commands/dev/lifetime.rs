//! Tells a worktree's machine of other commands that use it, and sets its lifetime.

use std::{fs::File, io, time::Duration};

use client::{ask, change, failure::Failure, reach::Reach};
use proto::v1::{GetVmRequest, Keep, Reason, keep::HowLong, set_keep_request::Object};

use crate::{context::Context, project::Identity};

/// A file in the worktree's state. Each running command has a shared lock on it.
pub(super) const COMMANDS: &str = "commands.lock";
/// Likewise for each command that serves ports. It exists until a checkpoint has what their requests have done.
pub(super) const PORTS: &str = "ports.lock";
/// A label of the machines of worktrees. Its value is the machine's name, which tells it from its forks.
pub(super) const MACHINE_LABEL: &str = "dev";

/// If `vm` is the machine of a worktree, keeps it until the first sync after the result is dropped.
pub async fn hold(context: &Context, vm: &str) -> Result<Option<File>, Failure> {
    if !vm.starts_with("dev-") {
        return Ok(None);
    }
    let reach = context.reach()?;
    let lock = lock_if_own(vm, COMMANDS)?;
    if lock.is_some()
        || ask!(reach, vms.get_vm, GetVmRequest { vm: vm.to_owned() })
            .is_ok_and(|found| found.labels.get(MACHINE_LABEL) == Some(&found.name))
    {
        set_lifetime(&reach, vm, None).await?;
    }
    Ok(lock)
}

/// Must be called while the ports of `vm` are served. See [`PORTS`].
pub fn note_requests(vm: &str) -> io::Result<Option<File>> {
    lock_if_own(vm, PORTS)
}

fn lock_if_own(vm: &str, name: &str) -> io::Result<Option<File>> {
    let identity = vm
        .starts_with("dev-")
        .then(Identity::find)
        .and_then(Result::ok);
    let Some(identity) = identity.filter(|identity| identity.vm == vm) else {
        return Ok(None);
    };
    let file = File::create(identity.state.join(name))?;
    file.lock_shared()?;
    Ok(Some(file))
}

/// Does nothing if the VM is missing.
pub(super) async fn set_lifetime(
    reach: &Reach,
    vm: &str,
    keep: Option<Keep>,
) -> Result<(), Failure> {
    let object = Some(Object::Vm(vm.to_owned()));
    match change!(
        reach,
        leases.set_keep,
        SetKeepRequest {
            object: object,
            keep: keep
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

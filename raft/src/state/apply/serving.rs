//! Public ports, sleep times, and the time-outs of sandboxes.

use std::sync::Arc;

use super::{check_line, invalid, reset::wrong_state};
use crate::state::{
    command::ServingChange,
    ids::VmId,
    model::{Life, Millis, Power, Sandbox, Serving, State, Vm},
    names,
    owners::{Actor, Owned as _},
    response::{Kind, Outcome, Rejection, Response},
};

/// Maximum number of public ports of a VM.
const MAX_EXPOSED: usize = 64;
/// Maximum size of a sandbox's metadata in bytes.
const MAX_METADATA: usize = 16 << 10;
/// Permitted sleep, time-out and retention times in milliseconds.
const TIMES: std::ops::RangeInclusive<Millis> = 1_000..=100 * 366 * 24 * 3_600_000;

/// Refuses settings that are invalid, or do not fit the VM.
pub(super) fn check(serving: &Serving, vm: &Vm) -> Result<(), Rejection> {
    check_time("sleepAfter", serving.sleep_after)?;
    if serving.sleep_after.is_some() && (vm.group.is_some() || !vm.spec.publish.is_empty()) {
        let problem = "connections from a group or to published ports would not wake the VM: use its web address instead";
        return Err(invalid("sleepAfter", problem));
    }
    if serving.exposed.len() > MAX_EXPOSED {
        return Err(invalid(
            "port",
            format!("at most {MAX_EXPOSED} ports of a VM can be public"),
        ));
    }
    let Some(sandbox) = &serving.sandbox else {
        return Ok(());
    };
    check_line("template", &sandbox.template)?;
    check_time("timeout", Some(sandbox.timeout))?;
    check_time("retention", sandbox.retention)?;
    let sizes = sandbox
        .metadata
        .iter()
        .map(|(key, value)| key.len() + value.len());
    match sizes.sum::<usize>() > MAX_METADATA {
        true => Err(invalid("metadata", "must be at most 16 KiB")),
        false => Ok(()),
    }
}

fn check_time(field: &str, time: Option<Millis>) -> Result<(), Rejection> {
    match time.is_none_or(|time| TIMES.contains(&time)) {
        true => Ok(()),
        false => Err(invalid(field, "must be 1 s to 100 years")),
    }
}

/// Records the checked settings of a new VM.
pub(super) fn begin(state: &mut State, now: Millis, id: VmId, serving: &Serving) {
    let mut serving = serving.clone();
    if let Some(sandbox) = &mut serving.sandbox {
        sandbox.ends_at = now.saturating_add(sandbox.timeout);
    }
    store(state, now, id, serving);
}

pub(super) fn change(
    state: &mut State,
    by: &Actor,
    now: Millis,
    vm: &str,
    change: ServingChange,
) -> Outcome {
    let vm = Arc::clone(names::vm(state, by, vm)?);
    vm.check_ruled_by(by)?;
    let mut serving = Arc::unwrap_or_clone(state.serving.get(&vm.id).cloned().unwrap_or_default());
    let sandbox = serving
        .sandbox
        .as_mut()
        .ok_or_else(|| wrong_state(&vm, "is not a sandbox"));
    match change {
        ServingChange::Expose(port) => {
            // A web address contains no owner, so the first owner keeps it.
            if state
                .exposing(&vm.name, port)
                .is_some_and(|first| first.id != vm.id)
            {
                return Err(Rejection::NameTaken {
                    kind: Kind::Vm,
                    name: format!("{port}-{}", vm.name),
                });
            }
            serving.exposed.insert(port);
        }
        ServingChange::Hide(port) => {
            serving.exposed.remove(&port);
        }
        ServingChange::SleepAfter(time) => serving.sleep_after = time,
        ServingChange::Timeout(time) => {
            let sandbox = sandbox?;
            (sandbox.timeout, sandbox.ends_at) = (time, now.saturating_add(time));
        }
        ServingChange::Retention(time) => sandbox?.retention = time,
    }
    check(&serving, &vm)?;
    store(state, now, vm.id, serving);
    Ok(Response::Vm(vm.id))
}

fn store(state: &mut State, now: Millis, id: VmId, serving: Serving) {
    match serving == Serving::default() {
        true => state.serving.remove(&id),
        false => state.serving.insert(id, Arc::new(serving)),
    };
    follow_power(state, now, id);
}

/// Sets the lifetime of a sandbox's VM. The time-out counts only while the VM runs, and starts anew when it resumes.
pub(super) fn follow_power(state: &mut State, now: Millis, id: VmId) {
    let runs = state
        .vms
        .get(&id)
        .is_some_and(|vm| vm.power == Power::Running);
    let serving = state.serving.get_mut(&id).map(Arc::make_mut);
    let Some(sandbox) = serving.and_then(|serving| serving.sandbox.as_mut()) else {
        return;
    };
    let end = if runs {
        if sandbox.paused_at.take().is_some() {
            sandbox.ends_at = now.saturating_add(sandbox.timeout);
        }
        // The VM's node suspends a sandbox that pauses.
        (!sandbox.pauses).then_some(sandbox.ends_at)
    } else {
        let since = *sandbox.paused_at.get_or_insert(now);
        sandbox.retention.map(|time| since.saturating_add(time))
    };
    state
        .vms
        .change(&id, |vm| vm.life = end.map_or(Life::Unbounded, Life::Until));
}

impl State {
    /// True if a port of a VM was made public.
    pub fn is_exposed(&self, vm: VmId, port: u16) -> bool {
        self.serving
            .get(&vm)
            .is_some_and(|serving| serving.exposed.contains(&port))
    }

    /// The VM of any owner that has this name and this public port.
    pub fn exposing(&self, name: &str, port: u16) -> Option<&Arc<Vm>> {
        self.vms
            .all_named(name)
            .find(|vm| self.is_exposed(vm.id, port))
    }

    /// The sandbox that a VM is.
    pub fn sandbox(&self, vm: VmId) -> Option<&Sandbox> {
        self.serving.get(&vm)?.sandbox.as_ref()
    }
}

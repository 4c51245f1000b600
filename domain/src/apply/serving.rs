//! Public ports, sleep times, and the time-outs of sandboxes.

use std::sync::Arc;

use super::{
    fields::{check_line, invalid},
    preconditions::wrong_state,
    rescue,
};
use crate::{
    command::ServingChange,
    features::RESCUES,
    ids::VmId,
    kind::ObjectKind,
    model::{Life, Millis, Power, Sandbox, Serving, State, Vm},
    names,
    owners::{Actor, Owned as _},
    problem::Problem,
    response::{Outcome, Rejection, Response},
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
        let problem = Problem::CannotWake;
        return Err(invalid("sleepAfter", problem));
    }
    if serving.exposed.len() > MAX_EXPOSED {
        return Err(invalid(
            "port",
            Problem::TooManyPublicPorts { max: MAX_EXPOSED },
        ));
    }

    let Some(sandbox) = &serving.sandbox else {
        return Ok(());
    };
    check_line("template", &sandbox.template)?;
    check_line("hostMask", sandbox.host_mask.as_deref().unwrap_or_default())?;
    check_time("timeout", Some(sandbox.timeout))?;
    check_time("retention", sandbox.retention)?;
    let sizes = sandbox
        .metadata
        .iter()
        .map(|(key, value)| key.len() + value.len());
    if sizes.sum::<usize>() > MAX_METADATA {
        return Err(invalid("metadata", Problem::MetadataTooLarge));
    }
    Ok(())
}

fn check_time(field: &str, time: Option<Millis>) -> Result<(), Rejection> {
    if time.is_none_or(|time| TIMES.contains(&time)) {
        Ok(())
    } else {
        Err(invalid(field, Problem::BadServingTime))
    }
}

/// Starts the time-out of a new VM, if it is a sandbox.
pub(super) fn begin(vm: &mut Vm, now: Millis) {
    change_sandbox(vm, |sandbox| {
        sandbox.ends_at = now.saturating_add(sandbox.timeout)
    });
    set_life(vm, now);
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

    let mut serving = Serving::clone(&vm.serving);
    let sandbox = serving
        .sandbox
        .as_mut()
        .ok_or_else(|| wrong_state(&vm, Problem::NotASandbox));
    match change {
        ServingChange::Expose(port) => {
            // A web address contains no owner, so the first owner keeps it.
            if state
                .exposing(&vm.name, port)
                .is_some_and(|first| first.id != vm.id)
            {
                return Err(Rejection::NameTaken {
                    kind: ObjectKind::Vm,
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
            sandbox.timeout = time;
            sandbox.ends_at = now.saturating_add(time);
        }
        ServingChange::Retention(time) => sandbox?.retention = time,
        ServingChange::Used => renew(state, now, vm.id),
    }
    check(&serving, &vm)?;

    state.vms.change(&vm.id, |vm| {
        vm.serving = Arc::new(serving);
        set_life(vm, now);
    });
    if matches!(
        change,
        ServingChange::Timeout(_) | ServingChange::Retention(_)
    ) {
        state.confirm_life(vm.id);
    }
    Ok(Response::Vm(vm.id))
}

/// Moves the end of a VM that is in use, if its lifetime [depends on that](Serving::renewed_ttl).
pub(super) fn renew(state: &mut State, now: Millis, id: VmId) {
    if let Some(vm) = state.vms.get(&id)
        && let (Some(ttl), Life::Until(end)) = (vm.serving.renewed_ttl, vm.life)
    {
        let life = Life::Until(end.max(now.saturating_add(ttl)));
        state.vms.change(&id, |vm| vm.life = life);
    }
}

/// Updates the lifetime of a sandbox's VM after its power state has changed.
pub(super) fn follow_power(state: &mut State, now: Millis, id: VmId) {
    if state.sandbox(id).is_none() {
        return;
    }

    if rescue::is_drained(state, &state.vms[&id]) {
        defer_retention(state, now, id);
    }
    state.vms.change(&id, |vm| set_life(vm, now));
}

/// Lets a sandbox that the cluster has interrupted count as paused only from its time-out. Its retention could otherwise
/// delete it before the time that its user has asked for. Call this before [`follow_power`].
pub(super) fn defer_retention(state: &mut State, now: Millis, id: VmId) {
    if state.has_feature(RESCUES)
        && state.sandbox(id).is_some()
        && state.vms[&id].power != Power::Running
    {
        state.vms.change(&id, |vm| {
            change_sandbox(vm, |sandbox| {
                sandbox.paused_at.get_or_insert(sandbox.ends_at.max(now));
            })
        });
    }
}

/// Sets the lifetime of a sandbox's VM. The time-out counts only while the VM runs, and starts anew when it resumes.
fn set_life(vm: &mut Vm, now: Millis) {
    let runs = vm.power == Power::Running;
    let end = change_sandbox(vm, |sandbox| {
        if runs {
            if sandbox.paused_at.take().is_some() {
                sandbox.ends_at = now.saturating_add(sandbox.timeout);
            }
            // The VM's node suspends or stops a sandbox that pauses.
            (!sandbox.pauses).then_some(sandbox.ends_at)
        } else {
            let since = *sandbox.paused_at.get_or_insert(now);
            sandbox.retention.map(|time| since.saturating_add(time))
        }
    });
    if let Some(end) = end {
        vm.life = end.map_or(Life::Unbounded, Life::Until);
    }
}

/// Returns `None`, and copies nothing, if the VM is not a sandbox.
fn change_sandbox<R>(vm: &mut Vm, change: impl FnOnce(&mut Sandbox) -> R) -> Option<R> {
    vm.serving.sandbox.as_ref()?;
    Arc::make_mut(&mut vm.serving).sandbox.as_mut().map(change)
}

impl State {
    /// True if a port of a VM was made public.
    pub fn is_exposed(&self, vm: VmId, port: u16) -> bool {
        self.vms
            .get(&vm)
            .is_some_and(|vm| vm.serving.exposed.contains(&port))
    }

    /// The VM of any owner that has this name and this public port.
    pub fn exposing(&self, name: &str, port: u16) -> Option<&Arc<Vm>> {
        self.vms
            .all_named(name)
            .find(|vm| vm.serving.exposed.contains(&port))
    }

    /// The VMs that are sandboxes, ordered by id.
    pub fn sandboxes(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.vms.values().filter(|vm| vm.serving.sandbox.is_some())
    }

    /// The sandbox that a VM is.
    pub fn sandbox(&self, vm: VmId) -> Option<&Sandbox> {
        self.vms.get(&vm)?.serving.sandbox.as_ref()
    }
}

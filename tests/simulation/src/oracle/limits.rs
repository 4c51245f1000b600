//! Quotas and cordons limit what users start.

use domain::{Power, Quota, State, Vm};

use super::Verdict;
use crate::coverage::Mark;

/// Nodes apply entries in batches, so a limit counts only if both states have it.
pub fn check(before: &State, state: &State) -> Verdict {
    for (id, then, now) in state.vms.all().differences(before.vms.all()) {
        let Some(vm) = now else { continue };
        let is_cordoned = |state: &State| {
            state
                .nodes
                .get(&vm.node)
                .is_some_and(|node| !node.schedulable)
        };
        if then.is_none() && is_cordoned(before) && is_cordoned(state) {
            return Err(format!("{id} was created on a cordoned node"));
        }

        let owner = &vm.ownership.owner;
        let Some(quota) = lasting_quota(before, state, owner) else {
            continue;
        };
        let own = || {
            state
                .vms
                .values()
                .filter(|other| other.ownership.owner == *owner)
        };
        if then.is_none() {
            check_count(owner, "VMs", quota.vms, own().count())?;
        }
        if runs(vm) && then.is_none_or(|then| !runs(then) && then.rests_from.is_none()) {
            check_count(
                owner,
                "CPUs",
                quota.cpus,
                own().filter(|vm| runs(vm)).count(),
            )?;
        }
    }

    for (_, then, now) in state.snapshots.differences(&before.snapshots) {
        if let (None, Some(new)) = (then, now)
            && let owner = &new.ownership.owner
            && let Some(quota) = lasting_quota(before, state, owner)
            && quota.snapshots.is_some()
        {
            // Rescues in the same batch do not count.
            let older = state.snapshots.values().filter(|one| {
                one.ownership.owner == *owner && before.snapshots.contains_key(&one.id)
            });
            match check_count(owner, "snapshots", quota.snapshots, older.count() + 1) {
                Err(_) if new.name.is_none() => Mark::QuotaRescue.count(),
                verdict => verdict?,
            }
        }
    }
    Ok(())
}

/// Each simulated VM has one CPU.
fn runs(vm: &Vm) -> bool {
    vm.is_going_back || matches!(vm.power, Power::Running | Power::Paused)
}

fn lasting_quota<'a>(before: &State, state: &'a State, owner: &str) -> Option<&'a Quota> {
    state
        .quotas
        .get(owner)
        .filter(|quota| before.quotas.get(owner) == Some(quota))
}

fn check_count(owner: &str, what: &str, allowed: Option<u64>, count: usize) -> Verdict {
    Mark::Quota.count_if(allowed.is_some());
    match allowed {
        Some(allowed) if count as u64 > allowed => Err(format!(
            "{owner} has got {count} {what}, but may have {allowed}"
        )),
        _ => Ok(()),
    }
}

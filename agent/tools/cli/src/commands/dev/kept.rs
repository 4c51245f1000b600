//! Creates the VM of a worktree with the settings that the user has given to the VM that it replaces.
//!
//! The old VM is deleted first, because both have one name. Its description waits in a file, so that a command that fails in
//! between loses no setting.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use builder::cluster::new_name;
use client::{ask, change, failure::Failure, reach::Reach};
use domain::WORKTREE_LABEL;
use prost::Message;
use proto::v1::{
    CheckpointPolicy, EgressPolicy, EgressScope, ForkRequest, GetVmRequest, Keep, NetworkKind,
    OnHostLoss, ProtectVmRequest, Vm,
};

use super::{
    session::{Dev, write_file},
    warm,
};
use crate::commands::{
    build::with_cluster,
    worktree_vm::{LIFETIME, ttl},
};

/// A file in the worktree's state, with the VM that is being replaced.
const REPLACED: &str = "replaced";
/// A file in the worktree's state, with the snapshot whose data the next VM gets.
const DATA: &str = "data";
/// A file in the worktree's state, with the egress policy that its VM has got from the build. The rest is the user's.
const BUILT_EGRESS: &str = "built-egress";
/// A file in the worktree's state, which exists until [`finish`] has run for a new VM. It has that VM's [`BUILT_EGRESS`].
const UNFINISHED: &str = "unfinished";
/// What to do if a setting of a deleted machine keeps the new one from starting.
pub(super) const FORGET_HINT: &str = "`fpagent dev --rm` forgets the old machine";
const SLEEP_AFTER: Duration = Duration::from_secs(15 * 60);
/// How far the cluster's clock may be ahead.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3600);

/// Must be called before `old` is deleted. `data` is its snapshot, if the next VM gets its data.
pub(super) fn remember(dev: &Dev<'_>, old: &Vm, data: Option<&str>) -> io::Result<()> {
    write(&file(dev, DATA), &data.unwrap_or_default().to_owned())?;
    write(&file(dev, REPLACED), old)
}

/// Returns the `data` of a replacement that has not created its VM.
pub(super) fn pending_data(dev: &Dev<'_>) -> io::Result<Option<String>> {
    Ok(read(&file(dev, DATA))?.filter(|snapshot: &String| !snapshot.is_empty()))
}

/// How long the user has asked to keep a VM, if that is longer than usual. [`Duration::MAX`] is for ever.
fn longer_lifetime(vm: &Vm) -> Option<Duration> {
    let Some(end) = vm.expires_at else {
        return vm.lease.is_empty().then_some(Duration::MAX);
    };
    let left = SystemTime::try_from(end)
        .ok()?
        .duration_since(SystemTime::now())
        .ok();
    left.filter(|left| *left > LIFETIME + CLOCK_TOLERANCE)
}

fn keep_for(time: Duration) -> Option<Keep> {
    (time != Duration::MAX).then(|| ttl(time))
}

/// Lets the next machine start with the usual settings.
pub(super) fn forget(dev: &Dev<'_>) -> io::Result<()> {
    remove(&file(dev, DATA))?;
    remove(&file(dev, REPLACED))?;
    remove(&file(dev, UNFINISHED))
}

/// Forks the snapshot `warm`, which comes from `cold`. [`finish`] must follow.
pub(super) async fn create(dev: &Dev<'_>, cold: &str, warm: &str) -> Result<(), Failure> {
    let name = &dev.identity.vm;
    let mut request = ForkRequest {
        name: name.clone(),
        keep: Some(ttl(LIFETIME)),
        sleep_after_ms: units::millis(SLEEP_AFTER),
        checkpoints: Some(CheckpointPolicy {
            enabled: true,
            ..CheckpointPolicy::default()
        }),
        ..ForkRequest::default()
    };
    let old: Option<Vm> = read(&file(dev, REPLACED))?;
    if let Some(old) = &old {
        request.egress = users_egress(dev, Some(old))?;
        request.keep = keep_for(longer_lifetime(old).unwrap_or(LIFETIME));
        request.sleep_after_ms = old.sleep_after_ms;
        request.checkpoints = Some(old.checkpoints.unwrap_or_default());
        request.labels.clone_from(&old.labels);
    }
    request
        .labels
        .insert(WORKTREE_LABEL.to_owned(), name.clone());

    let of_user = request.egress.clone().unwrap_or_default();
    let built = if of_user.scope() == EgressScope::Unspecified {
        without_rules(egress_of_build(dev, cold).await?, &of_user)
    } else {
        eprintln!("==> the new machine keeps your egress policy, in place of that of the build");
        EgressPolicy::default()
    };
    write(&file(dev, UNFINISHED), &built)?;

    let forked = warm::fork(dev.context, warm, request).await;
    forked.map(drop).map_err(|failure| match old {
        Some(_) => failure.and(FORGET_HINT),
        None => failure,
    })
}

/// Only a fork shows a snapshot's policy. The worktree's machine cannot tell, because the user may change its policy at once.
async fn egress_of_build(dev: &Dev<'_>, cold: &str) -> Result<EgressPolicy, Failure> {
    let cache = dev.identity.shared_state.join(format!("egress-{cold}"));
    if let Some(policy) = read(&cache)? {
        return Ok(policy);
    }

    let probe = with_cluster(dev.context, async |cluster| {
        let machine = cluster.fork(cold, new_name()).await?;
        let vm = cluster.describe(&machine).await?;
        cluster.remove(machine).await.map(|()| vm)
    });
    let policy = egress(&probe.await?).unwrap_or_default();
    write(&cache, &policy)?;
    Ok(policy)
}

/// Does what needs the new VM, unless that has been done. The command that has created it may have been interrupted.
pub(super) async fn finish(dev: &Dev<'_>, reach: &Reach) -> Result<(), Failure> {
    let Some(built) = read::<EgressPolicy>(&file(dev, UNFINISHED))? else {
        // A replacement may have been interrupted just before its deletion.
        return Ok(forget(dev)?);
    };
    write(&file(dev, BUILT_EGRESS), &built)?;
    let Some(old) = read::<Vm>(&file(dev, REPLACED))? else {
        return Ok(forget(dev)?);
    };

    let new = ask!(
        reach,
        vms.get_vm,
        GetVmRequest {
            vm: old.name.clone()
        }
    )?;
    let lost = lost_settings(&old, &new);
    if !lost.is_empty() {
        eprintln!(
            "==> the new machine does not get the old one's {}",
            lost.join(", ")
        );
    }
    // A failure is reported once, and must not block all later commands.
    let protected = protect(reach, old).await;
    forget(dev)?;
    protected
}

/// Returns the user's change to the policy of `vm`, or else to that of a VM whose replacement has failed.
pub(super) fn users_egress(dev: &Dev<'_>, vm: Option<&Vm>) -> io::Result<Option<EgressPolicy>> {
    let replaced: Option<Vm> = read(&file(dev, REPLACED))?;
    let built: Option<EgressPolicy> = read(&file(dev, BUILT_EGRESS))?;
    let policy = vm.or(replaced.as_ref()).and_then(egress);
    Ok(policy.and_then(|policy| users_part(policy, built.as_ref())))
}

/// What the user has made of the `built` policy, as a change for the next build's. Rules that were only added have no
/// scope, so that the build still decides what is open.
fn users_part(policy: EgressPolicy, built: Option<&EgressPolicy>) -> Option<EgressPolicy> {
    let is_extended = |built: &&EgressPolicy| {
        let removed = without_rules(EgressPolicy::clone(built), &policy);
        (built.scope, &built.allow) == (policy.scope, &policy.allow)
            && removed.deny.is_empty()
            && removed.headers.is_empty()
            && removed.separate_hosts.is_empty()
    };
    let Some(built) = built.filter(is_extended) else {
        return Some(policy);
    };

    let added = EgressPolicy {
        scope: EgressScope::Unspecified.into(),
        allow: Vec::new(),
        ..without_rules(policy, built)
    };
    (added != EgressPolicy::default()).then_some(added)
}

/// Removes the rules that `other` has too, except allow rules.
fn without_rules(mut policy: EgressPolicy, other: &EgressPolicy) -> EgressPolicy {
    policy.deny.retain(|rule| !other.deny.contains(rule));
    policy.headers.retain(|rule| !other.headers.contains(rule));
    policy
        .separate_hosts
        .retain(|host| !other.separate_hosts.contains(host));
    policy
}

/// `None` for a VM without a network.
pub(super) fn egress(vm: &Vm) -> Option<EgressPolicy> {
    let network = vm
        .network
        .as_ref()
        .filter(|network| network.kind() != NetworkKind::None)?;
    let scope = if network.no_egress {
        EgressScope::None
    } else {
        EgressScope::All
    };
    Some(network.egress.clone().unwrap_or_else(|| EgressPolicy {
        scope: scope.into(),
        ..EgressPolicy::default()
    }))
}

/// Gives the new VM the protection of the `old` one.
async fn protect(reach: &Reach, mut old: Vm) -> Result<(), Failure> {
    if old.on_host_loss() == OnHostLoss::Arming {
        old.set_on_host_loss(OnHostLoss::Restore);
    }
    let is_restored = old.on_host_loss() == OnHostLoss::Restore;
    match &mut old.snapshots {
        None if !is_restored => return Ok(()),
        // A restore implies two copies. A cluster with one node would refuse an explicit request for them.
        Some(schedule) if is_restored && schedule.replicas == 2 => schedule.replicas = 1,
        _ => {}
    }

    let request = ProtectVmRequest {
        vm: old.name,
        stop_snapshots: old.snapshots.is_none(),
        snapshots: old.snapshots,
        on_host_loss: old.on_host_loss,
        request_id: ulid::Ulid::generate().to_string(),
    };
    let protected = change!(reach, vms.protect_vm, request).map(drop);
    protected.map_err(|failure| {
        failure.and("the new machine is not protected until you repeat `fpagent vm protect`")
    })
}

fn lost_settings(old: &Vm, new: &Vm) -> Vec<&'static str> {
    let is_smaller = new.cpus < old.cpus
        || new.memory_bytes < old.memory_bytes
        || new.disk_bytes < old.disk_bytes;
    let settings = [
        ("size", is_smaller),
        ("volumes", old.volumes != new.volumes),
        ("layers", old.layers != new.layers),
        ("rate limits", old.rates != new.rates),
        ("exposed ports", old.exposed != new.exposed),
        ("lease", old.lease != new.lease),
        ("shares", old.sharing != new.sharing),
    ];
    settings
        .into_iter()
        .filter_map(|(name, is_lost)| is_lost.then_some(name))
        .collect()
}

fn file(dev: &Dev<'_>, name: &str) -> PathBuf {
    dev.worktree.state.join(name)
}

fn read<T: Message + Default>(path: &Path) -> io::Result<Option<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => Ok(Some(T::decode(&*bytes?).map_err(io::Error::other)?)),
    }
}

fn write(path: &Path, value: &impl Message) -> io::Result<()> {
    write_file(path, &value.encode_to_vec())
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use proto::v1::HeaderRule;

    use super::*;

    #[test]
    fn only_added_rules_leave_the_scope_to_the_build() {
        let open = EgressPolicy {
            scope: EgressScope::Public.into(),
            ..EgressPolicy::default()
        };
        let with_header = EgressPolicy {
            headers: vec![HeaderRule::default()],
            ..open.clone()
        };
        assert_eq!(users_part(open.clone(), Some(&open)), None);

        let added = users_part(with_header.clone(), Some(&open)).unwrap();
        assert_eq!(added.scope(), EgressScope::Unspecified);
        assert_eq!(added.headers, with_header.headers);

        assert_eq!(users_part(open.clone(), Some(&with_header)), Some(open));
    }
}

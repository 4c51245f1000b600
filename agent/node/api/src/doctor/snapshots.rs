//! Finds the snapshots, templates and VMs whose memory cannot be loaded: by any node now, or by another QEMU.
//!
//! These checks read all snapshots, so they run only when a user asks.

use std::collections::BTreeMap;

use domain::{
    Actor, Content, MachineModel, Owned as _, Power, Snapshot, State, Vm, VmSource, compatible,
};
use proto::v1::{CheckHostRequest, HostCheck};
use qemu::program::{OLDEST_QEMU, QemuProblem};

use super::verdict::{SHOWN, Verdict};
use crate::errors::{ApiError, invalid};

/// Objects that need the same remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Category {
    Templates,
    Snapshots,
    SuspendedVms,
    WithoutDisk,
    RunningVms,
}

impl Category {
    fn name(self) -> &'static str {
        match self {
            Self::Templates => "templates",
            Self::Snapshots => "snapshots",
            Self::SuspendedVms => "suspended-vms",
            Self::WithoutDisk => "without-disk",
            Self::RunningVms => "running-vms",
        }
    }

    /// What to do once no node can load the memory.
    fn remedy(self) -> &'static str {
        match self {
            Self::Templates => "build them again, or use `fpagent fork @NAME --boot-disk`",
            Self::Snapshots => "use `fpagent fork @NAME --boot-disk`, and take a new snapshot",
            Self::SuspendedVms => {
                "use `fpagent vm resume NAME --boot-disk`, which loses processes and unwritten data"
            }
            Self::WithoutDisk => "only a node like the one that captured them can run them",
            Self::RunningVms => {
                "they keep running; restart them before you fork, suspend or move them"
            }
        }
    }

    /// What to do before and after an upgrade.
    fn upgrade_advice(self) -> String {
        let before = match self {
            Self::SuspendedVms => "to keep all files, resume and stop them first; otherwise, ",
            Self::WithoutDisk => "copy their data out first; ",
            Self::Templates | Self::Snapshots | Self::RunningVms => "",
        };
        format!("{before}after the upgrade, {}", self.remedy())
    }
}

/// The names of affected objects.
#[derive(Default)]
struct Affected(BTreeMap<Category, Vec<String>>);

impl Affected {
    /// Finds the saved states that `by` may see and that fail `can_load`. Builds renew their caches by themselves.
    fn find(state: &State, by: &Actor, can_load: impl Fn(&Content) -> bool) -> Self {
        let is_affected = |snapshot: &Snapshot| {
            snapshot
                .content
                .as_ref()
                .is_some_and(|content| !can_load(content))
        };
        let mut affected = Self::default();

        for snapshot in state.snapshots.managed() {
            let is_kept =
                (snapshot.is_named() || snapshot.is_scheduled) && !snapshot.is_build_cache();
            if is_kept && snapshot.ownership.is_seen_by(by) && is_affected(snapshot) {
                affected.add_snapshot(snapshot, by);
            }
        }

        for vm in state
            .vms
            .values()
            .filter(|vm| vm.power == Power::Suspended && vm.ownership.is_seen_by(by))
        {
            if let VmSource::Snapshot(id) = vm.source
                && !vm.serving.boots_on_resume()
                && state
                    .snapshots
                    .get(&id)
                    .is_some_and(|snapshot| is_affected(snapshot))
            {
                let category = if vm.spec.disk_bytes == 0 {
                    Category::WithoutDisk
                } else {
                    Category::SuspendedVms
                };
                affected.add(category, vm.name_for(by));
            }
        }
        affected
    }

    fn add_snapshot(&mut self, snapshot: &Snapshot, by: &Actor) {
        let owner = &snapshot.ownership.owner;
        let tag = snapshot.template.tags.first();
        let name = match tag {
            Some(tag) if *owner == by.owner => tag.clone(),
            Some(tag) => format!("{owner}/{tag}"),
            None if snapshot.name.is_some() => snapshot.name_for(by),
            None => snapshot.id.to_string(),
        };

        if snapshot.spec.disk_bytes == 0 {
            self.add(Category::WithoutDisk, format!("@{name}"));
        } else if tag.is_some() || snapshot.template.build.is_some() {
            self.add(Category::Templates, name);
        } else {
            self.add(Category::Snapshots, name);
        }
    }

    fn add(&mut self, category: Category, name: String) {
        self.0.entry(category).or_default().push(name);
    }
}

/// Lists what no node can load now. Empty if there is nothing.
pub fn check(state: &State, by: &Actor) -> Vec<HostCheck> {
    let affected = Affected::find(state, by, |content| {
        state.nodes.values().any(|node| node.can_load(content))
    });

    let mut checks = Vec::new();
    for (category, names) in affected.0 {
        let found = format!("no node can load the memory of {}", summary(&names));
        let verdict = Verdict::warning(found, category.remedy());
        checks.push(verdict.about(names).named(category.name()));
    }
    checks
}

/// Lists what the QEMU in `request` could not load.
pub fn check_upgrade(
    state: &State,
    by: &Actor,
    request: &CheckHostRequest,
) -> Result<Vec<HostCheck>, ApiError> {
    let version = &request.qemu_version;
    check_version(version)?;

    let machines = &request.qemu_machines;
    let mut affected = Affected::find(state, by, |content| {
        (machines.is_empty() || machines.contains(&content.machine))
            && loads(version, &content.qemu_version, &content.machine)
            && !hides_feature(version, content)
    });
    for vm in state
        .vms
        .values()
        .filter(|vm| vm.may_run() && vm.ownership.is_seen_by(by))
    {
        if needs_restart(state, vm, version) {
            affected.add(Category::RunningVms, vm.name_for(by));
        }
    }

    let mut checks = Vec::new();
    for (category, names) in affected.0 {
        let found = format!(
            "QEMU {version} cannot load the memory of {}",
            summary(&names)
        );
        let advice = category.upgrade_advice();
        let verdict = match category {
            Category::RunningVms => Verdict::warning(found, &advice),
            _ => Verdict::failed(found, &advice),
        };
        checks.push(verdict.about(names).named(category.name()));
    }
    if checks.is_empty() {
        let found = format!("QEMU {version} can load all snapshots, templates and suspended VMs");
        checks.push(Verdict::ok(found).named(Category::Snapshots.name()));
    }
    Ok(checks)
}

/// True if QEMU `version` loads the state of a machine from QEMU `from`.
fn loads(version: &str, from: &str, machine: &str) -> bool {
    // The stable releases with the fix of CVE-2026-50626 give every virtio queue 1,024 entries. 11.1 has the usual sizes
    // again, and refuses larger ones.
    let patch: Option<u32> = from.split('.').nth(2).and_then(|patch| patch.parse().ok());
    let has_large_queues = matches!(
        compatible::series(from).zip(patch),
        Some(((10, 0), 13..) | ((11, 0), 4..))
    );
    let refuses_them = compatible::series(version) >= Some((11, 1));
    compatible::loads(version, from, machine) && !(has_large_queues && refuses_them)
}

/// True if QEMU `version` would take `arch-capabilities` away from a guest on AMD. A few releases hide that feature from all
/// machine types. Later ones give it back to the types that had it.
fn hides_feature(version: &str, content: &Content) -> bool {
    let needs = ["vendor=AuthenticAMD", "arch-capabilities"]
        .map(|name| content.cpu_features.contains(name));
    needs == [true; 2] && ["10.0.3", "10.0.4", "10.0.5", "10.1.0", "10.1.1"].contains(&version)
}

fn check_version(version: &str) -> Result<(), ApiError> {
    match compatible::series(version) {
        None => Err(invalid(
            "qemuVersion",
            "must have two or three numbers, such as 11.0",
        )),
        Some(series) if series < OLDEST_QEMU => Err(invalid(
            "qemuVersion",
            &QemuProblem::TooOld(version.to_owned()).to_string(),
        )),
        Some(_) => Ok(()),
    }
}

/// True if QEMU `version` could not load a capture of a VM that runs on its node's present QEMU.
fn needs_restart(state: &State, vm: &Vm, version: &str) -> bool {
    let machine = match vm.spec.machine {
        MachineModel::Microvm => "microvm",
        MachineModel::Q35 => "pc-q35-",
    };
    let capacity = state
        .nodes
        .get(&vm.node)
        .and_then(|node| node.capacity.as_ref());
    capacity.is_some_and(|capacity| !loads(version, &capacity.qemu_version, machine))
}

fn summary(names: &[String]) -> String {
    match names.split_at_checked(SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => {
            format!("{} and {} more (see -o json)", shown.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn qemu_11_1_refuses_the_queues_of_some_stable_releases() {
        let loads = |version, from| super::loads(version, from, "pc-q35-10.0");
        assert!(loads("11.1.3", "10.0.2") && loads("11.0", "10.0.13"));
        assert!(!loads("11.1.3", "10.0.13"));
    }
}

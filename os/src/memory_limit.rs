//! The memory limits of the host, and of the container or unit in which the agent runs (control groups of version 1 or 2).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    files::if_there,
    mounts::{self, Mount},
};

/// An amount of memory, and how much of it can still be used without swapping, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    pub total: u64,
    pub available: u64,
}

/// The names of the kernel's figures in one version of control groups.
#[derive(Debug)]
struct Interface {
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` with memory that the kernel can evict.
    evictable: &'static [&'static str],
}

const V1: Interface = Interface {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    evictable: &["total_active_file", "total_inactive_file"],
};
const V2: Interface = Interface {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    evictable: &["active_file", "inactive_file", "slab_reclaimable"],
};

/// The control groups whose limits apply to the agent or its VMs.
#[derive(Debug, Default)]
pub struct MemoryLimits {
    groups: Vec<(PathBuf, &'static Interface)>,
    /// The group of all VMs, in version 2.
    vms: Option<PathBuf>,
}

impl MemoryLimits {
    /// Finds the groups of this process and of `vms`, with their ancestors.
    pub fn find(vms: Option<PathBuf>) -> io::Result<Self> {
        let membership = read(Path::new("/proc/self/cgroup"))?.unwrap_or_default();
        Ok(Self::parse(&mounts::read()?, &membership, vms))
    }

    fn parse(mounts: &[Mount], membership: &str, vms: Option<PathBuf>) -> Self {
        let own = mounts
            .iter()
            .filter_map(|mount| own_group(mount, membership));

        let mut groups = Vec::new();
        for (group, interface) in own.chain(vms.clone().map(|vms| (vms, &V2))) {
            let limitable = group
                .ancestors()
                .filter(|group| group.join(interface.usage).exists());
            groups.extend(limitable.map(|group| (group.to_owned(), interface)));
        }
        Self { groups, vms }
    }

    /// Returns what the limits leave of the host's memory. VMs count against the agent's limit also if their group is
    /// outside the agent's.
    pub fn narrow(&self, host: MemoryBudget) -> io::Result<MemoryBudget> {
        let mut budget = host;
        for (group, interface) in &self.groups {
            let limit = interface.limit(group)?;
            if limit >= host.total {
                continue;
            }

            let mut used = interface.used(group)?;
            if let Some(vms) = self.vms.as_ref().filter(|vms| !vms.starts_with(group)) {
                used += V2.used(vms)?;
            }
            budget.total = budget.total.min(limit);
            budget.available = budget.available.min(limit.saturating_sub(used));
        }
        Ok(budget)
    }
}

impl Interface {
    fn limit(&self, group: &Path) -> io::Result<u64> {
        let mut lowest = u64::MAX;
        for name in self.limits {
            lowest = lowest.min(number(&group.join(name))?.unwrap_or(u64::MAX));
        }
        Ok(lowest)
    }

    /// The memory of a group that cannot be evicted.
    fn used(&self, group: &Path) -> io::Result<u64> {
        let usage = number(&group.join(self.usage))?.unwrap_or(0);
        let statistics = read(&group.join("memory.stat"))?.unwrap_or_default();
        let evictable = statistics
            .lines()
            .filter_map(|line| line.split_once(' '))
            .filter(|(name, _)| self.evictable.contains(name))
            .filter_map(|(_, bytes)| bytes.parse::<u64>().ok());
        Ok(usage.saturating_sub(evictable.sum()))
    }
}

/// Whether the host refuses to map more memory than it has, even if nothing uses it: `vm.overcommit_memory=2`.
pub fn is_overcommit_forbidden() -> bool {
    fs::read("/proc/sys/vm/overcommit_memory").is_ok_and(|mode| mode.trim_ascii() == b"2")
}

/// Returns this process's group in a mount, if that mount can limit memory.
fn own_group(mount: &Mount, membership: &str) -> Option<(PathBuf, &'static Interface)> {
    let (controller, interface) = match mount.file_system.as_str() {
        "cgroup2" => ("", &V2),
        "cgroup" if mount.options.split(',').any(|option| option == "memory") => ("memory", &V1),
        _ => return None,
    };

    let mut groups = membership
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, group) =
        groups.find(|(controllers, _)| controllers.split(',').any(|name| name == controller))?;

    // A container may have mounted only its own part of the tree.
    let below_root = Path::new(group).strip_prefix(&mount.root).ok()?;
    Some((mount.point.join(below_root), interface))
}

/// Returns `None` for a missing file, and for `max`.
fn number(file: &Path) -> io::Result<Option<u64>> {
    Ok(read(file)?.and_then(|text| text.trim().parse().ok()))
}

fn read(file: &Path) -> io::Result<Option<String>> {
    if_there(fs::read_to_string(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: MemoryBudget = MemoryBudget {
        total: 10_000,
        available: 9_000,
    };

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        root
    }

    #[test]
    fn the_limit_of_a_slice_also_covers_vms_outside_it() {
        let root = tree(&[
            ("slice/memory.max", "1000\n"),
            ("slice/memory.current", "500\n"),
            (
                "slice/memory.stat",
                "anon 100\nactive_file 150\ninactive_file 250\n",
            ),
            ("slice/agent/memory.max", "max\n"),
            ("slice/agent/memory.current", "400\n"),
            ("vms/memory.current", "300\n"),
        ]);
        let mounts = format!(
            "1 2 0:3 / {} rw - cgroup2 cgroup2 rw",
            root.path().display()
        );

        let limits = MemoryLimits::parse(
            &mounts::parse(&mounts),
            "0::/slice/agent\n",
            Some(root.path().join("vms")),
        );

        assert_eq!(
            limits.narrow(HOST).unwrap(),
            MemoryBudget {
                total: 1000,
                available: 600
            }
        );
    }

    #[test]
    fn a_container_with_version_1_sees_its_own_group_as_the_root() {
        let root = tree(&[
            ("memory.limit_in_bytes", "2000\n"),
            ("memory.usage_in_bytes", "900\n"),
            ("memory.stat", "inactive_file 1\ntotal_inactive_file 400\n"),
        ]);
        let mounts = format!(
            "1 2 0:3 /docker/a {} rw - cgroup cgroup rw,memory",
            root.path().display()
        );

        let limits = MemoryLimits::parse(
            &mounts::parse(&mounts),
            "5:cpu:/\n4:memory:/docker/a\n",
            None,
        );

        assert_eq!(
            limits.narrow(HOST).unwrap(),
            MemoryBudget {
                total: 2000,
                available: 1500
            }
        );
    }
}

//! A control group (cgroup v2, Documentation/admin-guide/cgroup-v2.rst) for each QEMU process, below one group of the
//! agent. The kernel distributes processor time by these groups and enforces the VM's limits.
//!
//! The agent never assumes that a limit is in force. Every query reads the limits from the group that the process is
//! actually in.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use crate::mounts;

/// Period of the processor limit, microseconds. This is the kernel's default.
const PERIOD_US: u64 = 100_000;
/// Magic number of the cgroup v2 file system (statfs(2)).
const CGROUP2_MAGIC: i64 = 0x6367_7270;

/// Thread limit of a VM whose spec sets none. QEMU has one thread for each virtual processor, up to 64 for disks, and a
/// few more. This also limits a guest that broke out into QEMU.
const DEFAULT_MAX_THREADS: &str = "1024";

/// The end of the name of the unit that holds the VMs, in place of the agent's `.service`.
const UNIT_OF_VMS: &str = "-vms.service";
/// The group of the agent's own process in a unit that also holds the VMs: `DelegateSubgroup` in
/// systemd.resource-control(5).
const OWN_SUBGROUP: &str = "agent";
/// The CPU weight of the agent's subgroup. All VMs together have 100.
const OWN_WEIGHT: &str = "1000";

/// Resource limits of a QEMU process; `None` for no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Processor time, percent of one processor.
    pub cpu_percent: Option<u32>,
    /// Memory that is charged to the process, bytes: its own memory, and the files that it brings into the page cache.
    pub memory_bytes: Option<u64>,
    /// Number of threads.
    pub pids: Option<u32>,
}

/// A limit as a setting of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Setting {
    /// Name of the resource in messages.
    what: &'static str,
    controller: &'static str,
    file: &'static str,
    value: String,
}

impl Setting {
    fn is_set_in(&self, group: &Path) -> bool {
        fs::read_to_string(group.join(self.file)).is_ok_and(|value| self.is_met_by(value.trim()))
    }

    /// [`set_cpu_limit`] may have set a stricter limit.
    fn is_met_by(&self, value: &str) -> bool {
        let quotas = cpu_quota(value).zip(cpu_quota(&self.value));
        value == self.value || quotas.is_some_and(|(actual, limit)| actual < limit)
    }
}

/// The content of `cpu.max` for a share of one processor.
fn cpu_max(percent: u32) -> String {
    format!("{} {PERIOD_US}", u64::from(percent) * PERIOD_US / 100)
}

/// Reads the microseconds from a result of [`cpu_max`].
fn cpu_quota(value: &str) -> Option<u64> {
    let (quota, period) = value.split_once(' ')?;
    if period.parse() != Ok(PERIOD_US) {
        return None;
    }
    quota.parse().ok()
}

/// Kills the processes that remain in a group. Does nothing before Linux 5.14, or if the group is gone.
pub fn kill_all(group: &Path) {
    let file = File::options().write(true).open(group.join("cgroup.kill"));
    match file.and_then(|mut file| io::Write::write_all(&mut file, b"1")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, group = %group.display(), "cannot end the processes of a control group");
        }
        _ => {}
    }
}

/// Changes or removes the limit of a group's processor time. Returns false if the group has no controller for that.
pub fn set_cpu_limit(group: &Path, percent: Option<u32>) -> io::Result<bool> {
    let file = group.join("cpu.max");
    if !file.try_exists()? {
        return Ok(false);
    }
    fs::write(file, percent.map_or_else(|| "max".to_owned(), cpu_max))?;
    Ok(true)
}

impl Limits {
    /// True if there are no limits.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn settings(&self) -> Vec<Setting> {
        let cpu = self.cpu_percent.map(|percent| Setting {
            what: "CPU",
            controller: "cpu",
            file: "cpu.max",
            value: cpu_max(percent),
        });
        // `memory.high` is not set: without swap there is little to reclaim. The guest would be throttled and hang for
        // seconds, instead of ending with a clear reason.
        let memory = self.memory_bytes.map(|bytes| Setting {
            what: "memory",
            controller: "memory",
            file: "memory.max",
            value: bytes.to_string(),
        });
        let pids = self.pids.map(|pids| Setting {
            what: "thread",
            controller: "pids",
            file: "pids.max",
            value: pids.to_string(),
        });
        [cpu, memory, pids].into_iter().flatten().collect()
    }
}

/// Why the agent has no control group.
#[derive(Debug, thiserror::Error)]
pub enum NoCgroup {
    /// The list of mounts cannot be read.
    #[error("cannot read the host's mounts: {0}")]
    Mounts(io::Error),
    /// The host has no cgroup v2.
    #[error("cgroup v2 is not mounted")]
    NotMounted,
    /// The parent directory is on another file system.
    #[error("{} is not a cgroup v2 directory", .0.display())]
    NotCgroup(PathBuf),
    /// The group cannot be created in this parent directory.
    #[error("cannot create a control group in {}: {}", .0.display(), .1)]
    Create(PathBuf, io::Error),
}

/// The agent's control group, or the reason why there is none.
#[derive(Debug)]
pub struct Cgroups {
    agent_group: Result<AgentCgroup, NoCgroup>,
    /// Groups of ended processes that could not be removed yet, because the kernel still used them.
    ended: Mutex<BTreeSet<PathBuf>>,
}

/// The agent's control group. It contains one group for each QEMU process.
#[derive(Debug)]
struct AgentCgroup {
    /// Mount point of cgroup v2.
    mount: PathBuf,
    path: PathBuf,
    /// Controllers that are available to the groups below `path`.
    controllers: BTreeSet<String>,
}

impl Cgroups {
    /// Runs all processes without control groups. `why` is the reason.
    pub fn none(why: NoCgroup) -> Self {
        Self {
            agent_group: Err(why),
            ended: Mutex::default(),
        }
    }

    /// Creates the agent's control group `name` below `parent`, a directory of cgroup v2. `None` stands for the group
    /// that systemd has delegated for the VMs, or else for the root. Removes empty groups that an earlier agent has left there.
    pub fn open(parent: Option<&Path>, name: &str) -> Self {
        let agent_group = mount_point()
            .map_err(NoCgroup::Mounts)
            .and_then(|mount| mount.ok_or(NoCgroup::NotMounted))
            .and_then(|mount| {
                let parent = match parent {
                    Some(parent) => parent.to_owned(),
                    None => default_parent(&mount),
                };
                if !is_cgroup2(&parent) {
                    return Err(NoCgroup::NotCgroup(parent));
                }
                AgentCgroup::create(mount, &parent, name)
                    .map_err(|error| NoCgroup::Create(parent, error))
            });
        if let Ok(agent_group) = &agent_group {
            remove_empty_groups(&agent_group.path);
        }
        Self {
            agent_group,
            ended: Mutex::default(),
        }
    }

    /// Returns the resources that can be limited: "cpu", "memory", "pids". Fails with the reason if there are no
    /// control groups.
    pub fn controllers(&self) -> Result<Vec<&str>, &NoCgroup> {
        let agent_group = self.agent_group.as_ref()?;
        Ok(["cpu", "memory", "pids"]
            .into_iter()
            .filter(|name| agent_group.controllers.contains(*name))
            .collect())
    }

    /// Returns the group that contains the groups of all VMs. Returns `None` if there are no control groups.
    pub fn path(&self) -> Option<PathBuf> {
        Some(self.agent_group.as_ref().ok()?.path.clone())
    }

    /// Returns the path of the group `name`, whether it exists or not. Returns `None` if there are no control groups.
    pub fn named(&self, name: &str) -> Option<PathBuf> {
        let agent_group = self.agent_group.as_ref().ok()?;
        Some(agent_group.path.join(name))
    }

    /// Creates the group of a process that is about to start, and sets those limits that have a controller. Returns
    /// `None` if there are no control groups.
    pub fn prepare(&self, name: &str, limits: &Limits) -> io::Result<Option<NewGroup>> {
        let Ok(agent_group) = &self.agent_group else {
            return Ok(None);
        };
        let mut ended = self.ended.lock();
        let path = agent_group.path.join(name);
        ended.remove(&path);
        ended.retain(|group| !remove_group(group));
        match fs::create_dir(&path) {
            // The group is left from a process that has just ended.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other?,
        }
        drop(ended);

        if limits.pids.is_none() && agent_group.controllers.contains("pids") {
            fs::write(path.join("pids.max"), DEFAULT_MAX_THREADS)?;
        }
        for setting in limits.settings() {
            if agent_group.controllers.contains(setting.controller) {
                fs::write(path.join(setting.file), &setting.value)?;
            }
        }

        let procs = File::options()
            .write(true)
            .open(path.join("cgroup.procs"))?;
        Ok(Some(NewGroup {
            procs: procs.into(),
            path,
        }))
    }

    /// Returns the group of a process, if it is one of this agent's groups.
    pub fn of(&self, pid: u32) -> Option<PathBuf> {
        let agent_group = self.agent_group.as_ref().ok()?;
        let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let path = own_path(&text)?;
        let path = agent_group.mount.join(path.trim_start_matches('/'));
        // An earlier agent may have had its group in another place.
        (path.parent()?.file_name() == agent_group.path.file_name()).then_some(path)
    }

    /// Describes the limits of a process that are not in force, one sentence for each.
    pub fn not_enforced(&self, pid: u32, limits: &Limits) -> Vec<String> {
        if limits.is_empty() {
            return Vec::new();
        }

        let group = self.of(pid);
        unset_limits(group.as_deref(), limits)
            .iter()
            .map(|setting| {
                format!(
                    "the {} limit is not enforced: {}",
                    setting.what,
                    self.why_unset(setting)
                )
            })
            .collect()
    }

    fn why_unset(&self, setting: &Setting) -> String {
        match &self.agent_group {
            Err(why) => why.to_string(),
            Ok(agent_group) if !agent_group.controllers.contains(setting.controller) => {
                format!("cgroup v2 has no {} controller here", setting.controller)
            }
            Ok(_) => "the VM's process was started without the limit; restart the VM".to_owned(),
        }
    }

    /// Removes the group of an ended process.
    pub fn remove(&self, group: &Path) {
        let mut ended = self.ended.lock();
        if !remove_group(group) {
            // The kernel may not have released the process yet. [`Self::prepare`] tries again.
            ended.insert(group.to_owned());
        }
    }

    /// Removes all empty groups of this agent. Returns `true` if no group is left.
    pub fn close(&self) -> bool {
        let Ok(agent_group) = &self.agent_group else {
            return true;
        };
        if agent_group.path.exists() {
            remove_empty_groups(&agent_group.path);
        }
        remove_group(&agent_group.path)
    }
}

/// Removes a group. Returns `true` if it no longer exists.
fn remove_group(group: &Path) -> bool {
    match fs::remove_dir(group) {
        Ok(()) => true,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        // The group remains if it still contains a VM.
        let _in_use = self.close();
    }
}

impl AgentCgroup {
    fn create(mount: PathBuf, parent: &Path, name: &str) -> io::Result<Self> {
        let path = parent.join(name);
        enable_controllers(parent)?;
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            other => other?,
        }
        enable_controllers(&path)?;
        let controllers = read_words(&path.join("cgroup.subtree_control"))?;
        Ok(Self {
            mount,
            path,
            controllers,
        })
    }
}

/// Returns the group that systemd has delegated for the VMs, or else the root of cgroup v2.
///
/// The VMs have a unit of their own. From version 258 on, systemd starts a process in the top group of its unit, and the
/// kernel refuses that while groups below have controllers. So an agent whose own unit holds its VMs
/// cannot restart while one of them runs.
fn default_parent(root: &Path) -> PathBuf {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let own = own_path(&own).unwrap_or_default();
    let beside = unit_of_vms(own).map(|unit| root.join(unit));

    if let Some(unit) = beside.filter(|unit| unit.exists()) {
        return unit;
    }
    let Some(unit) = delegated_unit(own).map(|unit| root.join(unit)) else {
        return root.to_owned();
    };

    if let Err(error) = take_over_unit(&unit) {
        tracing::warn!(%error, unit = %unit.display(), "cannot give the agent's control group priority over guests");
    }
    unit
}

/// Returns the group of the VMs' unit, if `own` is in a service. That group may not exist.
fn unit_of_vms(own: &str) -> Option<String> {
    let unit = delegated_unit(own).unwrap_or(own.trim_start_matches('/'));
    Some(unit.strip_suffix(".service")?.to_owned() + UNIT_OF_VMS)
}

/// Returns the group of a systemd unit, if `own` is the subgroup that systemd creates for the agent.
fn delegated_unit(own: &str) -> Option<&str> {
    let (unit, subgroup) = own.trim_start_matches('/').rsplit_once('/')?;
    (subgroup == OWN_SUBGROUP && unit.ends_with(".service")).then_some(unit)
}

/// Moves processes that an earlier agent has left in the unit's group, because only a group without processes can have
/// controllers below it. Then gives the agent its weight.
fn take_over_unit(unit: &Path) -> io::Result<()> {
    let own = unit.join(OWN_SUBGROUP);
    for pid in read_words(&unit.join("cgroup.procs"))? {
        let _ended = fs::write(own.join("cgroup.procs"), pid);
    }

    enable_controllers(unit)?;
    fs::write(own.join("cpu.weight"), OWN_WEIGHT)
}

/// Removes the empty groups in `parent`. Must not run while [`Cgroups::prepare`] creates one, since a new group is empty.
fn remove_empty_groups(parent: &Path) {
    let cgroups = match fs::read_dir(parent) {
        Ok(cgroups) => cgroups,
        Err(error) => {
            tracing::warn!(%error, "cannot look for control groups that an earlier agent has left");
            return;
        }
    };
    // Removing a group that is in use fails, and so does removing a file.
    for group in cgroups.flatten() {
        let _in_use = fs::remove_dir(group.path());
    }
}

/// Enables those controllers that the agent uses for the groups below `group`.
fn enable_controllers(group: &Path) -> io::Result<()> {
    let there = read_words(&group.join("cgroup.controllers"))?;
    let used = read_words(&group.join("cgroup.subtree_control"))?;
    for name in ["cpu", "memory", "pids"] {
        if there.contains(name)
            && !used.contains(name)
            && let Err(error) = fs::write(group.join("cgroup.subtree_control"), format!("+{name}"))
        {
            // This fails if the group itself contains processes. The limits of this controller are then reported as not
            // enforced.
            tracing::warn!(
                group = %group.display(), controller = name, %error,
                "cannot enable a controller for control groups"
            );
        }
    }
    Ok(())
}

fn read_words(file: &Path) -> io::Result<BTreeSet<String>> {
    let text = fs::read_to_string(file)?;
    Ok(text.split_whitespace().map(str::to_owned).collect())
}

/// Returns the limits that are not set in a group.
fn unset_limits(group: Option<&Path>, limits: &Limits) -> Vec<Setting> {
    let mut settings = limits.settings();
    if let Some(group) = group {
        settings.retain(|setting| !setting.is_set_in(group));
    }
    settings
}

/// Returns whether the kernel killed a process of the group because of the group's own memory limit, and not because
/// the host was out of memory.
pub fn ran_out_of_memory(group: &Path) -> bool {
    // The file is missing if there is no memory controller or the group was removed.
    fs::read_to_string(group.join("memory.events"))
        .is_ok_and(|events| has_event(&events, "oom") && has_event(&events, "oom_kill"))
}

fn has_event(events: &str, name: &str) -> bool {
    events
        .lines()
        .filter_map(|line| line.split_once(' '))
        .any(|(key, count)| key == name && count != "0")
}

/// A new group without a process.
#[derive(Debug)]
pub struct NewGroup {
    /// The group's `cgroup.procs`. The new process writes itself into it.
    pub procs: OwnedFd,
    pub path: PathBuf,
}

/// Where cgroup v2 is mounted.
pub fn mount_point() -> io::Result<Option<PathBuf>> {
    let mount = mounts::read()?
        .into_iter()
        .find(|mount| mount.file_system == "cgroup2");
    Ok(mount.map(|mount| mount.point))
}

/// Parses the path of the cgroup v2 group from `/proc/PID/cgroup`.
fn own_path(text: &str) -> Option<&str> {
    text.lines().find_map(|line| line.strip_prefix("0::"))
}

fn is_cgroup2(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_type == CGROUP2_MAGIC)
}

#[cfg(test)]
mod tests;

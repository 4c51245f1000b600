//! Scheduling priorities (nice(2)) of QEMU processes. A process gets a higher priority while its guest is paused or is
//! being loaded, since a client waits for it and it has little work to do. Without this, pausing a guest took 44 ms
//! among fifty busy guests, of which QEMU worked 1 ms.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use crate::{
    privileges::Privilege,
    process::{ProcessId, is_alive},
    sys::spawn::{GUEST_NICE, set_nice},
};

/// Nice value of a process with raised priority. The agent's priority is still higher.
const FIRST_NICE: i32 = -10;
/// File with a control group's share of processor time. It matters where the kernel distributes processor time by
/// control groups.
const WEIGHT: &str = "cpu.weight";
/// The weight for each processor of a VM. It is the kernel's default for a group.
const CPU_WEIGHT: u32 = 100;
/// The kernel's highest weight.
const FIRST_WEIGHT: u32 = 10_000;

/// The current priorities of all QEMU processes.
#[derive(Debug)]
pub struct Priorities(Mutex<Known>);

#[derive(Debug)]
struct Known {
    /// Nice value of processes without raised priority.
    usual: i32,
    /// Nice values that were set, by process id.
    set: BTreeMap<u32, i32>,
    /// Processes with raised priority, by process id.
    first: BTreeMap<u32, First>,
}

#[derive(Debug, Default)]
struct First {
    holders: usize,
    until: Option<Instant>,
    group: Option<PathBuf>,
    /// The weight that the group gets back.
    usual_weight: u32,
}

impl First {
    fn is_over(&self, now: Instant) -> bool {
        self.holders == 0 && self.until.is_none_or(|until| until <= now)
    }
}

impl Default for Priorities {
    fn default() -> Self {
        Self(Mutex::new(Known {
            usual: GUEST_NICE,
            set: BTreeMap::new(),
            first: BTreeMap::new(),
        }))
    }
}

impl Priorities {
    /// Sets the nice value of all processes in `pids` to `usual`, except of those with raised priority. Also lowers
    /// raised priorities whose time is over, so this must be called periodically.
    ///
    /// Values that this agent did not set itself are always overwritten, since an earlier agent may have set others.
    pub fn settle(&self, pids: &BTreeSet<u32>, usual: i32) {
        let mut known = self.known();
        known.usual = usual;
        let now = Instant::now();
        let over: BTreeSet<u32> = known
            .first
            .extract_if(.., |_, first| first.is_over(now))
            .map(|(pid, first)| {
                set_weight(first.group.as_deref(), first.usual_weight);
                pid
            })
            .collect();
        known
            .set
            .retain(|pid, _| pids.contains(pid) && !over.contains(pid));
        drop(known);
        for pid in pids {
            // Locks for each process anew: otherwise [`Self::first`] would have to wait for the whole loop.
            let mut known = self.known();
            if known.first.contains_key(pid) || known.set.get(pid) == Some(&usual) {
                continue;
            }
            match set_nice(*pid, usual) {
                Ok(()) => drop(known.set.insert(*pid, usual)),
                Err(error) => {
                    tracing::debug!(
                        pid, %error,
                        "cannot change the priority of a QEMU process; trying again if it still exists"
                    );
                }
            }
        }
    }

    /// Raises the priority of a process until the result is dropped. `group` is the control group of the process.
    pub fn first(self: &Arc<Self>, process: ProcessId, group: Option<&Path>) -> RaisedPriority {
        let mut known = self.known();
        let first = known.first.entry(process.pid).or_insert_with(|| First {
            usual_weight: usual_weight(group),
            ..First::default()
        });
        first.holders += 1;
        first.group = group.map(Path::to_owned);
        let is_new = known.set.insert(process.pid, FIRST_NICE) != Some(FIRST_NICE);
        if is_new {
            set(process, FIRST_NICE);
            set_weight(group, FIRST_WEIGHT);
        }
        RaisedPriority {
            priorities: Arc::clone(self),
            process,
            longer: Duration::ZERO,
        }
    }

    /// Sets the weight that the control group of a process has without raised priority, for a VM with `cpus`
    /// processors.
    pub fn weigh(&self, process: ProcessId, group: &Path, cpus: u32) {
        let weight = (cpus * CPU_WEIGHT).clamp(CPU_WEIGHT, FIRST_WEIGHT - 1);
        let mut known = self.known();
        match known.first.get_mut(&process.pid) {
            Some(first) => first.usual_weight = weight,
            None => set_weight(Some(group), weight),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }
}

/// Keeps a process's priority raised until dropped.
#[derive(Debug)]
pub struct RaisedPriority {
    priorities: Arc<Priorities>,
    process: ProcessId,
    longer: Duration,
}

impl RaisedPriority {
    /// Keeps the priority raised for at least `longer` after the drop. The next [`Priorities::settle`] after that
    /// lowers it.
    pub fn for_longer(mut self, longer: Duration) {
        self.longer = longer;
    }
}

impl Drop for RaisedPriority {
    fn drop(&mut self) {
        let mut known = self.priorities.known();
        let pid = self.process.pid;
        let now = Instant::now();
        let Some(first) = known.first.get_mut(&pid) else {
            return;
        };
        first.holders = first.holders.saturating_sub(1);
        if !self.longer.is_zero() {
            first.until = Some(now + self.longer);
        }
        if first.is_over(now) {
            set_weight(first.group.as_deref(), first.usual_weight);
            known.first.remove(&pid);
            let usual = known.usual;
            known.set.insert(pid, usual);
            set(self.process, usual);
        }
    }
}

/// The nice value of the calling thread, which a new process may keep without any privilege.
pub fn own_nice() -> i32 {
    rustix::process::getpriority_process(None).unwrap_or(0)
}

/// The nice value with which a QEMU process starts. A thread waits until the program is executed, so the process must
/// not wait for guests until then. But an agent that cannot change the value later gives it that of a guest at once.
pub fn nice_at_start() -> i32 {
    if Privilege::SysNice.is_held() {
        own_nice()
    } else {
        own_nice().max(GUEST_NICE)
    }
}

/// Sets the nice value of a process, unless it has ended.
pub fn set(process: ProcessId, nice: i32) {
    if is_alive(process)
        && let Err(error) = set_nice(process.pid, nice)
    {
        // Only a debug message: the agent reports at its start if it lacks this permission.
        tracing::debug!(pid = process.pid, nice, %error, "cannot change the priority of a process");
    }
}

/// Reads the weight of a control group. Returns the default if it has none, or an earlier agent has left it raised.
fn usual_weight(group: Option<&Path>) -> u32 {
    let text = group.and_then(|group| fs::read_to_string(group.join(WEIGHT)).ok());
    let weight = text.and_then(|text| text.trim().parse().ok());
    weight
        .filter(|weight| *weight < FIRST_WEIGHT)
        .unwrap_or(CPU_WEIGHT)
}

/// Sets the `cpu.weight` of a control group. Does nothing if the group has no cpu controller.
fn set_weight(group: Option<&Path>, weight: u32) {
    let Some(file) = group.map(|group| group.join(WEIGHT)) else {
        return;
    };
    let written = File::options()
        .write(true)
        .truncate(true)
        .open(file)
        .and_then(|mut file| file.write_all(weight.to_string().as_bytes()));
    match written {
        // The group has no cpu controller, or was removed.
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::debug!(%error, weight, "cannot change the CPU weight of a control group");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Pid, getpriority_process};

    use super::*;
    use crate::{process::Process, sys::spawn::Spawn};

    #[tokio::test]
    async fn who_comes_first_does_so_until_nobody_wants_it_any_more() {
        let output = File::create("/dev/null").unwrap();
        let child = Process::start(Spawn::new("/bin/sleep", &["60"], output)).unwrap();
        let process = child.id();
        let group = tempfile::tempdir().unwrap();
        let weight = group.path().join(WEIGHT);
        fs::write(&weight, "400").unwrap();
        let pid = process.pid;
        let nice = || getpriority_process(Pid::from_raw(pid as i32)).unwrap();
        let share = || fs::read_to_string(&weight).unwrap();
        let priorities = Arc::new(Priorities::default());
        let all = BTreeSet::from([pid]);
        priorities.settle(&all, 7);
        assert_eq!(nice(), 7);

        let one = priorities.first(process, Some(group.path()));
        let other = priorities.first(process, Some(group.path()));
        assert_eq!((nice(), &*share()), (FIRST_NICE, "10000"));
        drop(one);
        // A change of the usual priority does not affect a raised one.
        priorities.settle(&all, 9);
        assert_eq!((nice(), &*share()), (FIRST_NICE, "10000"));
        drop(other);
        assert_eq!((nice(), &*share()), (9, "400"));

        let raised = priorities.first(process, Some(group.path()));
        priorities.weigh(process, group.path(), 16);
        assert_eq!(share(), "10000");
        drop(raised);
        assert_eq!(share(), "1600");

        let raise_for = |time| priorities.first(process, None).for_longer(time);
        raise_for(Duration::from_secs(3600));
        priorities.settle(&all, 9);
        assert_eq!(nice(), FIRST_NICE);
        raise_for(Duration::from_millis(20));
        tokio::time::sleep(Duration::from_millis(30)).await;
        priorities.settle(&all, 9);
        assert_eq!(nice(), 9);
        child.kill().unwrap();
        child.wait().await.unwrap();
        // The process has ended.
        drop(priorities.first(process, None));
        assert!(priorities.known().first.is_empty());
    }
}

//! Keeps each VM's process on one NUMA node, if it fits there. The engine places a process right after its start.
//!
//! Only the threads are bound. The kernel takes new memory from the node of the thread that touches it, and from other
//! nodes once that is full. So no VM runs out of memory because of its node.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use parking_lot::Mutex;
use rustix::{
    io::Errno,
    process::Pid,
    thread::{CpuSet, sched_getaffinity, sched_setaffinity},
};

const NODES: &str = "/sys/devices/system/node";

/// The NUMA nodes of a host, and the VMs on them. Without at least two nodes, nothing is bound.
#[derive(Debug, Default)]
pub struct Numa {
    nodes: Vec<NumaNode>,
    /// The node and the demand of each bound process, by its id.
    residents: Mutex<BTreeMap<u32, (usize, Demand)>>,
}

#[derive(Debug)]
struct NumaNode {
    processors: CpuSet,
    memory_bytes: u64,
}

/// What a VM needs.
#[derive(Debug, Clone, Copy)]
pub struct Demand {
    pub cpus: u32,
    pub memory_bytes: u64,
    /// VMs of one lineage share memory.
    pub lineage: Option<u32>,
}

/// Counts a process on its node until it is dropped.
#[derive(Debug)]
pub struct Resident {
    numa: Arc<Numa>,
    pid: u32,
}

impl Numa {
    /// Reads the nodes that have processors which this process may use.
    pub fn of_host() -> io::Result<Self> {
        // Kernels without NUMA lack the folder.
        if !Path::new(NODES).try_exists()? {
            return Ok(Self::default());
        }

        let allowed = sched_getaffinity(None)?;
        let mut nodes = Vec::new();
        for number in parse_list(&fs::read_to_string(format!("{NODES}/has_cpu"))?)? {
            nodes.push(NumaNode::read(
                &Path::new(NODES).join(format!("node{number}")),
                &allowed,
            )?);
        }
        nodes.retain(|node| node.processors.count() > 0);
        Ok(Self {
            nodes,
            residents: Mutex::default(),
        })
    }

    /// Returns the number of bound processes on each node. Empty if the host has only one.
    pub fn counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.choices().len()];
        for (node, _) in self.residents.lock().values() {
            counts[*node] += 1;
        }
        counts
    }

    /// Binds a new process to a node. Returns `None` if it may use the whole host.
    pub fn bind(self: &Arc<Self>, pid: u32, demand: Demand) -> io::Result<Option<Resident>> {
        let Some(node) = self.choose(pid, demand) else {
            return Ok(None);
        };
        let resident = self.resident(pid);

        // The main thread comes first, so that the threads which it starts meanwhile inherit the node.
        let processors = &self.nodes[node].processors;
        bind_thread(pid, processors)?;
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            if let Ok(thread) = thread?.file_name().to_string_lossy().parse() {
                bind_thread(thread, processors)?;
            }
        }
        Ok(Some(resident))
    }

    /// Counts a process that an earlier agent has bound.
    pub fn adopt(self: &Arc<Self>, pid: u32, demand: Demand) -> Option<Resident> {
        let processors = sched_getaffinity(Pid::from_raw(pid as i32)).ok()?;
        let node = self
            .choices()
            .iter()
            .position(|node| node.processors == processors)?;
        self.residents.lock().insert(pid, (node, demand));
        Some(self.resident(pid))
    }

    fn resident(self: &Arc<Self>, pid: u32) -> Resident {
        Resident {
            numa: Arc::clone(self),
            pid,
        }
    }

    fn choices(&self) -> &[NumaNode] {
        if self.nodes.len() > 1 {
            &self.nodes
        } else {
            &[]
        }
    }

    /// Chooses the node with most VMs of the lineage while it has a processor for each virtual one. Otherwise chooses
    /// the node with the lowest load. Counts the process there.
    fn choose(&self, pid: u32, demand: Demand) -> Option<usize> {
        let nodes = self.choices();
        let mut residents = self.residents.lock();
        let mut cpus = vec![demand.cpus; nodes.len()];
        let mut relatives = vec![0; nodes.len()];
        for (node, other) in residents.values() {
            cpus[*node] += other.cpus;
            relatives[*node] += usize::from(other.lineage == demand.lineage);
        }

        let fitting = (0..nodes.len()).filter(|node| nodes[*node].fits(demand));
        let home = fitting
            .clone()
            .filter(|node| relatives[*node] > 0 && cpus[*node] <= nodes[*node].processors.count())
            .max_by_key(|node| relatives[*node]);
        let load = |node: &usize| {
            u64::from(cpus[*node]) * 1000 / u64::from(nodes[*node].processors.count())
        };

        let node = home.or_else(|| fitting.min_by_key(load))?;
        residents.insert(pid, (node, demand));
        Some(node)
    }
}

impl NumaNode {
    fn read(folder: &Path, allowed: &CpuSet) -> io::Result<Self> {
        let mut processors = CpuSet::new();
        for processor in parse_list(&fs::read_to_string(folder.join("cpulist"))?)? {
            if processor < CpuSet::MAX_CPU && allowed.is_set(processor) {
                processors.set(processor);
            }
        }

        // For example `Node 0 MemTotal:       65536 kB`.
        let memory = fs::read_to_string(folder.join("meminfo"))?;
        let mut words = memory
            .split_whitespace()
            .skip_while(|word| *word != "MemTotal:");
        let kib = words.nth(1).and_then(|kib| kib.parse::<u64>().ok());
        Ok(Self {
            processors,
            memory_bytes: kib.ok_or(io::ErrorKind::InvalidData)? << 10,
        })
    }

    fn fits(&self, demand: Demand) -> bool {
        demand.cpus <= self.processors.count() && demand.memory_bytes <= self.memory_bytes
    }
}

impl Drop for Resident {
    fn drop(&mut self) {
        self.numa.residents.lock().remove(&self.pid);
    }
}

/// Ignores a thread that has ended.
fn bind_thread(thread: u32, processors: &CpuSet) -> io::Result<()> {
    match sched_setaffinity(Pid::from_raw(thread as i32), processors) {
        Ok(()) | Err(Errno::SRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Parses the kernel's lists of numbers, such as `0-3,8`.
fn parse_list(text: &str) -> io::Result<Vec<usize>> {
    let number = |text: &str| text.parse::<usize>().map_err(io::Error::other);
    let mut numbers = Vec::new();
    for range in text.trim().split_terminator(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        numbers.extend(number(first)?..=number(last)?);
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host whose nodes have four processors and 8 GiB each.
    fn host(nodes: usize) -> Numa {
        let node = |number| {
            let mut processors = CpuSet::new();
            (4 * number..4 * (number + 1)).for_each(|processor| processors.set(processor));
            NumaNode {
                processors,
                memory_bytes: 8 << 30,
            }
        };
        Numa {
            nodes: (0..nodes).map(node).collect(),
            ..Numa::default()
        }
    }

    fn demand(cpus: u32, gib: u64, lineage: u32) -> Demand {
        Demand {
            cpus,
            memory_bytes: gib << 30,
            lineage: Some(lineage),
        }
    }

    #[test]
    fn forks_stay_with_their_lineage_until_its_node_is_full() {
        let numa = host(2);
        assert_eq!(numa.choose(1, demand(1, 1, 7)), Some(0));
        assert_eq!(numa.choose(2, demand(1, 1, 8)), Some(1));

        let forks: Vec<_> = (3..7)
            .filter_map(|pid| numa.choose(pid, demand(1, 1, 7)))
            .collect();
        assert_eq!(forks, [0, 0, 0, 1]);

        for pid in 7..=100 {
            numa.choose(pid, demand(1, 1, 7));
        }
        assert_eq!(numa.counts(), [50, 50]);
    }

    #[test]
    fn a_vm_is_not_bound_if_it_does_not_fit_or_there_is_no_choice() {
        assert_eq!(host(2).choose(1, demand(5, 1, 7)), None);
        assert_eq!(host(2).choose(1, demand(1, 9, 7)), None);
        assert_eq!(host(1).choose(1, demand(1, 1, 7)), None);
    }

    #[test]
    fn the_kernels_lists_are_read() {
        assert_eq!(parse_list("0-2,8,10-11\n").unwrap(), [0, 1, 2, 8, 10, 11]);
        assert!(parse_list("\n").unwrap().is_empty());
        assert!(
            Numa::of_host()
                .unwrap()
                .nodes
                .iter()
                .all(|node| node.memory_bytes > 0)
        );
    }
}
